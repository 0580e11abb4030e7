//! `meridian backup restore`.

use super::{
    common::{Choice, Effort, Opened, keyspaces, source_of, target_name},
    lost::Lost,
    running,
};
use crate::{
    commands::kv::scan::RangeArgs,
    failure::Failure,
    options::{Format, Options},
    output::{Output, print_message},
    row_end::utc_text,
    text::KeyText,
};
use clap::Args;
use indicatif::HumanCount;
use meridian_backup::{
    Connected, Manifest, Part, Progress, RestoreOptions, Restored, moment_options, range_options, restore_users,
    shell_word,
};
use meridian_base::key::{KeyKind, Layout, Span, position_of_token};
use meridian_client::query::span_of_range;
use serde_json::json;

/// Restore a backup.
#[derive(Args, Debug)]
pub struct Restore {
    #[command(flatten)]
    choice: Choice,
    /// New name of each keyspace, in which {} stands for the old one: 'check-{}'
    #[arg(long = "as", value_name = "NAME")]
    rename: Option<String>,
    #[command(flatten)]
    range: RangeArgs,
    /// Only the rows whose keys have these hashes, in hexadecimal: a lost partition of a hashed keyspace
    #[arg(long, value_name = "FIRST-LAST", value_parser = hashes, conflicts_with_all = ["from", "to", "prefix"])]
    hashes: Option<Part>,
    /// Accept keyspaces that have rows, and write only those that they lack
    #[arg(long)]
    missing: bool,
    /// Replicas of new keyspaces; by default as in the backup, if the cluster has enough nodes
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    replicas: Option<u32>,
    /// Also add the users and their quotas that the cluster lacks; their tokens work again, also those revoked since the backup
    #[arg(long)]
    users: bool,
    /// Restore this many parts of each ordered keyspace at the same time; each has its own files of the backup in memory
    #[arg(long, value_name = "PARTS", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=256))]
    parallel: u16,
    /// Raise the revision of a store of etcd's API this far above that of its newest key; it must pass all that clients have seen
    #[arg(long, value_name = "REVISIONS", value_parser = clap::value_parser!(u64).range(1..1 << 52))]
    revision_jump: Option<u64>,
    #[command(flatten)]
    effort: Effort,
}

fn hashes(text: &str) -> Result<Part, String> {
    let hash = |digits: &str| u64::from_str_radix(digits, 16).ok().filter(|_| digits.len() == 16);
    let bounds = text.split_once('-').and_then(|(first, last)| hash(first).zip(hash(last)));
    let (first, last) = bounds
        .filter(|(first, last)| first <= last)
        .ok_or("write two hashes of 16 digits, the lower first: 4000000000000000-7fffffffffffffff")?;
    Ok(Part::new(Layout::Hashed, Span::new(position_of_token(first), last.checked_add(1).map(position_of_token))))
}

impl Restore {
    /// The command that completes this restore after an interruption.
    fn continuation(&self, manifest: &Manifest, asked: &RestoreOptions, options: &Options) -> String {
        let place = &self.choice.place;
        let moment = moment_options(&manifest.summary.id, manifest.followed.map_or(0, |moment| moment.version));
        let kind = manifest.keyspaces().first().map_or(KeyKind::Bytes, |saved| saved.shape.key_kind());
        let choices = [
            (!asked.keyspaces.is_empty()).then(|| format!(" --keyspace {}", asked.keyspaces.join(","))),
            self.rename.as_deref().map(|name| format!(" --as {}", shell_word(name))),
            Some(range_options(&asked.part(), kind)),
            self.replicas.map(|replicas| format!(" --replicas {replicas}")),
            self.effort.rate.map(|rate| format!(" --rate {rate}")),
            self.revision_jump.map(|jump| format!(" --revision-jump {jump}")),
            self.users.then(|| " --users".to_owned()),
            Some(place.further_options(options)),
        ];
        let choices: String = choices.into_iter().flatten().collect();
        format!("meridian backup restore {} --missing {moment}{choices}", shell_word(&place.target))
    }
}

/// Says which of the restored keyspaces the cluster still takes for incomplete.
async fn note_incomplete(cluster: &Connected, restored: &[Restored], has_losses: bool) {
    let incomplete = cluster.client.admin().incomplete_keyspaces().await.unwrap_or_default();
    for keyspace in incomplete.iter().filter(|keyspace| restored.iter().any(|done| done.keyspace == keyspace.name)) {
        let name = &keyspace.name;
        let state =
            if !keyspace.is_usable { "refuses calls for the rows that it lacks" } else { "counts as incomplete" };
        print_message(&match has_losses {
            true => {
                format!("note: {name} {state} until it has the rest, or until `meridian keyspace accept-loss {name}`")
            }
            false => format!("note: {}", keyspace.advice),
        });
    }
}

