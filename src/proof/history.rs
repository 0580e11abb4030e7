//! The file format `kvhist/1` for histories: one JSON object per line, one line per event.
//!
//! Each operation of a client has two events: `invoke` when it begins, and `ok`, `fail` or `info` when it ends. The
//! format extends the operation maps of Jepsen. A write and a read of another client, shortened:
//!
//! ```text
//! {"index":0,"time":1000,"process":0,"type":"invoke","f":"write","key":"a","value":"0:1"}
//! {"index":1,"time":4000,"process":0,"type":"ok",    "f":"write","key":"a","value":"0:1"}
//! {"index":2,"time":5000,"process":1,"type":"invoke","f":"read", "key":"a","value":null}
//! {"index":3,"time":6000,"process":1,"type":"ok",    "f":"read", "key":"a","value":"0:1"}
//! ```
//!
//! A folder contains `history.jsonl` ([`Event`]s of one workload) and `run.json` ([`RunInfo`]).
//!
//! Invariants of a history:
//! * `index` counts from 0 without gaps. `time` never decreases. Operations that touch in time, because one begins when
//!   the other ends, count as concurrent;
//! * a process has at most one open operation. After an `info` its number is never used again, since the operation may
//!   still take effect; the client continues under a new number;
//! * `fail` means that the operation has certainly had no effect and will have none. If it may have an effect, it is
//!   `info`;
//! * the values written to a key are unique. So the value that a read returns identifies the write that it comes from.

use serde::{Deserialize, Serialize};
use serde_json::Value as Json;
use std::{
    collections::BTreeMap,
    io::{self, BufRead, Write},
};

/// Name and version of the format.
pub const SCHEMA: &str = "kvhist/1";
/// Longest line that [`write()`] accepts, in bytes.
pub const LINE_BYTES_MAX: usize = 1 << 20;

/// The source of an event.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Process {
    /// A client, by its process number.
    Client(u64),
    /// The nemesis, which installs faults and heals them.
    Nemesis,
}

/// The type of an event.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// The operation begins.
    Invoke,
    /// The operation took effect.
    Ok,
    /// The operation had no effect and will have none.
    Fail,
    /// The outcome is unknown: the operation may have had an effect, or may still have one. All events of the nemesis
    /// have this type, too.
    Info,
}

/// A part of a run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// Initial values are written.
    Load,
    /// Faults are installed and healed.
    #[default]
    Main,
    /// All faults are healed, and the cluster must recover.
    Heal,
    /// Clients read every key: after the cluster has recovered, and after a restart of all nodes.
    Final,
}

/// The consistency level of a read.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// Sees every write that was acknowledged before the read began.
    #[default]
    Linearizable,
    /// The same, but the leader relies on its lease and asks no quorum.
    Lease,
    /// May miss only writes that were acknowledged less than a given time before the read began.
    Bounded,
    /// Sees at least what earlier operations of its session have seen and written.
    Session,
    /// Sees some past state.
    Eventual,
}

impl Mode {
    /// Whether a read at this level sees every write that was acknowledged before it began.
    #[must_use]
    pub fn is_strong(self) -> bool {
        matches!(self, Self::Linearizable | Self::Lease)
    }

    /// The name in histories and on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Linearizable => "linearizable",
            Self::Lease => "lease",
            Self::Bounded => "bounded",
            Self::Session => "session",
            Self::Eventual => "eventual",
        }
    }
}

/// The consistency level that a read asked for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ReadMode {
    /// Level.
    pub mode: Mode,
    /// The maximum staleness, for [`Mode::Bounded`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bound_ms: Option<u64>,
}

/// Which replica served an operation, according to the reply. Unknown fields are left out.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Served {
    /// Node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Partition.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub part: Option<u64>,
    /// The version of the partition's bounds. It increases with each split and merge.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub epoch: Option<u64>,
    /// Raft term.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub term: Option<u64>,
    /// For a write: its log index. For a read: the last log index that the replica had applied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log: Option<u64>,
    /// `leader`, `follower` or `learner`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub role: Option<String>,
    /// The maximum staleness in milliseconds, rounded up, as the reply states it. None if the replica does not know.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lag_ms: Option<u64>,
    /// The version of the row that was written or found.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// Whether the reply says that the read was served at a weaker level than it asked for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub degraded: Option<bool>,
}

