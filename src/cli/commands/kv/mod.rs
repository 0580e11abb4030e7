//! `meridian kv`: reads and writes rows.
//!
//! Invariant: a missing row and an unmet condition are results and not errors. The command prints them, and ends with
//! exit code 3 or 4.

pub mod dump;
pub mod load;
pub mod scan;
pub(crate) mod transact;

use crate::{
    confirm::{can_ask, confirm, count_rows, rows_text},
    failure::Failure,
    options::{Format, Options, ReadArgs},
    output::{
        Output,
        views::{GetView, ReadView, WriteView},
    },
    past::PastArgs,
    remote::Remote,
    row_end::{RowEnd, utc_text},
    text::{KeyText, bytes_of_argument, cell, visible},
};
use bytes::Bytes;
use clap::{ArgGroup, Args, Subcommand};
use meridian_base::error::{Error, ErrorKind, Outcome};
use meridian_base::words::counted;
use meridian_client::query::VALUE_BYTES_SET_MAX;
use meridian_env::{Clock as _, SystemClock};
use meridian_node::config::units::duration_ms;
use meridian_proto::v1;
use std::{
    ffi::OsString,
    io::{self, Read as _},
    num::NonZeroU64,
    os::unix::ffi::OsStrExt as _,
    path::PathBuf,
};

/// Commands about rows.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Read one row
    Get(Get),
    /// Write one row
    Put(Put),
    /// Delete one row, or a range of rows with --from, --to, --prefix or --all
    Del(Del),
    /// Replace or delete one row if it meets a condition (compare and set)
    Cas(Cas),
    /// Add to a row whose value is a decimal number; a missing row counts as 0
    Incr(Incr),
    /// Write several rows together, if rows are as expected
    Transact(transact::Transact),
    /// Print the rows of a range in key order
    Scan(scan::Scan),
    /// Count the rows of a range
    Count(scan::Count),
    /// Write all rows of a CSV, TSV or JSON file, or of an export of etcd or Consul
    Load(load::Load),
    /// Print all rows in the form that `kv load` reads
    Dump(dump::Dump),
}

/// A key given as an argument.
#[derive(Args, Debug)]
pub struct Key {
    /// Key of the row, which can be empty (""); a decimal number if the keyspace has integer keys
    #[arg(allow_negative_numbers = true)]
    pub key: OsString,
}

impl Key {
    fn bytes(&self, keys: KeyText) -> Result<Bytes, Failure> {
        Ok(keys.parse(self.key.as_bytes())?)
    }
}

/// Read one row.
#[derive(Args, Debug)]
pub struct Get {
    #[command(flatten)]
    key: Key,
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    past: PastArgs,
    /// With --consistency eventual: if a replica does not have the row, do not ask the other replicas for it
    #[arg(long)]
    no_confirm_absent: bool,
    /// Print only the bytes of the value, without a line end; --output has no effect
    #[arg(long)]
    raw: bool,
}

/// Condition that a row must meet before it is written.
#[derive(Args, Debug, Default)]
#[command(group = ArgGroup::new("condition").multiple(false))]
pub struct Condition {
    /// Write only if the row does not exist
    #[arg(long, group = "condition")]
    if_absent: bool,
    /// Write only if the row exists
    #[arg(long, group = "condition")]
    if_present: bool,
    /// Write only if the row has this version
    #[arg(long, group = "condition", value_name = "VERSION")]
    if_version: Option<u64>,
    /// Write only if the row has this value
    #[arg(long, group = "condition", value_name = "VALUE")]
    if_value: Option<OsString>,
}

impl Condition {
    /// The condition in a request, or `None` if no option sets one.
    fn request(&self, hex: bool) -> Result<Option<v1::Condition>, Failure> {
        use v1::condition::Must;
        let must = match self {
            Self { if_absent: true, .. } => Must::Absent(true),
            Self { if_present: true, .. } => Must::Present(true),
            Self { if_version: Some(version), .. } => Must::Version(*version),
            Self { if_value: Some(value), .. } => Must::Value(bytes_of_argument(value.as_bytes(), hex)?),
            _ => return Ok(None),
        };
        Ok(Some(v1::Condition { must: Some(must) }))
    }
}

/// A value given as an argument or in a file.
#[derive(Args, Debug)]
#[command(group = ArgGroup::new("new value").required(true).args(["value", "value_file"]))]
pub struct Value {
    /// Value of the row
    #[arg(allow_negative_numbers = true)]
    value: Option<OsString>,
    /// Read the value from a file, byte for byte; `-` is standard input
    #[arg(long, value_name = "FILE")]
    value_file: Option<PathBuf>,
}

