//! Rows, nodes and answers of the API as commands print them with `-o json`.
//!
//! Invariant: programs read these objects. Fields can be added, but keep their names, their meaning and their order.

use crate::{
    row_end::RowEnd,
    text::{JsonKey, KeyText, to_json},
};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use bytes::Bytes;
use meridian_proto::v1;
use serde::Serialize;
use serde_json::{Value, json};

/// Which replica answered a read and how fresh the answer is, in JSON.
#[derive(Serialize, Debug)]
pub struct ReadView {
    /// Node of the replica.
    pub node: u64,
    /// `leader`, `follower`, `learner` or `unknown`.
    pub role: &'static str,
    /// Consistency level of the answer. It can be weaker than the request asked for, see `degraded`.
    pub level: &'static str,
    /// Upper limit of the staleness; 0 if the answer has every acknowledged write, null if the staleness is not known.
    pub staleness_ms: Option<f64>,
    /// Partition that was read.
    pub partition: u64,
    /// Last log entry that the replica had applied when it read the rows.
    pub applied_index: u64,
    /// Whether the level is weaker than the request asked for.
    pub degraded: bool,
    /// Whether the whole answer of a scan or a count shows one moment. Left out if it does not.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub one_moment: bool,
    /// Token to pass to `--consistency session=…`.
    pub session_token: String,
}

impl From<&v1::ReadInfo> for ReadView {
    fn from(info: &v1::ReadInfo) -> Self {
        use v1::staleness::Known;
        let staleness_ms = match info.staleness.as_ref().and_then(|staleness| staleness.known.as_ref()) {
            Some(Known::None(_)) => Some(0.0),
            Some(Known::AtMostUs(us)) => Some(*us as f64 / 1_000.0),
            Some(Known::Unknown(_)) | None => None,
        };
        Self {
            node: info.node,
            role: role_name(info.role()),
            level: if info.at == 0 { level_name(info.consistency()) } else { "past" },
            staleness_ms,
            partition: info.partition,
            applied_index: info.applied_index,
            degraded: info.degraded,
            one_moment: info.one_moment,
            session_token: BASE64.encode(&info.session_token),
        }
    }
}

impl ReadView {
    /// The same in one line, for people.
    #[must_use]
    pub fn sentence(&self) -> String {
        let stale = match self.staleness_ms {
            None => "staleness not known".to_owned(),
            Some(0.0) => "nothing missing".to_owned(),
            Some(ms) => format!("at most {ms} ms stale"),
        };
        format!(
            "{} by n{} ({} of p{}, index {}), {stale}{}",
            self.level,
            self.node,
            self.role,
            self.partition,
            self.applied_index,
            if self.degraded { ", degraded" } else { "" }
        )
    }
}

/// Name of a replica's role.
#[must_use]
pub const fn role_name(role: v1::Role) -> &'static str {
    match role {
        v1::Role::Unspecified => "unknown",
        v1::Role::Leader => "leader",
        v1::Role::Follower => "follower",
        v1::Role::Learner => "learner",
    }
}

/// A node's standing as one word: whether it belongs to the cluster, or how it leaves.
#[must_use]
pub fn standing(standing: v1::NodeStanding) -> &'static str {
    match standing {
        v1::NodeStanding::Unspecified => "unknown",
        v1::NodeStanding::Active => "active",
        v1::NodeStanding::Draining => "draining",
        v1::NodeStanding::Leaving => "leaving",
        v1::NodeStanding::Removed => "removed",
        v1::NodeStanding::Gone => "gone",
    }
}

/// A node in JSON.
#[must_use]
pub fn node_json(node: &v1::Node) -> Value {
    json!({
        "id": node.id, "name": node.name, "uuid": node.uuid, "address": node.address, "zone": node.zone,
        "weight": node.weight, "alive": node.alive, "last_contact_ms": node.last_contact_ms,
        "standing": standing(node.standing()), "progress": node.progress.as_ref().map(progress_json),
    })
}

fn progress_json(progress: &v1::NodeProgress) -> Value {
    json!({
        "stage": progress.stage, "done_bytes": progress.done_bytes, "due_bytes": progress.due_bytes,
        "left_ms": progress.left_ms, "still_ms": progress.still_ms,
    })
}

