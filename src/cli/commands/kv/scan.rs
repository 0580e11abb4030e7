//! `meridian kv scan` and `meridian kv count`: read ranges in key order.
//!
//! Invariant: a scan prints each page when it arrives, and reads ahead within a budget. So even the longest range
//! needs little memory.

use crate::{
    failure::Failure,
    options::{Format, Options, ReadArgs},
    output::{
        Output, print_message,
        views::{ReadView, RowView},
    },
    past::{MomentArgs, PastArgs},
    remote::Remote,
    row_end::{LostEnds, RowEnd},
    text::{CELL_CHARS_MAX, KeyText, cell_within, to_tsv},
};
use bytes::Bytes;
use clap::Args;
use meridian_base::words::{counted, verb};
use meridian_base::{error::Error, grouping::Grouping};
use meridian_client::{
    query::{range_of_span, span_of_query},
    router::{Reach, ReadAhead, new_iterator},
};
use meridian_env::{Clock as _, SystemClock};
use meridian_proto::v1;
use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    os::unix::ffi::OsStrExt as _,
};

/// Digits of the largest version.
const VERSION_CHARS_MAX: usize = 20;
/// Characters of the column that says when rows end, with the gap before it.
const ENDS_CHARS: usize = "  with its lease".len();
/// Fewest characters of a value that a table shows, even on a narrow terminal.
const VALUE_CHARS_MIN: usize = 10;

/// A range of keys.
#[derive(Args, Debug, Default, Clone)]
pub struct RangeArgs {
    /// First key of the range; without it, the range begins with the first row
    #[arg(long, visible_alias = "from-key", value_name = "KEY", allow_negative_numbers = true)]
    pub from: Option<OsString>,
    /// End of the range, which does not belong to it; without it, the range ends with the last row
    #[arg(long, visible_alias = "to-key", value_name = "KEY", allow_negative_numbers = true)]
    pub to: Option<OsString>,
    /// Include the key given with --to
    #[arg(long, requires = "to")]
    pub inclusive: bool,
    /// Only rows whose keys begin with this text; --from and --to narrow them further
    #[arg(long, value_name = "KEY")]
    pub prefix: Option<OsString>,
}

impl RangeArgs {
    /// The range of a request, without the prefix.
    fn range(&self, keys: KeyText) -> Result<v1::KeyRange, Error> {
        let lower = self.from.as_ref().map(|from| keys.parse_end(from.as_bytes(), false)).transpose()?;
        let upper = self.to.as_ref().map(|to| keys.parse_end(to.as_bytes(), self.inclusive)).transpose()?;
        Ok(v1::KeyRange {
            lower: lower.map(|key| v1::Bound { key, inclusive: true }),
            upper: upper.map(|key| v1::Bound { key, inclusive: self.inclusive }),
        })
    }

    /// The prefix of a request. Empty if there is none.
    fn prefix(&self, keys: KeyText) -> Result<Bytes, Failure> {
        match (&self.prefix, keys.kind) {
            (None, _) => Ok(Bytes::new()),
            (Some(prefix), meridian_base::key::KeyKind::Bytes) => Ok(keys.parse(prefix.as_bytes())?),
            (Some(_), meridian_base::key::KeyKind::Integer { .. }) => {
                Err(Failure::Usage("error: integer keys have no prefix; use --from and --to".to_owned()))
            }
        }
    }

    /// Name of the option whose key is empty, for example because a variable of a script is not set. The range then
    /// begins with the first row.
    ///
    /// # Errors
    /// When a key does not fit the keyspace.
    pub fn empty_option(&self, keys: KeyText) -> Result<Option<&'static str>, Failure> {
        // With --hex, 0x is an empty key, too.
        if self.prefix.is_some() && self.prefix(keys)?.is_empty() {
            return Ok(Some("--prefix"));
        }
        let begins_at_first = |lower: v1::Bound| lower.key.is_empty();
        Ok(self.range(keys)?.lower.is_some_and(begins_at_first).then_some("--from"))
    }

    /// The range of a request, in which bounds stand for the prefix.
    ///
    /// # Errors
    /// When a key does not fit the keyspace, or the bounds beside a prefix are inverted.
    pub fn whole_range(&self, keys: KeyText) -> Result<v1::KeyRange, Failure> {
        let prefix = self.prefix(keys)?;
        let range = self.range(keys)?;
        if prefix.is_empty() {
            return Ok(range);
        }
        Ok(range_of_span(&span_of_query(keys.kind, Some(&range), &prefix)?))
    }
}

