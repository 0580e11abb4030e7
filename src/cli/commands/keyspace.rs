//! `meridian keyspace`: creates, lists, shows, alters, drops and restores keyspaces.

use super::quota;
use crate::{
    confirm::{can_ask, confirm, count_rows, rows_text},
    failure::Failure,
    names::Names,
    options::{Format, Options},
    output::{Output, partition_table::print_partitions, print_message},
    remote::Remote,
    row_end::utc_text,
    text::KeyText,
};
use bytes::Bytes;
use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use meridian_base::words::counted;
use meridian_base::{error::ErrorKind, key::KeyKind};
use meridian_node::config::units;
use meridian_proto::v1;
use serde_json::{Value, json};
use std::{ffi::OsString, os::unix::ffi::OsStrExt as _};

/// Most replicas of a partition.
const REPLICAS_MAX: u32 = 9;
/// Longest history of a keyspace: a day.
const HISTORY_MS_MAX: u64 = 86_400_000;

/// Commands about keyspaces.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Create a keyspace; it is no error if it exists with the same settings
    Create(Create),
    /// List the keyspaces by name
    List {
        /// List the dropped keyspaces that can be restored instead, the oldest first
        #[arg(long)]
        dropped: bool,
    },
    /// Show a keyspace, its size and quota, its partitions, and how many failures it survives
    Show {
        /// Name of the keyspace; by default that of --keyspace
        #[arg(value_name = "KEYSPACE")]
        name: Option<String>,
    },
    /// Change the number of replicas of a keyspace, the zones of its leaders, or how long it remembers replaced rows
    Alter(Alter),
    /// Show or limit the bytes, the rows and the requests per second of a keyspace
    Quota(quota::Quota),
    /// Drop a keyspace with all its rows; `keyspace restore` undoes this for a day
    Drop {
        /// Name of the keyspace
        #[arg(value_name = "KEYSPACE")]
        name: String,
        /// Skip the confirmation. Scripts are never asked
        #[arg(short, long)]
        yes: bool,
        /// Delete the rows at once, also those of earlier drops of this name; this cannot be undone
        #[arg(long, group = "for_good")]
        now: bool,
        /// Delete only the dropped keyspaces that had this name, for good; a keyspace that has the name now stays
        #[arg(long, group = "for_good")]
        dropped: bool,
        /// Delete the rows although a partition has no quorum; this can undo its last transactions in other keyspaces
        #[arg(long, requires = "for_good")]
        accept_data_loss: bool,
    },
    /// Bring back the keyspace of this name that was dropped last
    Restore {
        /// The name that the keyspace had
        #[arg(value_name = "KEYSPACE")]
        name: String,
        /// Give it this name, for example because there is a new keyspace with the old one
        #[arg(long = "as", value_name = "NAME")]
        new_name: Option<String>,
    },
    /// Go on without the rows that a restore, an import or a recovery has not brought; a store of etcd's API then answers again
    AcceptLoss {
        /// Name of the keyspace
        #[arg(value_name = "KEYSPACE")]
        name: String,
    },
}

/// Kind of keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Keys {
    /// Any bytes, for example text
    Bytes,
    /// Integers from 0 up to, but not including, --max
    Integer,
}

/// How rows are divided among partitions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Layout {
    /// By key: neighbouring keys are in the same partition, so a range reads few partitions
    Ordered,
    /// By hash of the key: the load is even for any keys, but a range reads all partitions
    Hashed,
}