/// The field `moment` in the result of a scan, a query, a count or a read of many keys. It matters only at strong levels.
/// Histories of releases before 0.8 lack it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Moment {
    /// The answer is that of a transaction without writes.
    One,
    /// The answer promises nothing across its partitions or pages.
    Several,
}

/// The states of the replicas that have answered a scan or a query: the field `states` of its result. A replica has exactly
/// the writes up to the version that its session token names.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct States {
    /// Each replica had all writes of its partition up to this version.
    pub oldest: u64,
    /// No replica had a write with a higher version.
    pub newest: u64,
    /// A partition whose replica had not got the rows with which it begins.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub without_state: Option<u64>,
}

/// Why an operation failed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Failure {
    /// A [`meridian_base::error::ErrorKind`], or `cas-mismatch` if the condition of a write did not hold.
    pub code: String,
    /// Whether the operation certainly had no effect.
    pub definite: bool,
    /// The message.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub msg: String,
}

/// One line of a history.
///
/// The content of `value` depends on the operation:
///
/// | operation | `value` at `invoke` | `value` at `ok` |
/// |---|---|---|
/// | `write` | the new value | the same |
/// | `read` | null | the value found; null if the row is absent |
/// | `cas` | `[old, new]`. `old` null: the row must be absent. `new` null: deletes the row | the same |
/// | `delete` | null | null |
/// | `incr` | the number to add | the number after it was added |
/// | `scan` | `{"from","to","limit","page","reverse"}` | `{"kvs":[[key,value],…],"more":bool,"pages":[{"n","srv"},…]}` |
/// | `lease` | `{"ttl_ms"}`: grants or renews the lease of the key's row | `{"id","ttl_ms"}`. `ttl_ms` 0: it has ended |
/// | `watch` | null | `{"events":[[key,value,version,version before],…],"token"}` |
/// | `batch` | `[["r",key,value],…,["w",key,value],…]`: writes every `w` if every `r` has this value | the same |
///
/// Events of the nemesis have `{"state":"installed"|"skipped"|"healed",…}`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Event {
    /// Position in the file.
    pub index: u64,
    /// Nanoseconds since the run began, by one monotonic clock.
    pub time: u64,
    /// The client, or the nemesis.
    pub process: Process,
    /// Whether the operation begins, or how it ended.
    #[serde(rename = "type")]
    pub kind: Kind,
    /// The operation: `read`, `write`, `cas`, `delete`, `incr`, `scan`, `lease`, `watch` or `batch`; or the name of a
    /// fault.
    pub f: String,
    /// The key as text, or `b64:` and its bytes in Base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The argument or the result; see above.
    #[serde(default)]
    pub value: Json,
    /// The consistency level of a read or scan. None means linearizable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read: Option<ReadMode>,
    /// The session. Operations of a session see what earlier operations of this session have seen and written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session: Option<String>,
    /// Identity of a write: `client/sequence`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub req: Option<String>,
    /// How often the request was sent, if more than once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attempts: Option<u32>,
    /// The node that got the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The replica that served the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub srv: Option<Served>,
    /// Why the operation failed, or why its outcome is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<Failure>,
    /// The value that a `cas` found which did not match: null if the row was absent, none if the value is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    pub observed: Option<Json>,
    /// The phase of the run.
    #[serde(default)]
    pub phase: Phase,
}

impl Event {
    /// An event in the main phase, without optional fields.
    #[must_use]
    pub fn new(process: Process, kind: Kind, f: impl Into<String>) -> Self {
        Self {
            index: 0,
            time: 0,
            process,
            kind,
            f: f.into(),
            key: None,
            value: Json::Null,
            read: None,
            session: None,
            req: None,
            attempts: None,
            node: None,
            srv: None,
            error: None,
            observed: None,
            phase: Phase::Main,
        }
    }

    /// The consistency level of a read or scan.
    #[must_use]
    pub fn mode(&self) -> ReadMode {
        self.read.unwrap_or_default()
    }
}

