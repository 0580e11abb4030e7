//! Reads all rows of a bank in each way that promises one moment.
//!
//! | way | in the history |
//! |---|---|
//! | a page, a get of many keys, a scan of many pages as an iterator or with `snapshot` | a `scan` of one page |
//! | a page after an offset, a list of folders | a `count` |
//! | a page at a time that may not have come | nothing |

use super::{Settings, client::Client};
use crate::{
    gateway::Gateway,
    history::Moment,
    operation::{moment_of, read_options},
};
use bytes::Bytes;
use meridian_base::{error::Error, key::version_at};
use meridian_proto::{
    op::{self, Answer, Op},
    v1,
};
use rand::{RngExt as _, seq::IndexedRandom as _};
use serde_json::{Value as Json, json};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// Others write for this long between two pages of a snapshot.
const PAGE_PAUSE: Duration = Duration::from_millis(5);
/// A read of the future is this far ahead at most. Its client waits for as long.
const FUTURE_MS_MAX: u64 = 200;
/// Only the key of a row in the index has it, near its end. So each row is a folder of its own.
const DELIMITER: &str = "=";

#[derive(Clone, Copy)]
enum Way {
    Page,
    ManyKeys,
    Snapshot,
    Iterator,
    /// Promises nothing, but must not disturb the others.
    Future,
    Offset,
    Folders,
}

/// Lets a client read all accounts, or count all rows.
pub(super) async fn read(client: &mut Client, accounts: &[String]) {
    let mut ways = vec![Way::Page, Way::ManyKeys, Way::Snapshot, Way::Iterator, Way::Future];
    if client.settings().positions {
        ways.extend([Way::Offset, Way::Folders]);
    }
    let way = *ways.choose(&mut client.rng).expect("there are ways");

    let mut options = read_options(client.draw_level(), Bytes::new());
    if client.rng.random_bool(0.3) {
        options.set_consistency(v1::Consistency::Lease);
    }
    let mut scan =
        v1::ScanRequest { keyspace: client.settings().keyspace.clone(), options: Some(options), ..Default::default() };
    scan.set_order(if client.rng.random() { v1::Order::Descending } else { v1::Order::Ascending });
    let some_rows = client.rng.random_range(1..accounts.len() as u32 * 2);
    let &Settings { deadline, has_old_nodes, .. } = client.settings();
    let reader = Reader { gateway: client.any_gateway(), deadline, has_old_nodes };

    match way {
        Way::Page => client.observe("scan", Box::pin(reader.scan(scan))).await,
        Way::ManyKeys => client.observe("scan", Box::pin(reader.get_many(scan, accounts))).await,
        Way::Snapshot => {
            scan.page_rows = some_rows;
            scan.options.get_or_insert_default().snapshot = true;
            client.observe("scan", Box::pin(reader.scan(scan))).await;
        }
        Way::Iterator => {
            scan.page_rows = some_rows;
            scan.iterator = client.rng.random_range(1..=u64::MAX);
            client.observe("scan", Box::pin(reader.scan(scan))).await;
        }
        Way::Future => {
            let ahead_ms = client.rng.random_range(1..FUTURE_MS_MAX);
            let _unjudged = Box::pin(reader.read_future(scan, ahead_ms)).await;
        }
        Way::Offset => {
            scan.offset = some_rows.into();
            client.observe("count", Box::pin(reader.count(scan))).await;
        }
        Way::Folders => {
            scan.delimiter = DELIMITER.into();
            client.observe("count", Box::pin(reader.count(scan))).await;
        }
    }
}

struct Reader {
    gateway: Arc<dyn Gateway>,
    deadline: Duration,
    has_old_nodes: bool,
}

impl Reader {
    async fn send(&self, op: Op) -> Result<Answer, Error> {
        self.gateway.execute(op::Request { op: Some(op), ..Default::default() }, Instant::now() + self.deadline).await
    }

    /// Returns the rows of all pages.
    async fn pages(&self, mut scan: v1::ScanRequest) -> Result<(Vec<v1::Row>, Moment), Error> {
        let is_one_answer = scan.iterator != 0 || scan.options.as_ref().is_some_and(|options| options.snapshot);
        let mut rows = Vec::new();
        let mut reads = Vec::new();
        let mut pages = 0;
        loop {
            let Answer::Scan(page) = self.send(Op::Scan(scan.clone())).await? else { return Err(op::unknown()) };
            rows.extend(page.rows);
            reads.extend(page.reads);
            pages += 1;

            if page.next_page_token.is_empty() {
                // A node of release 0.8 knows no iterators, so it names no moment for their pages.
                let is_of_new_nodes = scan.moment != 0 && reads.iter().all(|read| read.moment == scan.moment);
                let has_old_nodes = self.has_old_nodes && !is_of_new_nodes;
                let is_whole = is_one_answer && !has_old_nodes;
                return Ok((rows, moment_of(&reads, if is_whole { 1 } else { pages }, has_old_nodes)));
            }
            if scan.iterator != 0 {
                scan.moment = reads.first().map_or(0, |read| read.moment);
            }
            scan.page_token = page.next_page_token;
            sleep(PAGE_PAUSE).await;
        }
    }

    async fn scan(&self, scan: v1::ScanRequest) -> Result<Json, Error> {
        let (rows, moment) = self.pages(scan).await?;
        Ok(as_scan(&rows, moment))
    }

    /// Reads the first row, and then its partition some time after the version of that row.
    async fn read_future(&self, scan: v1::ScanRequest, ahead_ms: u64) -> Result<(), Error> {
        let first = v1::ScanRequest { limit: Some(1), ..scan };
        let at = self.pages(first.clone()).await?.0.first().map_or(1, |row| row.version + version_at(ahead_ms));
        self.pages(v1::ScanRequest { options: Some(v1::ReadOptions { at, ..Default::default() }), ..first })
            .await
            .map(drop)
    }

    async fn count(&self, scan: v1::ScanRequest) -> Result<Json, Error> {
        let skipped = scan.offset;
        let (rows, moment) = self.pages(scan).await?;
        Ok(json!({ "prefix": "", "count": skipped + rows.len() as u64, "moment": moment }))
    }

    async fn get_many(&self, like: v1::ScanRequest, accounts: &[String]) -> Result<Json, Error> {
        let keys = accounts.iter().map(|account| account.clone().into()).collect();
        let get = v1::BatchGetRequest { keyspace: like.keyspace, keys, options: like.options, ..Default::default() };
        let Answer::BatchGet(reply) = self.send(Op::BatchGet(get)).await? else { return Err(op::unknown()) };

        let reads: Vec<v1::ReadInfo> = reply.items.iter().filter_map(|item| item.read.clone()).collect();
        let rows: Vec<v1::Row> = reply.items.into_iter().filter_map(|item| item.row).collect();
        Ok(as_scan(&rows, moment_of(&reads, 1, self.has_old_nodes)))
    }
}

fn as_scan(rows: &[v1::Row], moment: Moment) -> Json {
    let row = |row: &v1::Row| json!([String::from_utf8_lossy(&row.key), String::from_utf8_lossy(&row.value)]);
    json!({ "kvs": rows.iter().map(row).collect::<Json>(), "more": false, "moment": moment })
}