/// Create a keyspace.
#[derive(Args, Debug)]
#[command(group = ArgGroup::new("members").multiple(false))]
#[command(group = ArgGroup::new("boundaries").multiple(false))]
pub struct Create {
    /// Name: 1 to 64 of a-z 0-9 . _ - beginning with a letter
    name: String,
    /// Kind of keys
    #[arg(long, value_enum, default_value_t = Keys::Bytes)]
    keys: Keys,
    /// Integer keys must be below M; without it, below the largest unsigned 64-bit integer
    #[arg(long, value_name = "M", value_parser = clap::value_parser!(u64).range(1..))]
    max: Option<u64>,
    /// How rows are divided among partitions
    #[arg(long, value_enum, default_value_t = Layout::Ordered)]
    layout: Layout,
    /// Replicas of each partition; by default as many as the keyspace `default` has
    #[arg(long, group = "members", value_parser = clap::value_parser!(u32).range(1..=i64::from(REPLICAS_MAX)))]
    replicas: Option<u32>,
    /// Number of failed nodes that writes must survive; the same as --replicas 2F+1
    #[arg(long, group = "members", value_name = "F")]
    #[arg(value_parser = clap::value_parser!(u32).range(0..=i64::from((REPLICAS_MAX - 1) / 2)))]
    tolerate: Option<u32>,
    /// Number of partitions of equal width, for integer keys or --layout hashed
    #[arg(long, group = "boundaries", value_name = "P", value_parser = clap::value_parser!(u32).range(1..))]
    partitions: Option<u32>,
    /// First keys of the second and all further partitions, in ascending order, for --layout ordered
    #[arg(long, group = "boundaries", value_name = "KEY,…", value_delimiter = ',')]
    split_at: Vec<OsString>,
    /// Lead its partitions in the first of these zones that has a node able to; at most 5 zones
    #[arg(long, value_name = "ZONE,…", value_delimiter = ',')]
    leaders_in: Vec<String>,
}

/// Change the settings of a keyspace.
#[derive(Args, Debug)]
#[command(group = ArgGroup::new("settings").required(true).multiple(true))]
pub struct Alter {
    /// Name of the keyspace
    #[arg(value_name = "KEYSPACE")]
    name: String,
    /// Replicas of each partition; the cluster adds or removes them while clients work
    #[arg(long, group = "settings", value_parser = clap::value_parser!(u32).range(1..=i64::from(REPLICAS_MAX)))]
    replicas: Option<u32>,
    /// Number of failed nodes that writes must survive; the same as --replicas 2F+1
    #[arg(long, group = "settings", conflicts_with = "replicas", value_name = "F")]
    #[arg(value_parser = clap::value_parser!(u32).range(0..=i64::from((REPLICAS_MAX - 1) / 2)))]
    tolerate: Option<u32>,
    /// How far back --at can read, such as 10m; at most 1d, and 0 for not at all
    #[arg(long, group = "settings", value_name = "DURATION", value_parser = units::duration_ms)]
    history: Option<u64>,
    /// Lead its partitions in the first of these zones that has a node able to; at most 5 zones
    #[arg(long, group = "settings", value_name = "ZONE,…", value_delimiter = ',')]
    leaders_in: Option<Vec<String>>,
    /// Undo --leaders-in: spread the leaders over all zones
    #[arg(long, group = "settings", conflicts_with = "leaders_in")]
    leaders_anywhere: bool,
}

/// The number of replicas with which writes survive this many failed nodes.
const fn replicas_for(failures: u32) -> u32 {
    2 * failures + 1
}