/// Name of a consistency level, without its argument.
#[must_use]
pub const fn level_name(level: v1::Consistency) -> &'static str {
    match level {
        v1::Consistency::Unspecified => "unknown",
        v1::Consistency::Linearizable => "linearizable",
        v1::Consistency::Lease => "lease",
        v1::Consistency::Bounded => "bounded",
        v1::Consistency::Session => "session",
        v1::Consistency::Eventual => "eventual",
    }
}

/// A row in JSON.
#[derive(Serialize, Debug)]
pub struct RowView {
    /// Key of the row.
    pub key: JsonKey,
    /// The key as text, if it is a number that many readers of JSON round.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_exact: Option<String>,
    /// Value of the row. It is left out with `--keys-only`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// Version as a decimal number.
    pub version: String,
    /// When the row ends by itself, as a time in UTC. Left out if it stays, and if it has a lease.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires: Option<String>,
    /// The lease with which the row ends, as a decimal number. Left out if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease: Option<String>,
}

impl RowView {
    /// A row with its value.
    #[must_use]
    pub fn new(keys: KeyText, row: &v1::Row) -> Self {
        Self { value: Some(to_json(&row.value)), ..Self::key_only(keys, row) }
    }

    /// A row without its value.
    #[must_use]
    pub fn key_only(keys: KeyText, row: &v1::Row) -> Self {
        let (key, key_exact, end) = (keys.json(&row.key), keys.json_exact(&row.key), RowEnd::of(row));
        let (expires, lease) = (end.expires(), end.lease());
        Self { key, key_exact, value: None, version: row.version.to_string(), expires, lease }
    }
}

/// The answer to `kv get` in JSON.
#[derive(Serialize, Debug)]
pub struct GetView {
    /// Whether the row exists.
    pub found: bool,
    /// The requested key.
    pub key: JsonKey,
    /// The key as text, if it is a number that many readers of JSON round.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_exact: Option<String>,
    /// Value of the row, or null if there is no row.
    pub value: Option<String>,
    /// Version of the row as a decimal number, or null if there is no row.
    pub version: Option<String>,
    /// When the row ends by itself, in milliseconds since 1970. Left out if it stays.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_unix_ms: Option<u64>,
    /// The lease that the row is tied to, as a decimal number. Left out if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease: Option<String>,
    /// When the row ends by itself, as a time in UTC. Left out if it stays, and if it has a lease.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires: Option<String>,
    /// Which replica answered.
    pub read: Option<ReadView>,
}

impl GetView {
    /// Converts an answer of the API.
    #[must_use]
    pub fn new(keys: KeyText, key: &Bytes, reply: &v1::GetReply) -> Self {
        let row = reply.row.as_ref().filter(|_| reply.found);
        Self {
            found: reply.found,
            key: keys.json(key),
            key_exact: keys.json_exact(key),
            value: row.map(|row| to_json(&row.value)),
            version: row.map(|row| row.version.to_string()),
            expires_unix_ms: row.map(|row| row.expires).filter(|expires| *expires > 0),
            lease: row.map(|row| row.lease).filter(|lease| *lease > 0).map(|lease| lease.to_string()),
            expires: row.and_then(|row| RowEnd::of(row).expires()),
            read: reply.read.as_ref().map(ReadView::from),
        }
    }
}

/// The answer to a write of one row in JSON.
#[derive(Serialize, Debug)]
pub struct WriteView {
    /// Whether the row was written. False if the condition did not hold.
    pub applied: bool,
    /// The requested key.
    pub key: JsonKey,
    /// The key as text, if it is a number that many readers of JSON round.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_exact: Option<String>,
    /// Version after the write, or the current version if the condition did not hold, as a decimal number.
    pub version: String,
    /// Whether the row existed before.
    pub existed: bool,
    /// Result of an increment.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub number: Option<i64>,
    /// The row before the write, with `--return-previous`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous: Option<RowView>,
    /// Partition of the key.
    pub partition: Option<u64>,
    /// Log entry of the write.
    pub log_index: Option<u64>,
    /// Node of the partition's leader.
    pub node: Option<u64>,
    /// Whether an earlier attempt had written the row already, so that this answer is a repetition.
    pub replayed: bool,
    /// Token to pass to `--consistency session=…`.
    pub session_token: Option<String>,
}