impl Value {
    fn bytes(&self, hex: bool) -> Result<Bytes, Failure> {
        match (&self.value, &self.value_file) {
            (Some(value), _) => Ok(bytes_of_argument(value.as_bytes(), hex)?),
            (None, Some(path)) => read_file(path),
            (None, None) => Err(Failure::Usage("error: a value is required".to_owned())),
        }
    }
}

/// The bytes of a file, or of stdin when the path is `-`.
fn read_file(path: &PathBuf) -> Result<Bytes, Failure> {
    let most = VALUE_BYTES_SET_MAX as u64 + 1;
    let mut bytes = Vec::new();
    let read = if path.as_os_str() == "-" {
        io::stdin().take(most).read_to_end(&mut bytes)
    } else {
        std::fs::File::open(path).and_then(|file| file.take(most).read_to_end(&mut bytes))
    };
    read.map_err(|error| anyhow::Error::new(error).context(format!("cannot read {}", path.display())))?;
    if bytes.len() > VALUE_BYTES_SET_MAX {
        let message = format!("the value has more than {VALUE_BYTES_SET_MAX} bytes, which no node accepts");
        let error = Error::new(ErrorKind::ValueTooLarge, message).with("limit", VALUE_BYTES_SET_MAX).in_field("value");
        return Err(error.outcome(Outcome::NotApplied).into());
    }
    Ok(bytes.into())
}

/// Reads a time to live in milliseconds. Scripts compute what is left of a time, so it can be over: the API would take 0
/// for a row that stays.
fn time_to_live(text: &str) -> Result<NonZeroU64, String> {
    let is_over = || "no time is left, so the row is not written; without --ttl it would stay".to_owned();
    match text.trim().strip_prefix('-') {
        Some(negative) => duration_ms(negative).and_then(|_| Err(is_over())),
        None => NonZeroU64::new(duration_ms(text)?).ok_or_else(is_over),
    }
}

/// Write one row.
#[derive(Args, Debug)]
#[command(override_usage = "meridian kv put [OPTIONS] <KEY> <VALUE|--value-file <FILE>>")]
pub struct Put {
    #[command(flatten)]
    key: Key,
    #[command(flatten)]
    value: Value,
    #[command(flatten)]
    condition: Condition,
    /// Remove the row after this time, such as 30s, unless it is written again. Without it the row stays
    #[arg(long, value_name = "DURATION", value_parser = time_to_live, allow_hyphen_values = true)]
    ttl: Option<NonZeroU64>,
    /// Print the row as it was before the write
    #[arg(long)]
    return_previous: bool,
}

/// Delete one row or a range.
#[derive(Args, Debug)]
#[command(override_usage = "meridian kv del [OPTIONS] <KEY|--from <KEY>|--to <KEY>|--prefix <KEY>|--all>")]
#[command(group = ArgGroup::new("what").required(true).multiple(true).args(["key", "from", "to", "prefix", "all"]))]
pub struct Del {
    /// Key of the row
    #[arg(allow_negative_numbers = true, conflicts_with_all = ["from", "to", "inclusive", "prefix", "all"])]
    key: Option<OsString>,
    #[command(flatten)]
    range: scan::RangeArgs,
    /// Delete every row of the keyspace
    #[arg(long, conflicts_with_all = ["from", "to", "inclusive", "prefix"])]
    all: bool,
    /// Delete in each partition by itself, for a range in more than 1,000 partitions. This is not atomic
    #[arg(long, conflicts_with = "key")]
    each_partition: bool,
    /// Skip the confirmation before a range is deleted. Scripts are never asked
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    condition: Condition,
    /// Exit with code 3 if the row does not exist; without this flag that is no error
    #[arg(long)]
    must_exist: bool,
    /// Print the row as it was before the write
    #[arg(long)]
    return_previous: bool,
}

/// Replace or delete under a condition.
#[derive(Args, Debug)]
#[command(override_usage = "meridian kv cas [OPTIONS] <KEY> <VALUE|--delete> \
                            <--if-absent|--if-present|--if-version <VERSION>|--if-value <VALUE>>")]
#[command(group = ArgGroup::new("new value").required(true).args(["value", "delete"]))]
#[command(mut_group("condition", |group| group.required(true)))]
pub struct Cas {
    #[command(flatten)]
    key: Key,
    /// New value
    #[arg(allow_negative_numbers = true)]
    value: Option<OsString>,
    /// Delete the row instead of replacing it
    #[arg(long)]
    delete: bool,
    #[command(flatten)]
    condition: Condition,
    /// Print the row as it was before the write
    #[arg(long)]
    return_previous: bool,
}

/// Add to a number.
#[derive(Args, Debug)]
pub struct Incr {
    #[command(flatten)]
    key: Key,
    /// Number to add; can be negative
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    delta: i64,
    /// Print the row as it was before the write
    #[arg(long)]
    return_previous: bool,
}