impl Create {
    fn request(&self, hex: bool) -> Result<v1::CreateKeyspaceRequest, Failure> {
        let kind = match (self.keys, self.max) {
            (Keys::Bytes, None) => KeyKind::Bytes,
            (Keys::Bytes, Some(_)) => return Err(usage("--max needs --keys integer")),
            (Keys::Integer, max) => KeyKind::Integer { max: max.unwrap_or(u64::MAX) },
        };
        let even = self.keys == Keys::Integer || self.layout == Layout::Hashed;
        if self.partitions.is_some_and(|partitions| partitions > 1) && !even {
            return Err(usage(
                "--partitions needs integer keys or --layout hashed; split ordered byte keys with --split-at",
            ));
        }
        if !self.split_at.is_empty() && self.layout == Layout::Hashed {
            return Err(usage("--split-at needs --layout ordered; split hashed keyspaces with --partitions"));
        }
        let keys = KeyText { kind, hex };
        let split_at: Vec<Bytes> =
            self.split_at.iter().map(|key| keys.parse(key.as_bytes())).collect::<Result<_, _>>()?;
        let replicas = self.replicas.or_else(|| self.tolerate.map(replicas_for)).unwrap_or(0);
        let mut request = v1::CreateKeyspaceRequest {
            name: self.name.clone(),
            max: if let KeyKind::Integer { max } = kind { max } else { 0 },
            replicas,
            partitions: self.partitions.unwrap_or(0),
            split_at,
            leaders_in: self.leaders_in.clone(),
            ..Default::default()
        };
        request.set_keys(if self.keys == Keys::Integer { v1::KeyKind::Integer } else { v1::KeyKind::Bytes });
        request.set_layout(if self.layout == Layout::Hashed { v1::Layout::Hashed } else { v1::Layout::Ordered });
        Ok(request)
    }
}

fn usage(message: &str) -> Failure {
    Failure::Usage(format!("error: {message}"))
}

/// Runs `meridian keyspace`.
///
/// # Errors
/// When the command is refused or the cluster gives no answer.
pub async fn run(command: Command, options: &Options, output: &mut Output) -> Result<(), Failure> {
    match command {
        Command::Create(args) => create(&args, options, output).await,
        Command::Alter(args) => alter(args, options, output).await,
        Command::List { dropped: false } => list(options, output).await,
        Command::List { dropped: true } => list_dropped(options, output).await,
        Command::Show { name } => show(name.unwrap_or_else(|| options.keyspace.clone()), options, output).await,
        Command::Quota(args) => quota::run(&args, false, &Remote::connect(options).await?, output).await,
        Command::Drop { name, yes, dropped: true, accept_data_loss, .. } => {
            purge(v1::PurgeKeyspaceRequest { name, accept_data_loss }, yes, options, output).await
        }
        Command::Drop { name, yes, now, dropped: false, accept_data_loss } => {
            drop(v1::DropKeyspaceRequest { name, now }, (yes, accept_data_loss), options, output).await
        }
        Command::Restore { name, new_name } => restore(&name, &new_name.unwrap_or_default(), options, output).await,
        Command::AcceptLoss { name } => accept_loss(&name, options, output).await,
    }
}

async fn accept_loss(name: &str, options: &Options, output: &mut Output) -> Result<(), Failure> {
    let admin = Remote::connect(options).await?.admin();
    let request = v1::ReportRestoreRequest { keyspace: name.to_owned(), accepts_loss: true, ..Default::default() };
    let changed = admin.report_restore(request).await?;
    if !changed {
        // Fails if the name is mistyped.
        admin.partitions(name).await?;
    }
    match output.format {
        Format::Json => output.json(&json!({ "keyspace": name, "changed": changed })),
        _ if changed => output.line(&format!("{name} goes on with the rows that it has")),
        _ => output.line(&format!("{name} is not known to lack rows")),
    }
}