impl WriteView {
    /// Converts an answer of the API.
    #[must_use]
    pub fn new(keys: KeyText, key: &Bytes, reply: &v1::WriteReply) -> Self {
        let info = reply.info.as_ref();
        Self {
            applied: reply.applied,
            key: keys.json(key),
            key_exact: keys.json_exact(key),
            version: reply.version.to_string(),
            existed: reply.existed,
            number: reply.number,
            previous: reply.previous.as_ref().map(|row| RowView::new(keys, row)),
            partition: info.map(|info| info.partition),
            log_index: info.map(|info| info.log_index),
            node: info.map(|info| info.node),
            replayed: info.is_some_and(|info| info.replayed),
            session_token: info.map(|info| BASE64.encode(&info.session_token)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_base::key::{KeyKind, integer_key};

    fn reply() -> v1::GetReply {
        let staleness = v1::Staleness { known: Some(v1::staleness::Known::AtMostUs(1_500)) };
        v1::GetReply {
            found: true,
            row: Some(v1::Row {
                key: integer_key(7),
                value: vec![0xFF].into(),
                version: u64::MAX,
                ..Default::default()
            }),
            read: Some(v1::ReadInfo {
                partition: 4,
                applied_index: 9,
                node: 2,
                role: v1::Role::Follower as i32,
                consistency: v1::Consistency::Bounded as i32,
                staleness: Some(staleness),
                session_token: vec![1].into(),
                ..Default::default()
            }),
        }
    }

    #[test]
    fn a_get_in_json_has_the_row_and_the_replica_that_answered() {
        let keys = KeyText::new(KeyKind::Integer { max: 10 });
        let text = serde_json::to_string(&GetView::new(keys, &integer_key(7), &reply())).unwrap();
        assert_eq!(
            text,
            concat!(
                r#"{"found":true,"key":7,"value":"b64:/w==","version":"18446744073709551615","#,
                r#""read":{"node":2,"role":"follower","level":"bounded","staleness_ms":1.5,"partition":4,"#,
                r#""applied_index":9,"degraded":false,"session_token":"AQ=="}}"#
            )
        );
    }

    #[test]
    fn an_absent_row_is_null_in_json() {
        let keys = KeyText::new(KeyKind::Bytes);
        let view = GetView::new(keys, &Bytes::from_static(b"k"), &v1::GetReply::default());
        let text = serde_json::to_string(&view).unwrap();
        assert_eq!(text, r#"{"found":false,"key":"k","value":null,"version":null,"read":null}"#);
    }

    #[test]
    fn rows_in_json_say_when_they_end() {
        let keys = KeyText::new(KeyKind::Bytes);
        let row = v1::Row { key: "k".into(), value: "v".into(), version: 5, expires: 7, lease: 0 };
        let text = |row: &v1::Row| serde_json::to_string(&RowView::new(keys, row)).unwrap();
        assert_eq!(text(&row), r#"{"key":"k","value":"v","version":"5","expires":"1970-01-01T00:00:00.007Z"}"#);
        let leased = v1::Row { lease: 9, ..row.clone() };
        assert_eq!(text(&leased), r#"{"key":"k","value":"v","version":"5","lease":"9"}"#);
        let reply = v1::GetReply { found: true, row: Some(row), read: None };
        assert_eq!(
            serde_json::to_string(&GetView::new(keys, &Bytes::from_static(b"k"), &reply)).unwrap(),
            concat!(
                r#"{"found":true,"key":"k","value":"v","version":"5","#,
                r#""expires_unix_ms":7,"expires":"1970-01-01T00:00:00.007Z","read":null}"#
            )
        );
    }

    #[test]
    fn a_read_is_described_in_one_sentence() {
        let view = ReadView::from(&reply().read.unwrap());
        assert_eq!(view.sentence(), "bounded by n2 (follower of p4, index 9), at most 1.5 ms stale");
    }
}