/// Read a range.
#[derive(Args, Debug)]
pub struct Scan {
    #[command(flatten)]
    range: RangeArgs,
    /// Print the last row first; --from is still the lower end of the range
    #[arg(long)]
    reverse: bool,
    /// Most rows to print
    #[arg(long, value_name = "ROWS", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Skip this many rows first; an ordered keyspace does not read them (see docs/use/ranges.md)
    #[arg(long, value_name = "ROWS", conflicts_with_all = ["delimiter", "skip_unavailable"])]
    offset: Option<u64>,
    /// Print only the first row of each folder, whose name ends with this text after the prefix; with --keys-only, print
    /// the names
    #[arg(long, value_name = "TEXT")]
    delimiter: Option<OsString>,
    /// Continue a scan that has printed this key last; with --delimiter, the rest of its folder is left out
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    continue_after: Option<OsString>,
    /// Print keys without values
    #[arg(long)]
    keys_only: bool,
    /// Skip partitions that do not answer, list them on standard error, and exit with code 5
    #[arg(long)]
    skip_unavailable: bool,
    /// Print on standard error which replicas answered, and how fresh they were
    #[arg(long)]
    show_reads: bool,
    /// Print on standard error, at the end, what the scan cost in each partition: rows, bytes, retries and time
    #[arg(long)]
    explain: bool,
    #[command(flatten)]
    moments: MomentArgs,
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    past: PastArgs,
}

/// Count a range.
#[derive(Args, Debug)]
pub struct Count {
    #[command(flatten)]
    range: RangeArgs,
    #[command(flatten)]
    moments: MomentArgs,
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    past: PastArgs,
}

impl Scan {
    /// The delimiter of a request. Empty if there is none.
    fn delimiter(&self, keys: KeyText) -> Result<Bytes, Failure> {
        let Some(text) = &self.delimiter else { return Ok(Bytes::new()) };
        if keys.is_integer() {
            return Err(Failure::Usage("error: integer keys have no folders; leave --delimiter out".to_owned()));
        }
        let delimiter = keys.parse(text.as_bytes())?;
        if delimiter.is_empty() {
            return Err(Failure::Usage("error: --delimiter is empty; to print all rows, leave it out".to_owned()));
        }
        Ok(delimiter)
    }

    /// The range of a request, without the keys up to `--continue-after`.
    fn remaining_range(&self, keys: KeyText) -> Result<v1::KeyRange, Failure> {
        let whole = self.range.whole_range(keys)?;
        let Some(last) = &self.continue_after else { return Ok(whole) };
        let last = keys.parse(last.as_bytes())?;
        let span_of = |range| span_of_query(keys.kind, Some(&range), &Bytes::new());

        let whole = span_of(whole)?;
        let grouping = Grouping::new(&self.range.prefix(keys)?, &self.delimiter(keys)?);
        if let Some(rest) = grouping.and_then(|folders| folders.after_group(&last, &whole, self.reverse)) {
            return Ok(range_of_span(&rest));
        }

        let bound = Some(v1::Bound { key: last, inclusive: true });
        let row = span_of(v1::KeyRange { lower: bound.clone(), upper: bound })?;
        Ok(range_of_span(&whole.after(&row, self.reverse)))
    }

    fn request(&self, keys: KeyText, options: &Options) -> Result<v1::ScanRequest, Failure> {
        let mut request = v1::ScanRequest {
            keyspace: options.keyspace.clone(),
            range: Some(self.remaining_range(keys)?),
            offset: self.offset.unwrap_or(0),
            delimiter: self.delimiter(keys)?,
            limit: self.limit,
            keys_only: self.keys_only,
            options: Some(self.read.read_options(&options.consistency)?),
            ..Default::default()
        };
        // Only folders need the prefix itself.
        if !request.delimiter.is_empty() {
            request.prefix = self.range.prefix(keys)?;
        }
        if self.reverse {
            request.set_order(v1::Order::Descending);
        }
        if self.skip_unavailable {
            request.set_on_partition_failure(v1::OnPartitionFailure::Skip);
        }
        Ok(request)
    }
}