async fn drop(
    request: v1::DropKeyspaceRequest,
    (yes, accept_data_loss): (bool, bool),
    options: &Options,
    output: &mut Output,
) -> Result<(), Failure> {
    let (remote, name, now) = (Remote::connect(options).await?, request.name.clone(), request.now);
    let earlier = if now { earlier_drops(&remote, &name).await } else { None };
    if !yes && can_ask() {
        confirm_drop(&request, earlier.as_deref(), &remote, options).await?;
    }

    let request = v1::DropKeyspaceRequest { now: now && !accept_data_loss, ..request };
    let v1::DropKeyspaceReply { mut dropped, kept_until_unix_ms } = remote.drop_keyspace(request).await?;
    if accept_data_loss {
        let purge = v1::PurgeKeyspaceRequest { name: name.clone(), accept_data_loss };
        dropped |= remote.client().admin().purge_keyspace_with(purge).await? > 0;
    }

    let kept_until = (kept_until_unix_ms > 0 && !now).then(|| utc_text(kept_until_unix_ms));
    match output.format {
        Format::Json => output.json(&json!({ "dropped": dropped, "keyspace": name, "kept_until": kept_until }))?,
        Format::Table if dropped => {
            output.line(&format!("dropped {name}"))?;
            output.flush()?;
            if let Some(time) = kept_until {
                print_message(&format!(
                    "`meridian keyspace restore {name}` undoes this until {time}, or until a node needs the room"
                ));
            }
        }
        Format::Table | Format::Plain => {}
    }
    if let Some(earlier) = earlier.filter(|_| dropped) {
        output.flush()?;
        print_message(&format!("deleted for good: {earlier}"));
    }
    if dropped { Ok(()) } else { Err(Failure::NotFound(format!("not found: keyspace {name}"))) }
}

/// Deletes the dropped keyspaces that had this name.
async fn purge(
    request: v1::PurgeKeyspaceRequest,
    yes: bool,
    options: &Options,
    output: &mut Output,
) -> Result<(), Failure> {
    let name = &request.name.clone();
    let remote = Remote::connect(options).await?;
    if !yes
        && can_ask()
        && let Some(earlier) = earlier_drops(&remote, name).await
    {
        confirm(&format!("this deletes {earlier} for good")).await?;
    }
    let purged = remote.client().admin().purge_keyspace_with(request).await?;
    match output.format {
        Format::Json => output.json(&json!({ "dropped": purged > 0, "keyspace": name, "purged": purged }))?,
        Format::Table if purged == 1 => output.line(&format!("deleted the dropped keyspace {name}"))?,
        Format::Table if purged > 1 => output.line(&format!("deleted {purged} dropped keyspaces named {name}"))?,
        Format::Table | Format::Plain => {}
    }
    if purged > 0 { Ok(()) } else { Err(Failure::NotFound(format!("not found: dropped keyspace {name}"))) }
}

/// Names the dropped keyspaces that had this name. `None`: there is none.
async fn earlier_drops(remote: &Remote, name: &str) -> Option<String> {
    let is_named = |one: &v1::DroppedKeyspace| one.keyspace.as_ref().is_some_and(|keyspace| keyspace.name == name);
    match remote.client().admin().dropped_keyspaces().await.map(|all| all.into_iter().filter(is_named).count()) {
        Ok(0) => None,
        Ok(1) => Some(format!("all rows of the keyspace {name} that was dropped earlier")),
        Ok(count) => Some(format!("all rows of the {count} keyspaces named {name} that were dropped earlier")),
        Err(_) => Some(format!("all rows of any keyspace named {name} that was dropped earlier")),
    }
}

async fn restore(name: &str, new_name: &str, options: &Options, output: &mut Output) -> Result<(), Failure> {
    let keyspace = Remote::connect(options).await?.client().admin().restore_keyspace(name, new_name).await?;
    match output.format {
        Format::Json => output.json(&keyspace_json(&keyspace)),
        Format::Plain => output.line(&keyspace.name),
        Format::Table => output.line(&format!("restored {}: {}", keyspace.name, described(&keyspace))),
    }
}

async fn list_dropped(options: &Options, output: &mut Output) -> Result<(), Failure> {
    let all = Remote::connect(options).await?.client().admin().dropped_keyspaces().await?;
    let mut all = all.into_iter().map(|one| (one.keyspace.unwrap_or_default(), utc_text(one.kept_until_unix_ms)));
    match output.format {
        Format::Json => all.try_for_each(|(keyspace, kept_until)| {
            let mut object = keyspace_json(&keyspace);
            object["kept_until"] = kept_until.into();
            output.json(&object)
        }),
        Format::Plain => all.try_for_each(|(keyspace, _)| output.line(&keyspace.name)),
        Format::Table => {
            let row =
                |(keyspace, until): (v1::Keyspace, _)| vec![keyspace.name, keyspace.partitions.to_string(), until];
            output.table(&["KEYSPACE", "PARTITIONS", "KEPT UNTIL"], all.map(row).collect())
        }
    }
}

