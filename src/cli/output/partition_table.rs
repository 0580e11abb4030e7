//! Shows partitions: as a table for people, and in JSON for programs.

use super::Output;
use crate::{failure::Failure, names::Names, options::Format, remote::kind_of, text::to_json};
use bytes::Bytes;
use meridian_base::key::{KeyKind, Layout, Span, integer_of_key, position as position_of, printable};
use meridian_proto::v1;
use serde_json::{Value, json};
use std::collections::HashMap;

/// Partitions of one keyspace, with their states.
#[derive(Clone, Copy, Debug)]
pub struct Listed<'a> {
    /// The keyspace.
    pub keyspace: &'a v1::Keyspace,
    /// The partitions, in the order in which they are printed.
    pub partitions: &'a [v1::Partition],
    /// Their states and loads, in any order.
    pub statuses: &'a [v1::PartitionStatus],
}

/// Prints partitions of one keyspace with their states. `names` are shown behind the ids of nodes.
///
/// # Errors
/// When stdout cannot be written.
pub fn print_partitions(
    keyspace: &v1::Keyspace,
    partitions: &[v1::Partition],
    (statuses, names): (&[v1::PartitionStatus], &Names),
    output: &mut Output,
) -> Result<(), Failure> {
    print_all(&[Listed { keyspace, partitions, statuses }], names, output)
}

