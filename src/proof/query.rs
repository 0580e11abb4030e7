//! What a scan with an offset or a delimiter, or a count, may answer while rows change. Pure.
//!
//! A row that exists throughout a read counts exactly once. A row that comes or goes meanwhile may count. If there is no
//! such row, only one answer passes.

use meridian_proto::{op::Op, v1};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The keys of some rows.
pub type Keys = BTreeSet<String>;

/// The keys during a read.
#[derive(Debug, Default)]
pub struct KnownKeys {
    /// These existed all the time.
    pub certain: Keys,
    /// No others existed at any time. Includes the certain ones.
    pub possible: Keys,
}

/// What a query returns of its range.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum QueryKind {
    /// The number of rows.
    #[default]
    Count,
    /// The rows after this many.
    Offset(usize),
    /// One row of each group. The name of a group ends with this delimiter.
    Groups(String),
}

/// A count, or a scan of which only the keys are judged.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Query {
    /// What it returns.
    pub kind: QueryKind,
    /// The beginning of all keys.
    pub prefix: String,
    /// The lower bound, inclusive.
    pub from: Option<String>,
    /// The upper bound, exclusive.
    pub to: Option<String>,
    /// Whether the keys descend.
    pub reverse: bool,
    /// Whether groups come as their names, and not as their first rows.
    pub keys_only: bool,
    /// Most rows of a scan.
    pub limit: Option<usize>,
}

/// The answer to a query.
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum QueryAnswer {
    /// The number of rows.
    Count(usize),
    /// The keys of all pages.
    Keys(Vec<String>),
}

impl Query {
    /// The request for the count, or for the first page.
    #[must_use]
    pub fn request(&self, keyspace: &str, options: v1::ReadOptions) -> Op {
        let lower = self.from.clone().map(|key| v1::Bound { key: key.into(), inclusive: true });
        let upper = self.to.clone().map(|key| v1::Bound { key: key.into(), inclusive: false });
        let mut scan = v1::ScanRequest {
            keyspace: keyspace.into(),
            range: Some(v1::KeyRange { lower, upper }),
            prefix: self.prefix.clone().into(),
            limit: self.limit.map(|limit| limit as u64),
            keys_only: self.keys_only,
            options: Some(options),
            ..Default::default()
        };
        scan.set_order(if self.reverse { v1::Order::Descending } else { v1::Order::Ascending });

        match &self.kind {
            QueryKind::Offset(offset) => Op::Scan(v1::ScanRequest { offset: *offset as u64, ..scan }),
            QueryKind::Groups(delimiter) => Op::Scan(v1::ScanRequest { delimiter: delimiter.clone().into(), ..scan }),
            QueryKind::Count => {
                let v1::ScanRequest { keyspace, range, prefix, options, .. } = scan;
                Op::Count(v1::CountRequest { keyspace, range, prefix, options })
            }
        }
    }

    /// The keys in the range, in the order of the scan.
    #[must_use]
    pub fn select<'a>(&self, keys: &'a Keys) -> Vec<&'a str> {
        let mut keys: Vec<&str> = keys.iter().map(String::as_str).filter(|key| key.starts_with(&self.prefix)).collect();
        keys.retain(|key| self.from.as_deref().is_none_or(|from| *key >= from));
        keys.retain(|key| self.to.as_deref().is_none_or(|to| *key < to));
        if self.reverse {
            keys.reverse();
        }
        keys
    }

    fn group_of<'a>(&self, key: &'a str) -> &'a str {
        let QueryKind::Groups(delimiter) = &self.kind else { return key };
        let at = key[self.prefix.len()..].find(delimiter);
        at.map_or(key, |at| &key[..self.prefix.len() + at + delimiter.len()])
    }

    /// Whether a correct store can give this answer.
    #[must_use]
    pub fn allows(&self, reply: &QueryAnswer, rows: &KnownKeys) -> bool {
        let possible = self.select(&rows.possible);
        let certain_before = |end: usize| possible[..end].iter().filter(|key| rows.certain.contains(**key)).count();
        match (reply, &self.kind) {
            (QueryAnswer::Count(count), _) => (certain_before(possible.len())..=possible.len()).contains(count),
            (QueryAnswer::Keys(found), &QueryKind::Offset(offset)) => {
                let starts = offset.min(possible.len())..=possible.len();
                let mut starts = starts.take_while(|start| certain_before(*start) <= offset);
                starts.any(|start| self.lists(found, &possible[start..], &rows.certain))
            }
            (QueryAnswer::Keys(found), _) => self.lists(found, &possible, &rows.certain),
        }
    }

    /// Whether a scan that walks over `possible`, and misses none of `certain`, can return `found`.
    fn lists(&self, found: &[String], possible: &[&str], certain: &Keys) -> bool {
        let mut matched = 0;
        let mut last_group = None;
        for key in possible {
            let group = self.group_of(key);
            if Some(matched) == self.limit || last_group == Some(group) {
                continue;
            }
            let shown = if self.keys_only { group } else { key };
            if found.get(matched).is_some_and(|next| next == shown) {
                matched += 1;
                last_group = Some(group);
            } else if certain.contains(*key) {
                return false;
            }
        }
        matched == found.len()
    }
}