/// Says how many rows the keyspace has, and asks whether to drop it. `earlier` names the dropped keyspaces that go with it.
async fn confirm_drop(
    request: &v1::DropKeyspaceRequest,
    earlier: Option<&str>,
    remote: &Remote,
    options: &Options,
) -> Result<(), Failure> {
    let name = &request.name;
    let rows = match (count_rows(remote, name, None, options).await, earlier) {
        (Ok(rows), _) => rows_text(rows),
        (Err(error), None) if error.kind() == ErrorKind::KeyspaceUnknown => return Ok(()),
        (Err(error), Some(earlier)) if error.kind() == ErrorKind::KeyspaceUnknown => {
            return confirm(&format!("this deletes {earlier} for good")).await;
        }
        // A keyspace that has lost its quorum can be dropped, too.
        (Err(error), _) => format!("all its rows, which cannot be counted now ({})", error.kind().as_str()),
    };

    let mut question = format!("this drops keyspace {name} with {rows}{}", if request.now { ", for good" } else { "" });
    if let Some(earlier) = earlier {
        print_message(&format!(
            "to keep the dropped rows, first run `meridian keyspace restore {name} --as NAME`; to delete only them, use --dropped"
        ));
        question += &format!(", and also deletes {earlier}");
    }
    confirm(&question).await
}

async fn create(args: &Create, options: &Options, output: &mut Output) -> Result<(), Failure> {
    let reply = Remote::connect(options).await?.create_keyspace(args.request(options.hex)?).await?;
    for warning in &reply.warnings {
        print_message(&format!("warning: {warning}"));
    }
    let keyspace = reply.keyspace.unwrap_or_default();
    match output.format {
        Format::Json => {
            let mut object = keyspace_json(&keyspace);
            object["created"] = reply.created.into();
            object["warnings"] = reply.warnings.into();
            output.json(&object)
        }
        Format::Plain => output.line(&keyspace.name),
        Format::Table => {
            let done = if reply.created { "created" } else { "exists already with these settings:" };
            output.line(&format!("{done} {}: {}", keyspace.name, described(&keyspace)))
        }
    }
}