/// Runs `meridian kv`.
///
/// # Errors
/// When the command is refused or the cluster gives no answer, but also for a missing row and an unmet condition.
pub async fn run(command: Command, options: &Options, output: &mut Output) -> Result<(), Failure> {
    let remote = Remote::connect(options).await?;
    let keys = remote.key_text(options).await?;
    match command {
        Command::Get(args) => get(&args, &remote, keys, options, output).await,
        Command::Put(args) => {
            let key = args.key.bytes(keys)?;
            let request = v1::PutRequest {
                keyspace: options.keyspace.clone(),
                key: key.clone(),
                value: args.value.bytes(options.hex)?,
                condition: args.condition.request(options.hex)?,
                return_previous: args.return_previous,
                ttl_ms: args.ttl.map_or(0, NonZeroU64::get),
                ..Default::default()
            };
            print_written(keys, &key, &remote.put(request).await?, output)
        }
        Command::Del(args) => delete(&args, &remote, keys, options, output).await,
        Command::Cas(args) => {
            let key = args.key.bytes(keys)?;
            let value =
                args.value.as_ref().map(|value| bytes_of_argument(value.as_bytes(), options.hex)).transpose()?;
            let request = v1::CompareAndSetRequest {
                keyspace: options.keyspace.clone(),
                key: key.clone(),
                condition: args.condition.request(options.hex)?,
                value,
                return_previous: args.return_previous,
                session: None,
            };
            print_written(keys, &key, &remote.compare_and_set(request).await?, output)
        }
        Command::Incr(args) => {
            let key = args.key.bytes(keys)?;
            let request = v1::IncrementRequest {
                keyspace: options.keyspace.clone(),
                key: key.clone(),
                delta: args.delta,
                return_previous: args.return_previous,
                ..Default::default()
            };
            print_written(keys, &key, &remote.increment(request).await?, output)
        }
        Command::Transact(args) => transact::transact(&args, &remote, keys, options, output).await,
        Command::Scan(args) => scan::scan(&args, &remote, keys, options, output).await,
        Command::Count(args) => scan::count(&args, &remote, keys, options, output).await,
        Command::Load(args) => load::load(&args, &remote, keys, options, output).await,
        Command::Dump(args) => dump::dump(&args, &remote, keys, options, output).await,
    }
}

async fn get(
    args: &Get,
    remote: &Remote,
    keys: KeyText,
    options: &Options,
    output: &mut Output,
) -> Result<(), Failure> {
    let key = args.key.bytes(keys)?;
    let mut read = args.read.read_options(&options.consistency)?;
    args.past.apply(&mut read);
    read.confirm_absent = args.no_confirm_absent.then_some(false);
    let request = v1::GetRequest { keyspace: options.keyspace.clone(), key: key.clone(), options: Some(read) };
    let mut reply = remote.get(request).await?;
    args.past.label(&mut reply.read);
    let row = reply.row.clone().filter(|_| reply.found);
    match (output.format, &row) {
        (_, Some(row)) if args.raw => output.raw(&row.value)?,
        (_, None) if args.raw => {}
        (Format::Json, _) => output.json(&GetView::new(keys, &key, &reply))?,
        (Format::Plain, Some(row)) => {
            output.raw(&row.value)?;
            output.raw(b"\n")?;
        }
        (Format::Table, Some(row)) => {
            let read = reply.read.as_ref().map(|info| ReadView::from(info).sentence()).unwrap_or_default();
            let version = row.version.to_string();
            let end = RowEnd::of(row);
            let ends = match end {
                RowEnd::At(at_ms) => format!("{}, {}", end.left(SystemClock.wall_ms()), utc_text(at_ms)),
                RowEnd::WithLease(lease) => format!("with lease {lease:016x}"),
                RowEnd::Never => String::new(),
            };
            // Each text is one line, however long it is, so that it can be copied from a terminal.
            let lines = [
                ("key", keys.shown(&key)),
                ("value", full_text(&row.value)),
                ("version", version),
                ("expires", ends),
                ("read", read),
            ];
            for (name, text) in lines.into_iter().filter(|(name, text)| *name != "expires" || !text.is_empty()) {
                output.line(format!("{name:<9}{}", visible(&text)).trim_end())?;
            }
        }
        (Format::Plain | Format::Table, None) => {}
    }
    match row {
        Some(_) => Ok(()),
        None => Err(Failure::NotFound(format!("not found: {} in {}", keys.shown(&key), options.keyspace))),
    }
}

/// The whole value if it is text without control characters. Other values are shown as in the cell of a table.
fn full_text(value: &[u8]) -> String {
    match std::str::from_utf8(value) {
        Ok(text) if !text.chars().any(char::is_control) => text.to_owned(),
        _ => cell(value),
    }
}