/// Prints the rows of a range.
///
/// # Errors
/// When a partition does not answer, also with `--skip-unavailable`.
pub async fn scan(
    args: &Scan,
    remote: &Remote,
    keys: KeyText,
    options: &Options,
    output: &mut Output,
) -> Result<(), Failure> {
    let mut request = args.request(keys, options)?;
    let read = request.options.get_or_insert_default();
    args.past.apply(read);
    args.moments.apply(read);
    let mut missing = Vec::new();
    let mut costs = Costs::default();
    let (mut header, mut lost_ends) = (None, LostEnds::default());
    request.iterator = new_iterator();
    let mut pages = ReadAhead::new(request.clone(), Reach::default()).over(remote.round_trip());
    let mut renewal = None;
    loop {
        let page = pages.next(&remote.client().router().routing().map(), |scan, _| Box::pin(remote.scan(scan))).await?;
        remote.client().router().renew_while_read(&mut renewal, &request, &page);
        print_rows(&page.rows, keys, args.keys_only, &mut header, output)?;
        output.flush()?;
        lost_ends.add(&page.rows);
        missing.extend(page.missing);
        costs.add(&page.reads);
        if args.show_reads {
            for read in &page.reads {
                print_message(&ReadView::from(read).sentence());
            }
        }
        if page.next_page_token.is_empty() {
            break;
        }
    }
    // The rows may be loaded from the file later. Other scripts, which read them at once, get no note.
    if output.format == Format::Plain && output.is_file() {
        lost_ends.note("-o json").iter().for_each(|note| print_message(note));
    }
    if args.explain {
        costs.lines().iter().for_each(|line| print_message(line));
    }
    report_missing(&missing, keys)
}

/// What a scan cost, by partition, node and role of the replica that answered.
#[derive(Default)]
struct Costs(BTreeMap<(u64, u64, &'static str), Cost>);

#[derive(Default)]
struct Cost {
    parts: u64,
    rows: u64,
    rows_scanned: u64,
    bytes: u64,
    retries: u64,
    took_us: u64,
}

impl Costs {
    fn add(&mut self, reads: &[v1::ReadInfo]) {
        for read in reads {
            let part = read.scan.unwrap_or_default();
            let cost = self.0.entry((read.partition, read.node, ReadView::from(read).role)).or_default();
            cost.parts += 1;
            cost.rows += part.rows;
            cost.rows_scanned += part.rows_scanned;
            cost.bytes += part.bytes;
            cost.retries += u64::from(part.attempts.saturating_sub(1));
            cost.took_us += part.took_us;
        }
    }

    /// A line for each replica, and one with the totals.
    fn lines(&self) -> Vec<String> {
        let line = |source: String, cost: &Cost| {
            let Cost { parts, rows, rows_scanned, bytes, retries, took_us } = cost;
            let took_ms = *took_us as f64 / 1_000.0;
            format!(
                "{source}: {}, {rows} of {}, {}, {retries} {}, {took_ms:.1} ms",
                counted(parts, "part"),
                counted(rows_scanned, "row"),
                counted(bytes, "byte"),
                verb(*retries as usize, "retry", "retries")
            )
        };
        let mut all = Cost::default();
        let mut lines = Vec::new();
        for ((partition, node, role), cost) in &self.0 {
            lines.push(line(format!("p{partition} served by n{node} ({role})"), cost));
            all.parts += cost.parts;
            all.rows += cost.rows;
            all.rows_scanned += cost.rows_scanned;
            all.bytes += cost.bytes;
            all.retries += cost.retries;
            all.took_us += cost.took_us;
        }
        let partitions = self.0.keys().map(|(partition, ..)| partition).collect::<BTreeSet<_>>().len();
        lines.push(line(counted(partitions, "partition"), &all));
        lines
    }
}

/// Lists the ranges that were skipped. They make the exit code 5.
fn report_missing(missing: &[v1::MissingRange], keys: KeyText) -> Result<(), Failure> {
    let Some(first) = missing.first() else { return Ok(()) };
    for missing in missing {
        let cause = missing.error.clone().map(|error| Error::from(error).to_string()).unwrap_or_default();
        let range = shown_range(missing.range.as_ref(), keys);
        print_message(&format!("missing: {range} of p{}: {cause}", missing.partition));
    }
    let cause = first.error.clone().map_or_else(
        || Error::new(meridian_base::error::ErrorKind::LeaderUnknown, "a partition did not answer"),
        Error::from,
    );
    Err(Failure::Api(cause))
}

fn shown_range(range: Option<&v1::KeyRange>, keys: KeyText) -> String {
    let bound = |bound: Option<&v1::Bound>| bound.map(|bound| (keys.shown(&bound.key), bound.inclusive));
    let lower = match bound(range.and_then(|range| range.lower.as_ref())) {
        None => "(start".to_owned(),
        Some((key, inclusive)) => format!("{}{key}", if inclusive { "[" } else { "(" }),
    };
    let upper = match bound(range.and_then(|range| range.upper.as_ref())) {
        None => "end)".to_owned(),
        Some((key, inclusive)) => format!("{key}{}", if inclusive { "]" } else { ")" }),
    };
    format!("{lower}, {upper}")
}

/// Prints a page of rows. `header` is the last header of the table, or `None` before the first one.
fn print_rows(
    rows: &[v1::Row],
    keys: KeyText,
    keys_only: bool,
    header: &mut Option<&'static [&'static str]>,
    output: &mut Output,
) -> Result<(), Failure> {
    match output.format {
        Format::Json => {
            let view = if keys_only { RowView::key_only } else { RowView::new };
            rows.iter().try_for_each(|row| output.json(&view(keys, row)))
        }
        Format::Plain if keys_only => rows.iter().try_for_each(|row| output.line(&keys.tsv(&row.key))),
        Format::Plain => {
            rows.iter().try_for_each(|row| output.line(&format!("{}\t{}", keys.tsv(&row.key), to_tsv(&row.value))))
        }
        Format::Table if rows.is_empty() => Ok(()),
        Format::Table => {
            let columns = columns(rows, keys_only, *header);
            let is_new = header.replace(columns) != Some(columns);
            let has_ends = columns == WITH_ENDS;
            let value_chars = value_chars_max(output.width(), rows, keys, has_ends);
            let now_ms = SystemClock.wall_ms();
            let line = |row: &v1::Row| {
                let value = (!keys_only).then(|| cell_within(&row.value, value_chars));
                let ends = has_ends.then(|| RowEnd::of(row).left(now_ms));
                [Some(keys.shown(&row.key)), value, Some(row.version.to_string()), ends].into_iter().flatten().collect()
            };
            output.table(if is_new { columns } else { &[] }, rows.iter().map(line).collect())
        }
    }
}

const WITHOUT_VALUES: &[&str] = &["KEY", "VERSION"];
const WITH_VALUES: &[&str] = &["KEY", "VALUE", "VERSION"];
const WITH_ENDS: &[&str] = &["KEY", "VALUE", "VERSION", "EXPIRES"];

/// The columns for a page of rows. Most keyspaces have no rows that end, so that column appears with the first such row,
/// and then stays.
fn columns(rows: &[v1::Row], keys_only: bool, before: Option<&[&str]>) -> &'static [&'static str] {
    match keys_only {
        true => WITHOUT_VALUES,
        false if before == Some(WITH_ENDS) || rows.iter().any(|row| RowEnd::of(row) != RowEnd::Never) => WITH_ENDS,
        false => WITH_VALUES,
    }
}