async fn alter(args: Alter, options: &Options, output: &mut Output) -> Result<(), Failure> {
    let Alter { name, history: history_ms, replicas, tolerate, leaders_in, leaders_anywhere } = args;
    let replicas = replicas.or_else(|| tolerate.map(replicas_for));
    let zones = leaders_in.or_else(|| leaders_anywhere.then(Vec::new));
    if (replicas.is_some() || zones.is_some()) && history_ms.is_some_and(|ms| ms > HISTORY_MS_MAX) {
        return Err(usage("the longest history is one day; nothing was changed"));
    }
    let admin = Remote::connect(options).await?.client().admin();
    // Zones come first, then replicas: they need more rights, so that refusal changes nothing.
    let v1::SetLeaderZonesReply { mut keyspace, mut warnings } = match &zones {
        Some(zones) => admin.set_leader_zones(&name, zones).await?,
        None => v1::SetLeaderZonesReply::default(),
    };
    if let Some(replicas) = replicas {
        let reply = admin.set_replicas(&name, replicas).await.inspect_err(|_| {
            if zones.is_some() {
                print_message("the zones of the leaders were changed");
            }
        })?;
        if let Some(zones) = &zones {
            // The first answer has judged the zones by the old number of replicas.
            warnings = admin.set_leader_zones(&name, zones).await?.warnings;
        }
        keyspace = reply.keyspace;
        warnings.extend(reply.warnings);
    }
    for warning in &warnings {
        print_message(&format!("warning: {warning}"));
    }
    if let Some(new_ms) = history_ms {
        let before = admin.keyspaces().await.unwrap_or_default().into_iter().find(|one| one.name == name);
        keyspace = admin.alter_keyspace(v1::AlterKeyspaceRequest { name: name.clone(), history_ms }).await?.keyspace;
        if let Some(longer) = before.filter(|before| before.history_ms > new_ms) {
            print_message(&format!(
                "the history was {}; the replaced rows beyond the new one are forgotten",
                history(&longer)
            ));
        }
    }
    let keyspace = keyspace.unwrap_or_default();
    match output.format {
        Format::Json => {
            let mut object = keyspace_json(&keyspace);
            object["warnings"] = warnings.into();
            output.json(&object)
        }
        Format::Plain => output.line(&keyspace.name),
        Format::Table => {
            if let Some(replicas) = replicas {
                output.sentence(&format!(
                    "replicas of {name}: {replicas}; `meridian keyspace show {name}` has the progress"
                ))?;
            }
            if let Some(zones) = zones {
                let place = if zones.is_empty() { "anywhere".to_owned() } else { format!("in {}", zones.join(",")) };
                output.sentence(&format!(
                    "leaders of {name}: {place}; `meridian keyspace show {name}` has the progress"
                ))?;
            }
            match history_ms {
                Some(_) => output.line(&format!("history of {name} from now on: {}", history(&keyspace))),
                None => Ok(()),
            }
        }
    }
}

fn history(keyspace: &v1::Keyspace) -> String {
    if keyspace.history_ms == 0 { "none".to_owned() } else { units::milliseconds_text(keyspace.history_ms) }
}

async fn list(options: &Options, output: &mut Output) -> Result<(), Failure> {
    let keyspaces = Remote::connect(options).await?.keyspaces().await?;
    match output.format {
        Format::Json => keyspaces.iter().try_for_each(|keyspace| output.json(&keyspace_json(keyspace))),
        Format::Plain => keyspaces.iter().try_for_each(|keyspace| output.line(&keyspace.name)),
        Format::Table => {
            let has_zones = keyspaces.iter().any(|keyspace| !keyspace.leaders_in.is_empty());
            let line = |keyspace: &v1::Keyspace| {
                let mut line = vec![
                    keyspace.name.clone(),
                    keys_name(keyspace),
                    layout_name(keyspace).to_owned(),
                    keyspace.replicas.to_string(),
                    keyspace.partitions.to_string(),
                ];
                line.extend(has_zones.then(|| leader_zones(keyspace)));
                line
            };
            let mut header = vec!["KEYSPACE", "KEYS", "LAYOUT", "REPLICAS", "PARTITIONS"];
            header.extend(has_zones.then_some("LEADERS IN"));
            output.table_with_spare_columns(&header, keyspaces.iter().map(line).collect(), &["REPLICAS", "LAYOUT"])
        }
    }
}

