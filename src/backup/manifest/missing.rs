//! Rows that a backup should have and does not. A backup with any is *partial*.

use super::Binary;
use aws_lc_rs::digest::{SHA256, digest};
use meridian_base::key::{KeyKind, Layout, Span, Tokens, first_u64, integer_of_key, printable};
use meridian_placement::{Keyspace, Map, Partition, backups::Part};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::fmt;

/// The rows that could not be read when a backup was made.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Missing {
    /// The name of the keyspace.
    pub keyspace: String,
    /// The partition that did not answer. `None`: the cluster lacked the rows, or the user may no longer read the keyspace.
    pub partition: Option<u64>,
    positions: Positions,
    start: Binary,
    end: Option<Binary>,
    /// Whether the cluster itself lacked the rows. The backup has those of the range that were there.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_absent: bool,
}

/// What the bounds of a partition are.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Positions {
    Keys,
    Integers,
    Tokens,
}

impl Missing {
    pub(crate) fn of_partition(keyspace: &Keyspace, partition: &Partition) -> Self {
        let positions = match (keyspace.layout, keyspace.kind) {
            (Layout::Hashed, _) => Positions::Tokens,
            (Layout::Ordered, KeyKind::Integer { .. }) => Positions::Integers,
            (Layout::Ordered, KeyKind::Bytes) => Positions::Keys,
        };
        let (start, end) = (Binary(partition.span.start.clone()), partition.span.end.clone().map(Binary));
        Self {
            keyspace: keyspace.name.clone(),
            partition: Some(partition.id.0),
            positions,
            start,
            end,
            is_absent: false,
        }
    }

    /// A keyspace that the user may no longer read.
    pub(crate) fn of_keyspace(keyspace: String) -> Self {
        Self {
            keyspace,
            partition: None,
            positions: Positions::Keys,
            start: Binary::default(),
            end: None,
            is_absent: false,
        }
    }

    /// Rows that the cluster lacks, because their restore has not finished or a recovery has lost them.
    #[must_use]
    pub fn absent(map: &Map, keyspace: &str, part: &Part) -> Self {
        let positions = match map.keyspace_by_name(keyspace).map(|found| found.kind) {
            _ if part.is_of_hashes => Positions::Tokens,
            Some(KeyKind::Integer { .. }) if !part.is_all() => Positions::Integers,
            _ => Positions::Keys,
        };
        let Span { start, end } = part.span();
        Self {
            keyspace: keyspace.to_owned(),
            partition: None,
            positions,
            start: Binary(start),
            end: end.map(Binary),
            is_absent: true,
        }
    }

    /// All rows that are absent by the map of a node.
    #[must_use]
    pub fn all_absent_in(map: &Map) -> Vec<Self> {
        let marks = map.policies().incomplete().filter(|(_, mark)| !mark.is_usable);
        marks.flat_map(|(name, mark)| mark.parts.iter().map(move |part| Self::absent(map, name, part))).collect()
    }

    pub(crate) fn part(&self) -> Part {
        Part::new(if self.positions == Positions::Tokens { Layout::Hashed } else { Layout::Ordered }, self.span())
    }

    /// The positions of the rows: their keys, or in a hashed keyspace their tokens.
    #[must_use]
    pub fn span(&self) -> Span {
        Span { start: self.start.0.clone(), end: self.end.clone().map(|end| end.0) }
    }

    /// Whether any of these keys can be among the missing ones.
    #[must_use]
    pub fn overlaps(&self, keys: &Span) -> bool {
        self.positions == Positions::Tokens || self.span().overlaps(keys)
    }

    /// The keys in words: `the keys from "a" up to "m"`.
    #[must_use]
    pub fn keys(&self) -> String {
        let span = self.span();
        let text = |key: &[u8]| match integer_of_key(key).filter(|_| self.positions == Positions::Integers) {
            Some(number) => number.to_string(),
            None => printable(key),
        };
        match (&*span.start, &span.end, Tokens::of_span(&span)) {
            ([], None, _) => "all keys".to_owned(),
            (_, _, Some(Tokens { first, last })) if self.positions == Positions::Tokens => {
                format!("the keys with hashes from {first:016x} to {last:016x}")
            }
            ([], Some(end), _) => format!("the keys below {}", text(end)),
            (start, None, _) => format!("the keys from {} on", text(start)),
            (start, Some(end), _) => format!("the keys from {} up to {}", text(start), text(end)),
        }
    }
}

/// The id of the frames of changes of a keyspace, if they lack these partitions. So they are never applied to a backup
/// that has rows there. `None`: all partitions of this keyspace were followed.
pub(crate) fn partial_id(keyspace: u64, name: &str, missing: &[Missing]) -> Option<u64> {
    // Stored files of changes have ids that do not depend on `is_absent`.
    let own = missing.iter().filter(|missing| missing.keyspace == name);
    let own: Vec<Missing> = own.map(|missing| Missing { is_absent: false, ..missing.clone() }).collect();
    let checksum = digest(&SHA256, json!([keyspace, own]).to_string().as_bytes());
    (!own.is_empty()).then(|| first_u64(checksum.as_ref()) | 1 << 63)
}

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of the keyspace {}: ", self.keys(), self.keyspace)?;
        match self.partition {
            Some(id) => write!(f, "the partition p{id} did not answer"),
            None if self.is_absent => f.write_str("they were lost or not yet restored"),
            None => f.write_str("the user of the backup may no longer read it"),
        }
    }
}