/// Characters of each value that fit on the terminal beside the other columns.
fn value_chars_max(width: Option<u16>, rows: &[v1::Row], keys: KeyText, has_ends: bool) -> usize {
    let Some(width) = width else { return CELL_CHARS_MAX };
    let key = rows.iter().map(|row| keys.shown(&row.key).chars().count()).max().unwrap_or_default();
    let others = key + VERSION_CHARS_MAX + 4 + if has_ends { ENDS_CHARS } else { 0 };
    usize::from(width).saturating_sub(others).clamp(VALUE_CHARS_MIN, CELL_CHARS_MAX)
}

/// Prints the number of rows in a range.
///
/// # Errors
/// When a partition does not answer.
pub async fn count(
    args: &Count,
    remote: &Remote,
    keys: KeyText,
    options: &Options,
    output: &mut Output,
) -> Result<(), Failure> {
    let mut request = v1::CountRequest {
        keyspace: options.keyspace.clone(),
        range: Some(args.range.whole_range(keys)?),
        prefix: Bytes::new(),
        options: Some(args.read.read_options(&options.consistency)?),
    };
    let read = request.options.get_or_insert_default();
    args.past.apply(read);
    args.moments.apply(read);

    let mut reply = remote.count(request).await?;
    args.past.label(&mut reply.reads);
    match output.format {
        Format::Json => {
            let reads: Vec<ReadView> = reply.reads.iter().map(ReadView::from).collect();
            output.json(&serde_json::json!({ "count": reply.count, "reads": reads }))
        }
        Format::Plain | Format::Table => output.line(&reply.count.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_base::key::{KeyKind, integer_key};

    fn args(from: &str, to: &str, inclusive: bool) -> RangeArgs {
        RangeArgs { from: Some(from.into()), to: Some(to.into()), inclusive, prefix: None }
    }

    #[test]
    fn bounds_say_whether_they_are_inclusive() {
        let keys = KeyText::new(KeyKind::Bytes);
        let range = args("a", "c", true).range(keys).unwrap();
        assert_eq!(range.lower, Some(v1::Bound { key: "a".into(), inclusive: true }));
        assert_eq!(range.upper, Some(v1::Bound { key: "c".into(), inclusive: true }));
        assert!(!args("a", "c", false).range(keys).unwrap().upper.unwrap().inclusive);
        assert_eq!(RangeArgs::default().range(keys).unwrap(), v1::KeyRange::default());
    }

    #[test]
    fn a_prefix_can_be_written_as_bounds() {
        let keys = KeyText::new(KeyKind::Bytes);
        let prefix = RangeArgs { prefix: Some("ab".into()), ..RangeArgs::default() };
        let range = prefix.whole_range(keys).unwrap();
        assert_eq!(range.lower, Some(v1::Bound { key: "ab".into(), inclusive: true }));
        assert_eq!(range.upper, Some(v1::Bound { key: "ac".into(), inclusive: false }));
        let integers = KeyText::new(KeyKind::Integer { max: 5 });
        assert!(matches!(prefix.whole_range(integers), Err(Failure::Usage(_))));
    }

    #[test]
    fn values_leave_room_for_keys_and_versions() {
        let keys = KeyText::new(KeyKind::Bytes);
        let row = |length| [v1::Row { key: vec![b'k'; length].into(), ..Default::default() }];
        assert_eq!(value_chars_max(None, &row(60), keys, false), CELL_CHARS_MAX);
        assert_eq!(value_chars_max(Some(80), &row(6), keys, false), 80 - 8 - 2 - 2 - 20);
        assert_eq!(value_chars_max(Some(80), &row(6), keys, true), 80 - 8 - 2 - 2 - 20 - 16);
        assert_eq!(value_chars_max(Some(80), &row(60), keys, false), VALUE_CHARS_MIN);
    }

    #[test]
    fn the_column_of_ends_appears_with_the_first_row_that_ends() {
        let row = |expires| [v1::Row { expires, ..Default::default() }];
        let first = columns(&row(0), false, None);
        let second = columns(&row(5), false, Some(first));
        assert_eq!((first, second), (WITH_VALUES, WITH_ENDS));
        assert_eq!(columns(&row(0), false, Some(second)), WITH_ENDS);
        assert_eq!(columns(&row(0), true, None), WITHOUT_VALUES);
    }

    #[test]
    fn options_with_an_empty_key_are_found() {
        let keys = KeyText::new(KeyKind::Bytes);
        let empty = |args: &RangeArgs, keys| args.empty_option(keys).unwrap();
        let prefix = |text: &str| RangeArgs { prefix: Some(text.into()), ..RangeArgs::default() };
        assert_eq!((empty(&prefix(""), keys), empty(&prefix("a"), keys)), (Some("--prefix"), None));
        assert_eq!(empty(&prefix("0x"), KeyText { hex: true, ..keys }), Some("--prefix"));
        assert_eq!((empty(&args("", "b", false), keys), empty(&args("a", "", false), keys)), (Some("--from"), None));
        assert_eq!(empty(&RangeArgs::default(), keys), None, "--all");
    }

    #[test]
    fn costs_add_up_by_partition_and_replica() {
        let read = |partition, node, attempts| {
            let scan = Some(v1::ScanCost { rows: 10, rows_scanned: 15, bytes: 500, attempts, took_us: 1_500 });
            let role = v1::Role::Leader as i32;
            v1::ReadInfo { partition, node, role, scan, ..Default::default() }
        };
        let mut costs = Costs::default();
        costs.add(&[read(3, 1, 1), read(3, 1, 3), read(4, 2, 1)]);
        let lines = costs.lines();
        assert_eq!(lines[0], "p3 served by n1 (leader): 2 parts, 20 of 30 rows, 1000 bytes, 2 retries, 3.0 ms");
        assert_eq!(lines[2], "2 partitions: 3 parts, 30 of 45 rows, 1500 bytes, 2 retries, 4.5 ms");
    }

    #[test]
    fn integer_ranges_are_half_open_up_to_the_maximum() {
        let keys = KeyText::new(KeyKind::Integer { max: 100 });
        let range = args("0", "100", false).range(keys).unwrap();
        assert_eq!(range.upper, Some(v1::Bound { key: integer_key(100), inclusive: false }));
        assert!(args("0", "100", true).range(keys).is_err());
        assert!(args("-1", "5", false).range(keys).is_err());
    }

    #[test]
    fn skipped_ranges_are_shown_with_their_bounds() {
        let keys = KeyText::new(KeyKind::Bytes);
        let range = args("a", "c", true).range(keys).unwrap();
        assert_eq!(shown_range(Some(&range), keys), "[\"a\", \"c\"]");
        assert_eq!(shown_range(None, keys), "(start, end)");
    }
}