async fn show(name: String, options: &Options, output: &mut Output) -> Result<(), Failure> {
    let remote = Remote::connect(options).await?;
    let reply = remote.keyspace(&name).await?;
    let (keyspace, used) = (reply.keyspace.clone().unwrap_or_default(), quota::of_keyspace(&remote, &reply).await?);
    match output.format {
        Format::Json => {
            let mut object = keyspace_json(&keyspace);
            object["failures_tolerated_strong"] = reply.failures_tolerated_strong.into();
            object["failures_tolerated_eventual"] = reply.failures_tolerated_eventual.into();
            object["partitions_with_replicas"] = with_replicas(&keyspace, &reply.partitions).into();
            object["partitions_without_quorum"] = without_quorum(&reply).into();
            object["partitions_led_in_zone"] = reply.partitions_led_in_zone.into();
            object["use"] = json!(used.as_ref().map(quota::json_of));
            output.json(&object)
        }
        Format::Plain => output.line(&keyspace.name),
        Format::Table => {
            let [bytes, rows, requests] = used.as_ref().map_or_else(|| ["-"; 3].map(str::to_owned), quota::texts);
            // Leaders report the use, so partitions without a quorum are missing in it.
            let at_least = if used.is_some() && without_quorum(&reply) > 0 { "at least " } else { "" };
            output.pairs(&[
                ("keyspace", keyspace.name.clone()),
                ("keys", keys_name(&keyspace)),
                ("layout", layout_name(&keyspace).to_owned()),
                ("replicas", replicas(&keyspace, &reply.partitions)),
                ("leaders in", leaders(&keyspace, &reply)),
                ("history", history(&keyspace)),
                ("bytes", format!("{at_least}{bytes}")),
                ("rows", format!("{at_least}{rows}")),
                ("requests per second", requests),
                ("failures tolerated", failures_tolerated(&reply)),
            ])?;
            print_partitions(&keyspace, &reply.partitions, (&reply.statuses, &Names::default()), output)
        }
    }
}

/// The number of partitions that have as many replicas as the keyspace asks for.
fn with_replicas(keyspace: &v1::Keyspace, partitions: &[v1::Partition]) -> usize {
    partitions.iter().filter(|partition| partition.replicas.len() == keyspace.replicas as usize).count()
}

/// The number of replicas, and how far the partitions are on their way to it.
fn replicas(keyspace: &v1::Keyspace, partitions: &[v1::Partition]) -> String {
    match (keyspace.replicas, with_replicas(keyspace, partitions), partitions.len()) {
        (replicas, done, all) if done == all => replicas.to_string(),
        (replicas, done, all) => format!("{replicas} (reached by {done} of {})", counted(all, "partition")),
    }
}

fn leader_zones(keyspace: &v1::Keyspace) -> String {
    if keyspace.leaders_in.is_empty() { "any zone".to_owned() } else { keyspace.leaders_in.join(",") }
}

/// The zones of the leaders, and how many partitions are led in the first one if not all are.
fn leaders(keyspace: &v1::Keyspace, reply: &v1::GetKeyspaceReply) -> String {
    let zones = leader_zones(keyspace);
    let done = reply.partitions_led_in_zone;
    let all = reply.partitions.len() as u64;
    match keyspace.leaders_in.first() {
        Some(first) if done < all => format!("{zones} ({done} of {all} partitions are led in {first})"),
        _ => zones,
    }
}

fn without_quorum(reply: &v1::GetKeyspaceReply) -> usize {
    reply.statuses.iter().filter(|status| status.state == "no quorum").count()
}

/// How many further nodes can fail before writes and reads of a partition stop.
fn failures_tolerated(reply: &v1::GetKeyspaceReply) -> String {
    if let stopped @ 1.. = without_quorum(reply) {
        return format!("none: no quorum in {stopped} of {}", counted(reply.partitions.len(), "partition"));
    }
    let v1::GetKeyspaceReply { failures_tolerated_strong: strong, failures_tolerated_eventual: eventual, .. } = reply;
    format!("{strong} (writes, linearizable reads), {eventual} (eventual reads)")
}

fn described(keyspace: &v1::Keyspace) -> String {
    let leaders =
        if keyspace.leaders_in.is_empty() { String::new() } else { format!(", led in {}", leader_zones(keyspace)) };
    format!(
        "{} keys, {}, {} of {}{leaders}",
        keys_name(keyspace),
        layout_name(keyspace),
        counted(keyspace.partitions, "partition"),
        counted(keyspace.replicas, "replica")
    )
}

fn keys_name(keyspace: &v1::Keyspace) -> String {
    match keyspace.keys() {
        v1::KeyKind::Integer => format!("integer [0, {})", keyspace.max),
        v1::KeyKind::Bytes | v1::KeyKind::Unspecified => "bytes".to_owned(),
    }
}