/// Describes a run: the content of `run.json`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RunInfo {
    /// [`SCHEMA`].
    pub schema: String,
    /// `sim` or `drill`.
    pub tool: String,
    /// Version and commit of the binary.
    pub version: String,
    /// The seed of all random choices.
    pub seed: u64,
    /// A hash of the settings or of the plan. Runs that do the same have the same hash.
    pub plan_hash: String,
    /// When the run began, in milliseconds since 1970.
    pub started_wall_ms: u64,
    /// Length of the run, in nanoseconds.
    pub duration_ns: u64,
    /// The clock that [`Event::time`] comes from.
    pub clock: String,
    /// Names of the nodes.
    pub nodes: Vec<String>,
    /// Name of the workload.
    pub workload: String,
    /// Restrictions of what an operation guarantees, for readers: `{"scan": "one moment for each page at strong levels"}`.
    pub promises: BTreeMap<String, String>,
    /// Whether the keyspace was empty at the start.
    pub empty_at_start: bool,
    /// All other settings of the run.
    pub config: Json,
}

/// Why a history cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum Unreadable {
    /// Reading failed.
    #[error("reading: {0}")]
    Io(#[from] io::Error),
    /// A line is not an event.
    #[error("line {line}: {error}")]
    Line {
        /// Number of the line, from 1.
        line: usize,
        /// What is wrong with it.
        error: String,
    },
}

/// Reads a history. An incomplete last line is ignored: the process that wrote the file may have crashed.
///
/// # Errors
/// When a line is not an event, or violates an invariant of the format. The error contains the number of the line.
pub fn read(from: impl BufRead) -> Result<Vec<Event>, Unreadable> {
    let mut events: Vec<Event> = Vec::new();
    let mut invalid: Option<Unreadable> = None;
    for (at, line) in from.split(b'\n').enumerate() {
        let line = line?;
        if line.is_empty() {
            continue;
        }
        // The invalid line was not the last one.
        if let Some(invalid) = invalid {
            return Err(invalid);
        }
        let refuse = |error: String| Unreadable::Line { line: at + 1, error };
        invalid = match serde_json::from_slice::<Event>(&line) {
            Ok(event) => {
                check_next(&events, &event).map_err(refuse)?;
                events.push(event);
                None
            }
            Err(error) => Some(refuse(error.to_string())),
        };
    }
    match invalid {
        // The last line is complete, but not an event.
        Some(Unreadable::Line { line, error }) if !error.contains("EOF") => Err(Unreadable::Line { line, error }),
        _ => Ok(events),
    }
}

/// Checks that `event` may follow the events `before`.
fn check_next(before: &[Event], event: &Event) -> Result<(), String> {
    if event.index != before.len() as u64 {
        return Err(format!("index {} where {} is due", event.index, before.len()));
    }
    if before.last().is_some_and(|last| last.time > event.time) {
        return Err(format!("time {} goes back", event.time));
    }
    if event.process == Process::Nemesis && event.kind != Kind::Info {
        return Err("the nemesis only ever says \"info\"".to_owned());
    }
    Ok(())
}

/// Writes an event as one line.
///
/// # Errors
/// When writing fails, or the line would be longer than [`LINE_BYTES_MAX`].
pub fn write(to: &mut impl Write, event: &Event) -> io::Result<()> {
    let mut line = serde_json::to_vec(event)?;
    line.push(b'\n');
    if line.len() > LINE_BYTES_MAX {
        return Err(io::Error::other(format!("event {} takes {} bytes", event.index, line.len())));
    }
    to.write_all(&line)
}

/// Reads a field that is present. Without this, serde would read null as none.
fn present<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<Json>, D::Error> {
    Json::deserialize(deserializer).map(Some)
}

impl Serialize for Process {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Client(number) => serializer.serialize_u64(*number),
            Self::Nemesis => serializer.serialize_str("nemesis"),
        }
    }
}

impl<'de> Deserialize<'de> for Process {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match Json::deserialize(deserializer)? {
            Json::Number(number) => number.as_u64().map(Self::Client),
            Json::String(name) if name == "nemesis" => Some(Self::Nemesis),
            _ => None,
        }
        .ok_or_else(|| serde::de::Error::custom("a process is a number or \"nemesis\""))
    }
}
