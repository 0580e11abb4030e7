//! What a scan with an offset or a delimiter, or a count, may answer while rows change. Pure.
//!
//! A row that exists throughout a read counts exactly once. A row that comes or goes meanwhile may count. If there is no
//! such row, only one answer passes.

use rand::{RngExt as _, rngs::StdRng, seq::IndexedRandom as _};
use std::collections::BTreeSet;

pub(super) type Keys = BTreeSet<String>;

/// The beginnings of all keys. A new ordered keyspace is split between `7f` and `80`, and later splits fall into folders.
pub(super) const FOLDERS: [&str; 9] = ["20/", "20/a/", "20/b/", "7f", "7f/a/", "80/a/", "80/a/b/", "80//", "c0/b/"];
const PREFIXES: [&str; 8] = ["", "", "", "", "20/", "7", "80/", "80/a"];
const DELIMITERS: [&str; 4] = ["/", "/", "a/", "1"];

/// The keys during a read.
#[derive(Debug)]
pub(super) struct Rows {
    /// These existed all the time.
    pub(super) certain: Keys,
    /// No others existed at any time.
    pub(super) possible: Keys,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    Count,
    Offset(usize),
    Groups(&'static str),
}

#[derive(Debug)]
pub(super) struct Query {
    pub(super) kind: Kind,
    pub(super) prefix: &'static str,
    /// Inclusive.
    pub(super) from: Option<String>,
    /// Exclusive.
    pub(super) to: Option<String>,
    pub(super) reverse: bool,
    pub(super) keys_only: bool,
    pub(super) limit: Option<usize>,
}

#[derive(Debug)]
pub(super) enum Reply {
    Count(usize),
    Keys(Vec<String>),
}

impl Query {
    /// A random query. Its offset lies within the known keys, or just behind them.
    pub(super) fn draw(rng: &mut StdRng, known: &Keys) -> Self {
        let mut bounds = [(); 2].map(|()| format!("{}{}", FOLDERS.choose(rng).unwrap(), rng.random_range(0..10)));
        bounds.sort();
        let [from, to] = bounds.map(|key| rng.random_bool(0.3).then_some(key));
        let mut query = Self {
            kind: Kind::Count,
            prefix: PREFIXES.choose(rng).unwrap(),
            from,
            to,
            reverse: rng.random(),
            keys_only: rng.random(),
            limit: rng.random_bool(0.7).then(|| rng.random_range(1..8)),
        };
        query.kind = match rng.random_range(0..5) {
            0 => Kind::Count,
            1 | 2 => Kind::Offset(rng.random_range(0..query.select(known).len() + 2)),
            _ => Kind::Groups(DELIMITERS.choose(rng).unwrap()),
        };
        query
    }

    /// The keys in the range, in the order of the scan.
    fn select<'a>(&self, keys: &'a Keys) -> Vec<&'a str> {
        let mut keys: Vec<&str> = keys.iter().map(String::as_str).filter(|key| key.starts_with(self.prefix)).collect();
        keys.retain(|key| self.from.as_deref().is_none_or(|from| *key >= from));
        keys.retain(|key| self.to.as_deref().is_none_or(|to| *key < to));
        if self.reverse {
            keys.reverse();
        }
        keys
    }

    fn group_of<'a>(&self, key: &'a str) -> &'a str {
        let Kind::Groups(delimiter) = self.kind else { return key };
        let at = key[self.prefix.len()..].find(delimiter);
        at.map_or(key, |at| &key[..self.prefix.len() + at + delimiter.len()])
    }

    pub(super) fn allows(&self, reply: &Reply, rows: &Rows) -> bool {
        let possible = self.select(&rows.possible);
        let certain_before = |end: usize| possible[..end].iter().filter(|key| rows.certain.contains(**key)).count();
        match (reply, self.kind) {
            (Reply::Count(count), _) => (certain_before(possible.len())..=possible.len()).contains(count),
            (Reply::Keys(found), Kind::Offset(offset)) => {
                let starts = offset.min(possible.len())..=possible.len();
                let mut starts = starts.take_while(|start| certain_before(*start) <= offset);
                starts.any(|start| self.lists(found, &possible[start..], &rows.certain))
            }
            (Reply::Keys(found), _) => self.lists(found, &possible, &rows.certain),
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
