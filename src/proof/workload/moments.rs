//! Reads all rows of a bank in each way that promises one moment.
//!
//! | way | in the history |
//! |---|---|
//! | a page, a get of many keys, a scan of many pages with `snapshot` | a `scan` of one page |
//! | a page after an offset, a list of folders | a `count` |

use super::client::Client;
use crate::{
    gateway::Gateway,
    history::Moment,
    operation::{moment_of, read_options},
};
use bytes::Bytes;
use meridian_base::error::Error;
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
/// Only the key of a row in the index has it, near its end. So each row is a folder of its own.
const DELIMITER: &str = "=";

#[derive(Clone, Copy)]
enum Way {
    Page,
    ManyKeys,
    Snapshot,
    Offset,
    Folders,
}

/// Lets a client read all accounts, or count all rows.
pub(super) async fn read(client: &mut Client, accounts: &[String]) {
    let mut ways = vec![Way::Page, Way::ManyKeys, Way::Snapshot];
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
    let reader = Reader { gateway: client.any_gateway(), deadline: client.settings().deadline };

    match way {
        Way::Page => client.observe("scan", Box::pin(reader.scan(scan))).await,
        Way::ManyKeys => client.observe("scan", Box::pin(reader.get_many(scan, accounts))).await,
        Way::Snapshot => {
            scan.page_rows = some_rows;
            scan.options.get_or_insert_default().snapshot = true;
            client.observe("scan", Box::pin(reader.scan(scan))).await;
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
}

impl Reader {
    async fn send(&self, op: Op) -> Result<Answer, Error> {
        self.gateway.execute(op::Request { op: Some(op), ..Default::default() }, Instant::now() + self.deadline).await
    }

    /// Returns the rows of all pages.
    async fn pages(&self, mut scan: v1::ScanRequest) -> Result<(Vec<v1::Row>, Moment), Error> {
        let is_snapshot = scan.options.as_ref().is_some_and(|options| options.snapshot);
        let mut rows = Vec::new();
        let mut reads = Vec::new();
        let mut pages = 0;
        loop {
            let Answer::Scan(page) = self.send(Op::Scan(scan.clone())).await? else { return Err(op::unknown()) };
            rows.extend(page.rows);
            reads.extend(page.reads);
            pages += 1;

            if page.next_page_token.is_empty() {
                let is_at_a_time = is_snapshot && reads.iter().any(|read| read.moment != 0);
                let moment = moment_of(&reads, if is_snapshot { 1 } else { pages });
                return Ok((rows, if is_at_a_time { Moment::AtTime } else { moment }));
            }
            scan.page_token = page.next_page_token;
            sleep(PAGE_PAUSE).await;
        }
    }

    async fn scan(&self, scan: v1::ScanRequest) -> Result<Json, Error> {
        let (rows, moment) = self.pages(scan).await?;
        Ok(as_scan(&rows, moment))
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
        Ok(as_scan(&rows, moment_of(&reads, 1)))
    }
}

fn as_scan(rows: &[v1::Row], moment: Moment) -> Json {
    let row = |row: &v1::Row| json!([String::from_utf8_lossy(&row.key), String::from_utf8_lossy(&row.value)]);
    json!({ "kvs": rows.iter().map(row).collect::<Json>(), "more": false, "moment": moment })
}