/// Prints partitions of several keyspaces in one table, which then also names their keyspaces.
///
/// # Errors
/// When stdout cannot be written.
pub fn print_all(all: &[Listed<'_>], names: &Names, output: &mut Output) -> Result<(), Failure> {
    let mut lines = all.iter().flat_map(|listed| {
        let statuses: HashMap<u64, &v1::PartitionStatus> =
            listed.statuses.iter().map(|status| (status.partition, status)).collect();
        let status = move |id| statuses.get(&id).copied().cloned().unwrap_or_default();
        listed.partitions.iter().map(move |partition| (listed.keyspace, partition, status(partition.id)))
    });
    match output.format {
        Format::Json => lines.try_for_each(|(keyspace, partition, status)| {
            let mut object = partition_json(keyspace, partition);
            object["state"] = status.state.into();
            object["load"] = load_json(status.load);
            output.json(&object)
        }),
        Format::Plain => lines.try_for_each(|(_, partition, _)| output.line(&partition.id.to_string())),
        Format::Table => {
            let mut header = vec![
                "KEYSPACE",
                "PARTITION",
                "FROM",
                "TO (EXCLUSIVE)",
                "LEADER",
                "NODES",
                "EPOCH",
                "TERM",
                "STATE",
                "SIZE",
                "MEMORY",
                "ROWS",
                "READS/S",
                "WRITES/S",
                "ANSWERS",
            ];
            let mut rows: Vec<Vec<String>> =
                lines.map(|(keyspace, partition, status)| row(keyspace, partition, status, names)).collect();
            if all.len() == 1 {
                header.remove(0);
                rows.iter_mut().for_each(|row| drop(row.remove(0)));
            }
            let spare = ["TERM", "EPOCH", "ANSWERS", "MEMORY", "WRITES/S", "READS/S", "ROWS", "SIZE"];
            output.table_with_spare_columns(&header, rows, &spare)
        }
    }
}

/// The cells of a partition, beginning with its keyspace.
fn row(keyspace: &v1::Keyspace, partition: &v1::Partition, status: v1::PartitionStatus, names: &Names) -> Vec<String> {
    let epoch = partition.epoch.unwrap_or_default();
    let nodes: Vec<String> = partition.replicas.iter().map(|replica| names.label(replica.node)).collect();
    let [bytes, rows, reads, writes] = load_columns(status.load);
    let memory = status.load.map(|load| load.memory_bytes);
    vec![
        keyspace.name.clone(),
        format!("p{}", partition.id),
        position(keyspace, &partition.start, "start"),
        position(keyspace, &partition.end, "end"),
        if partition.leader == 0 { "none".to_owned() } else { names.label(partition.leader) },
        nodes.join(" "),
        format!("{}.{}", epoch.bounds, epoch.members),
        partition.term.to_string(),
        status.state,
        bytes,
        memory.map_or_else(|| "-".to_owned(), size),
        rows,
        reads,
        writes,
        status.load.map_or_else(|| "-".to_owned(), |load| size(load.answer_bytes)),
    ]
}

fn partition_json(keyspace: &v1::Keyspace, partition: &v1::Partition) -> Value {
    let epoch = partition.epoch.unwrap_or_default();
    let replicas: Vec<Value> =
        partition.replicas.iter().map(|replica| json!({ "replica": replica.replica, "node": replica.node })).collect();
    json!({
        "partition": partition.id,
        "keyspace": keyspace.name,
        "from": position_json(keyspace, &partition.start),
        "to": position_json(keyspace, &partition.end),
        "leader": (partition.leader != 0).then_some(partition.leader),
        "term": partition.term,
        "epoch": { "bounds": epoch.bounds, "members": epoch.members },
        "replicas": replicas,
    })
}

/// Whether a partition holds a key.
#[must_use]
pub fn holds(keyspace: &v1::Keyspace, partition: &v1::Partition, key: &Bytes) -> bool {
    let layout = if keyspace.layout() == v1::Layout::Hashed { Layout::Hashed } else { Layout::Ordered };
    let end = (!partition.end.is_empty()).then(|| partition.end.clone());
    Span { start: partition.start.clone(), end }.contains(&position_of(layout, key))
}

/// A boundary of a partition as text: a key, an integer, or in a hashed keyspace a hash such as `#8000000000000000`. An
/// empty boundary is the start or the end of the keyspace, and `open` names it.
fn position(keyspace: &v1::Keyspace, position: &[u8], open: &str) -> String {
    match position_kind(keyspace, position) {
        Position::Open => open.to_owned(),
        Position::Token(token) => format!("#{token:016x}"),
        Position::Integer(n) => n.to_string(),
        Position::Key => printable(position),
    }
}

/// The same as [`position`] in JSON. The start and the end of the keyspace are null.
fn position_json(keyspace: &v1::Keyspace, position: &[u8]) -> Value {
    match position_kind(keyspace, position) {
        Position::Open => Value::Null,
        Position::Token(token) => json!({ "token": format!("{token:016x}") }),
        Position::Integer(n) => n.into(),
        Position::Key => to_json(position).into(),
    }
}

enum Position {
    Open,
    Token(u64),
    Integer(u64),
    Key,
}

fn position_kind(keyspace: &v1::Keyspace, position: &[u8]) -> Position {
    let number = integer_of_key(position);
    match (position.is_empty(), number) {
        (true, _) => Position::Open,
        (false, Some(token)) if keyspace.layout() == v1::Layout::Hashed => Position::Token(token),
        (false, Some(n)) if matches!(kind_of(keyspace), KeyKind::Integer { .. }) => Position::Integer(n),
        (false, _) => Position::Key,
    }
}

/// Size and request rates of a partition in JSON; null if they are not known.
#[must_use]
pub fn load_json(load: Option<v1::PartitionLoad>) -> Value {
    load.map_or(Value::Null, |load| {
        json!({
            "bytes": load.bytes, "rows": load.rows, "reads_per_s": load.reads_per_s,
            "writes_per_s": load.writes_per_s, "traffic_per_s": load.traffic_per_s, "memory_bytes": load.memory_bytes,
            "answer_bytes": load.answer_bytes,
        })
    })
}

/// Size, rows, reads per second and writes per second as cells of a table; dashes if they are not known.
#[must_use]
pub fn load_columns(load: Option<v1::PartitionLoad>) -> [String; 4] {
    load.map_or_else(
        || std::array::from_fn(|_| "-".to_owned()),
        |load| {
            let counts = [load.rows, load.reads_per_s.into(), load.writes_per_s.into()];
            let [rows, reads, writes] = counts.map(|count: u64| count.to_string());
            [size(load.bytes), rows, reads, writes]
        },
    )
}

/// Bytes with a unit and one decimal place.
pub(crate) fn size(bytes: u64) -> String {
    const UNITS: [&str; 4] = ["KiB", "MiB", "GiB", "TiB"];
    if bytes < 1 << 10 {
        return format!("{bytes} B");
    }
    let power = (bytes.ilog2() / 10).min(UNITS.len() as u32);
    format!("{:.1} {}", bytes as f64 / (1_u64 << (10 * power)) as f64, UNITS[power as usize - 1])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_lies_in_exactly_one_partition() {
        let partition = |start: &'static [u8], end: &'static [u8]| v1::Partition {
            start: Bytes::from_static(start),
            end: Bytes::from_static(end),
            ..Default::default()
        };
        let mut keyspace = v1::Keyspace::default();
        let ordered = [partition(b"", b"m"), partition(b"m", b"")];
        let hashed = [partition(b"", &[0x80, 0, 0, 0, 0, 0, 0, 0]), partition(&[0x80, 0, 0, 0, 0, 0, 0, 0], b"")];
        for key in ["", "a", "m", "zz"].map(Bytes::from) {
            keyspace.set_layout(v1::Layout::Ordered);
            let held: Vec<bool> = ordered.iter().map(|partition| holds(&keyspace, partition, &key)).collect();
            assert_eq!(held, [key < "m", key >= "m"]);
            keyspace.set_layout(v1::Layout::Hashed);
            assert_eq!(hashed.iter().filter(|partition| holds(&keyspace, partition, &key)).count(), 1);
        }
    }

    #[test]
    fn positions_are_shown_by_kind_and_layout() {
        let mut keyspace = v1::Keyspace::default();
        assert_eq!(position(&keyspace, b"", "start"), "start");
        assert_eq!(position(&keyspace, b"12345678", "end"), "\"12345678\"");
        keyspace.set_keys(v1::KeyKind::Integer);
        assert_eq!(position(&keyspace, &9_u64.to_be_bytes(), "end"), "9");
        keyspace.set_layout(v1::Layout::Hashed);
        assert_eq!(position(&keyspace, &(1_u64 << 63).to_be_bytes(), "end"), "#8000000000000000");
    }

    #[test]
    fn sizes_have_units() {
        assert_eq!([0, 1_023, 1_024, 64 << 20, 3 << 29].map(size), ["0 B", "1023 B", "1.0 KiB", "64.0 MiB", "1.5 GiB"]);
        assert_eq!(load_columns(None), ["-", "-", "-", "-"]);
    }
}