/// The keys that the options choose. They must mean the same in all keyspaces.
fn chosen_keys(range: &RangeArgs, manifest: &Manifest, hex: bool) -> Result<Span, Failure> {
    let usage = |text: String| Err(Failure::Usage(format!("error: {text}")));
    let mut chosen = None;
    for shape in manifest.keyspaces().iter().map(|saved| &saved.shape) {
        let text = KeyText { kind: shape.key_kind(), hex };
        if range.prefix.is_some() && text.kind != KeyKind::Bytes {
            let name = &shape.name;
            return usage(format!("the keys of {name} are integers and have no prefix: choose others with --keyspace"));
        }
        if let Some(option) = range.empty_option(text)? {
            return usage(format!("{option} is empty; to restore from the first row on, leave it out"));
        }
        let keys = span_of_range(&range.whole_range(text)?);
        if keys.is_empty() {
            return usage("the range has no keys: --to must be above --from".to_owned());
        }
        if *chosen.get_or_insert_with(|| keys.clone()) != keys {
            return usage("the keyspaces have different kinds of keys: choose some with --keyspace".to_owned());
        }
    }
    Ok(chosen.unwrap_or_default())
}

pub(super) async fn restore(args: &Restore, options: &Options, output: &mut Output) -> Result<(), Failure> {
    let opened = args.choice.open(&keyspaces(options), args.effort.patience).await?;
    let Opened { target, manifest, .. } = &opened;
    if args.users && !manifest.has_users() {
        return Err(Failure::Usage("error: the backup was made without --users".to_owned()));
    }
    let asked = RestoreOptions {
        keyspaces: keyspaces(options),
        rename: args.rename.clone(),
        keys: chosen_keys(&args.range, manifest, options.hex)?,
        missing: args.missing,
        replicas: args.replicas,
        key: opened.key.clone(),
        hashes: args.hashes.clone(),
        target_name: target_name(&args.choice.place.target),
        rate: args.effort.rate,
        parts: args.parallel.into(),
        revision_jump: args.revision_jump,
    };
    let (cluster, progress) = (args.effort.connect(options).await?, Progress::default());
    let (id, time) = (&manifest.summary.id, utc_text(manifest.moment().time_ms));
    let work = async {
        let restored = meridian_backup::restore(&cluster, target, manifest, &asked, &progress).await?;
        Ok((restored, if args.users { restore_users(&cluster, manifest).await? } else { Vec::new() }))
    };
    let to_continue = format!("continue with `{}`", args.continuation(manifest, &asked, options));
    let (restored, users) = running::show(&progress, &to_continue, work).await?;
    let losses = restored.iter().flat_map(|done| done.losses.clone());
    let lost = Lost::new(&opened, &args.choice.place, options, &asked, losses).await?;
    note_incomplete(&cluster, &restored, !lost.is_empty()).await;
    let mut warnings = opened.warnings.clone();
    for warning in restored.iter().flat_map(|done| &done.warnings) {
        print_message(&format!("warning: {warning}"));
        warnings.push(warning.clone());
    }
    match output.format {
        Format::Json => output.json(&json!({
            "id": id, "time": time, "keyspaces": restored, "users": users, "lost": lost.json(), "warnings": warnings,
            "restore_commands": lost.commands,
        }))?,
        Format::Plain => restored.iter().try_for_each(|done| output.line(&done.keyspace))?,
        Format::Table => {
            let line = |Restored { keyspace, written, existed, ended, leased, .. }| {
                [keyspace]
                    .into_iter()
                    .chain([written, existed, ended, leased].map(|rows| HumanCount(rows).to_string()))
                    .collect()
            };
            output.table(
                &["KEYSPACE", "WRITTEN", "EXISTED", "EXPIRED", "OF LEASES"],
                restored.into_iter().map(line).collect(),
            )?;
            if !users.is_empty() {
                output.line(&format!("added users: {}", users.join(", ")))?;
            }
            let part = if lost.is_empty() { "" } else { "a part of " };
            output.line(&format!("restored {part}the rows of {time} from {}", source_of(manifest)))?;
        }
    }
    lost.check(progress.get().0, "may be missing")
}
