//! Inserts, deletes, scans and queries of rows whose keys are spread over the whole range. Each key is inserted once, and
//! deleted at most once.

use super::client::Client;
use crate::{
    history::{Kind, ReadMode},
    operation::{Op, Scan},
    query::{Query, QueryKind},
};
use parking_lot::Mutex;
use rand::RngExt as _;
use std::collections::BTreeSet;

/// Number of possible key prefixes: a key begins with four hexadecimal digits.
const PREFIXES: u32 = 1 << 16;
/// Most prefixes that a scan covers, unless it covers the whole range.
const SCAN_PREFIXES_MAX: u32 = PREFIXES / 6;
/// The share of scans that cover the whole range.
const FULL_SCAN_SHARE: f64 = 0.02;

/// The keys of the rows that exist and that no client is deleting.
#[derive(Debug, Default)]
pub(super) struct Rows {
    live: Mutex<BTreeSet<String>>,
}

impl Rows {
    pub(super) async fn step(&self, client: &mut Client) {
        if client.end_short_session(count_of_key).await {
            return;
        }

        let live = self.live.lock().len();
        let too_many = live > client.settings().keys as usize;
        let delete = match client.rng.random_range(0..100) {
            0..30 => return scan(client).await,
            30..45 => return query(client).await,
            45..60 => true,
            _ => too_many,
        };
        let key = if delete { self.take_key(client) } else { None };
        match key {
            Some(key) => {
                client.invoke_in_any_session(&Op::Delete { key }).await;
            }
            None => self.insert(client).await,
        }
    }

    async fn insert(&self, client: &mut Client) {
        let value = client.fresh_value();
        // The value is unique, and so is a key that contains it.
        let key = format!("{:04x}/{}", client.rng.random_range(0..PREFIXES), value.replace(':', "."));
        let inserted = client.invoke_in_any_session(&Op::Write { key: key.clone(), value }).await;
        if inserted.kind == Kind::Ok {
            self.live.lock().insert(key);
        }
    }

    /// Returns the key of a random row, and removes it from the list so that no other client deletes the row.
    fn take_key(&self, client: &mut Client) -> Option<String> {
        let from = format!("{:04x}", client.rng.random_range(0..PREFIXES));
        let mut live = self.live.lock();
        let key = live.range(from..).next().or_else(|| live.first()).cloned()?;
        live.remove(&key);
        Some(key)
    }
}

fn draw_range(client: &mut Client) -> (String, String) {
    let (from, to) = if client.rng.random_bool(FULL_SCAN_SHARE) {
        (0, PREFIXES)
    } else {
        let from = client.rng.random_range(0..PREFIXES);
        (from, (from + client.rng.random_range(1..=SCAN_PREFIXES_MAX)).min(PREFIXES))
    };
    (first_key(from), first_key(to))
}

async fn scan(client: &mut Client) {
    let (from, to) = draw_range(client);
    let limit = client.rng.random_bool(0.25).then(|| client.rng.random_range(1..=40));
    let page_rows = client.settings().page_rows.clone();
    let page_rows = client.rng.random_range(page_rows);
    let reverse = client.rng.random_bool(0.3);
    let mode = client.draw_level();
    client.invoke(&Op::Scan(Scan { from, to, limit, page_rows, reverse, mode })).await;
}

async fn query(client: &mut Client) {
    let kind = match client.rng.random_range(0..3) {
        0 if client.settings().positions => QueryKind::Offset(client.rng.random_range(1..12)),
        // A digit that ends some groups after one character, and others never.
        1 if client.settings().positions => QueryKind::Groups(format!("{:x}", client.rng.random_range(0..16))),
        _ => QueryKind::Count,
    };

    let (from, to) = draw_range(client);
    let query = Query {
        kind,
        prefix: String::new(),
        from: Some(from),
        to: Some(to),
        reverse: client.rng.random(),
        keys_only: client.rng.random(),
        limit: Some(client.rng.random_range(1..20)),
    };

    let mode = client.draw_level();
    client.invoke(&Op::Query(query, mode)).await;
}

/// Counts a range that has only this key.
fn count_of_key(key: String, mode: ReadMode) -> Op {
    Op::Query(Query { to: Some(format!("{key}!")), from: Some(key), ..Query::default() }, mode)
}

/// The lowest possible key with a prefix. For [`PREFIXES`], a key above all others.
fn first_key(prefix: u32) -> String {
    if prefix == PREFIXES { "g".to_owned() } else { format!("{prefix:04x}") }
}

/// Splits the whole range into `count` parts of equal size.
pub(super) fn split_range(count: u32) -> Vec<(String, String)> {
    (0..count).map(|n| (first_key(n * PREFIXES / count), first_key((n + 1) * PREFIXES / count))).collect()
}