fn layout_name(keyspace: &v1::Keyspace) -> &'static str {
    match keyspace.layout() {
        v1::Layout::Hashed => "hashed",
        v1::Layout::Ordered | v1::Layout::Unspecified => "ordered",
    }
}

fn keyspace_json(keyspace: &v1::Keyspace) -> Value {
    let integer = keyspace.keys() == v1::KeyKind::Integer;
    json!({
        "keyspace": keyspace.name,
        "id": keyspace.id,
        "keys": if integer { "integer" } else { "bytes" },
        "max": integer.then_some(keyspace.max),
        "layout": layout_name(keyspace),
        "replicas": keyspace.replicas,
        "partitions": keyspace.partitions,
        "history_ms": keyspace.history_ms,
        "leaders_in": keyspace.leaders_in,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;
    use meridian_base::key::integer_key;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        create: Create,
    }

    fn request(line: &str) -> Result<v1::CreateKeyspaceRequest, String> {
        let words = std::iter::once("create").chain(line.split_whitespace());
        let line = Line::try_parse_from(words).map_err(|error| error.to_string())?;
        line.create.request(false).map_err(|failure| failure.to_string())
    }

    #[test]
    fn tolerated_failures_give_the_number_of_replicas() {
        assert_eq!(request("a --tolerate 2").unwrap().replicas, 5);
        assert_eq!(request("a --tolerate 0").unwrap().replicas, 1);
        assert_eq!(request("a --replicas 4").unwrap().replicas, 4);
        assert_eq!(request("a").unwrap().replicas, 0, "the cluster's default");
        assert!(request("a --tolerate 1 --replicas 3").is_err());
        assert!(request("a --replicas 0").is_err() && request("a --replicas 10").is_err());
        assert!(request("a --tolerate 5").is_err());
    }

    #[test]
    fn show_has_the_progress_of_replicas_and_a_lost_quorum() {
        let with = |count| v1::Partition { replicas: vec![v1::Replica::default(); count], ..Default::default() };
        let keyspace = v1::Keyspace { replicas: 3, ..Default::default() };
        assert_eq!(replicas(&keyspace, &[3, 3].map(with)), "3");
        assert_eq!(replicas(&keyspace, &[1, 3, 5].map(with)), "3 (reached by 1 of 3 partitions)");
        let status = |state: &str| v1::PartitionStatus { state: state.into(), ..Default::default() };
        let (partitions, statuses) = ([3, 3].map(with).into(), ["active", "no quorum"].map(status).into());
        let reply = v1::GetKeyspaceReply { partitions, statuses, ..Default::default() };
        assert_eq!(failures_tolerated(&reply), "none: no quorum in 1 of 2 partitions");
    }

    #[test]
    fn partitions_have_equal_widths_or_begin_at_given_keys() {
        let integers = request("a --keys integer --max 100 --partitions 4").unwrap();
        assert_eq!((integers.keys(), integers.max, integers.partitions), (v1::KeyKind::Integer, 100, 4));
        assert_eq!(request("a --split-at g,n").unwrap().split_at, [Bytes::from("g"), Bytes::from("n")]);
        assert_eq!(request("a --keys integer --split-at 5,10").unwrap().split_at, [integer_key(5), integer_key(10)]);
        assert_eq!(request("a --layout hashed --partitions 8").unwrap().layout(), v1::Layout::Hashed);
        assert!(request("a --partitions 4").unwrap_err().contains("--split-at"));
        assert!(request("a --layout hashed --split-at g").unwrap_err().contains("--partitions"));
        assert!(request("a --max 5").unwrap_err().contains("--keys integer"));
        assert!(request("a --keys integer --max 5 --split-at 5").unwrap_err().contains("KEY_OUT_OF_DOMAIN"));
    }
}