async fn delete(
    args: &Del,
    remote: &Remote,
    keys: KeyText,
    options: &Options,
    output: &mut Output,
) -> Result<(), Failure> {
    let Some(key) = &args.key else {
        let needs_key = args.must_exist || args.return_previous || args.condition.request(options.hex)?.is_some();
        if needs_key {
            return Err(Failure::Usage("error: conditions, --must-exist and --return-previous need a KEY".to_owned()));
        }
        return delete_range(args, remote, keys, options, output).await;
    };
    let key = keys.parse(key.as_bytes())?;
    let request = v1::DeleteRequest {
        keyspace: options.keyspace.clone(),
        key: key.clone(),
        condition: args.condition.request(options.hex)?,
        must_exist: args.must_exist,
        return_previous: args.return_previous,
        session: None,
    };
    let reply = remote.delete(request).await?;
    if output.format == Format::Table && reply.applied && !reply.existed {
        return output.line(&format!("ok, there was no row {}", keys.shown(&key)));
    }
    print_written(keys, &key, &reply, output)
}

async fn delete_range(
    args: &Del,
    remote: &Remote,
    keys: KeyText,
    options: &Options,
    output: &mut Output,
) -> Result<(), Failure> {
    let keyspace = &options.keyspace;
    let range = Some(args.range.whole_range(keys)?);
    // A script with an unset variable may pass an empty key, which means the start of the keyspace.
    let empty_option = args.range.empty_option(keys)?;
    if !args.yes && can_ask() {
        let count = count_rows(remote, keyspace, range.clone(), options).await?;
        if count > 0 {
            let why = empty_option.map(|option| format!("{option} is empty: ")).unwrap_or_default();
            confirm(&format!("{why}this deletes {} of keyspace {keyspace}", rows_text(count))).await?;
        }
    } else if let Some(option) = empty_option {
        if args.range.prefix.is_some() && (args.range.from.is_some() || args.range.to.is_some()) {
            let message = format!("error: {option} is empty; nothing was deleted. If that is intended, leave it out");
            return Err(Failure::Usage(message));
        }
        let instead = if args.range.to.is_some() { "leave --from out" } else { "use --all" };
        return Err(Failure::Usage(format!(
            "error: {option} is empty, so this would delete from the first row of keyspace {keyspace} on; nothing was \
             deleted. If that is intended, {instead}"
        )));
    }
    let request = v1::DeleteRangeRequest {
        keyspace: keyspace.clone(),
        range,
        all: true,
        each_partition: args.each_partition,
        ..Default::default()
    };
    let reply = remote.delete_range(request).await?;
    match output.format {
        Format::Json => {
            let partitions: Vec<u64> = reply.infos.iter().map(|info| info.partition).collect();
            output.json(&serde_json::json!({ "deleted": reply.deleted, "partitions": partitions }))
        }
        Format::Plain => output.line(&reply.deleted.to_string()),
        Format::Table => output.line(&format!("deleted {}", counted(reply.deleted, "row"))),
    }
}

/// Prints the answer to the write of one row.
fn print_written(keys: KeyText, key: &Bytes, reply: &v1::WriteReply, output: &mut Output) -> Result<(), Failure> {
    match (output.format, reply.number) {
        (Format::Json, _) => output.json(&WriteView::new(keys, key, reply))?,
        (_, Some(number)) if reply.applied => output.line(&number.to_string())?,
        (Format::Table, _) if reply.applied => {
            output.line(&format!("ok, version {}{}", reply.version, if reply.existed { "" } else { ", new" }))?;
        }
        (Format::Plain | Format::Table, _) => {}
    }
    if let (Format::Plain | Format::Table, Some(previous)) = (output.format, &reply.previous) {
        let mut pairs = vec![("previous", cell(&previous.value)), ("previous version", previous.version.to_string())];
        let end = RowEnd::of(previous).left(SystemClock.wall_ms());
        pairs.extend((!end.is_empty()).then_some(("previous end", end)));
        output.pairs(&pairs)?;
    }
    if reply.applied {
        return Ok(());
    }
    let state = match reply.version {
        0 => "there is no such row".to_owned(),
        version => format!("the row has version {version}"),
    };
    Err(Failure::ConditionNotMet(format!("condition not met, nothing written: {state}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Cli;
    use clap::Parser as _;

    #[test]
    fn a_time_to_live_that_is_over_never_makes_a_row_stay() {
        assert_eq!(time_to_live("30s"), Ok(NonZeroU64::new(30_000).unwrap()));
        for over in ["0s", "0ms", " 0 h", "-5s"] {
            assert!(time_to_live(over).unwrap_err().contains("no time is left"), "{over}");
        }
        assert!(time_to_live("30").unwrap_err().contains("not a duration"));
        let error = Cli::try_parse_from(["meridian", "kv", "put", "k", "v", "--ttl", "-5s"]).unwrap_err();
        assert!(error.to_string().contains("no time is left"), "{error}");
    }
}
