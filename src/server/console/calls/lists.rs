//! The lists of the data browser: pages of rows, the contents of folders, and locks.
//!
//! Each answer has `later`, the tokens of the next pages as far as they are known. It is empty on the last page.

use super::{super::text, Asked, DEADLINE, VALUE_SHOWN_MAX, read_json, unexpected};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use meridian_base::{
    error::{Error, ErrorKind},
    key::Layout,
};
use meridian_client::query;
use meridian_proto::{
    op::{Answer as Found, Op},
    rows, v1,
};
use serde_json::{Value, json};
use tokio::time::{Instant, timeout_at};

/// Rows or names in one page. `pages.js` has the same number.
const PAGE_LINES: usize = 50;
/// The pages of a folder have no offsets. A listing reads the names of this many pages, to find where they begin.
const FOLDER_PAGES_AHEAD: usize = 10;
/// Most folders that a listing counts at the same time.
const COUNTS_AT_ONCE: usize = 10;
/// Rows of one request, and most requests, with which a page looks for the rows of locks and leases.
const HELD_PAGE_ROWS: u32 = 1_000;
const HELD_PAGES_MAX: usize = 50;

impl Asked<'_> {
    /// The scan of the rows that the arguments name.
    fn scan_request(&self) -> Result<v1::ScanRequest, Error> {
        Ok(v1::ScanRequest {
            keyspace: self.text("keyspace").to_owned(),
            range: range_from(self.bytes("from")?),
            prefix: self.bytes("prefix")?,
            page_token: self.bytes("page_token")?,
            options: self.options()?,
            packed: true,
            ..Default::default()
        })
    }

    /// Reads one reply, with all rows in its field `rows`, and moves the scan behind it.
    async fn advance(&self, scan: &mut v1::ScanRequest) -> Result<v1::ScanReply, Error> {
        let Found::Scan(mut page) = self.read(Op::Scan(scan.clone())).await? else { return Err(unexpected()) };
        page.rows.splice(..0, rows::unpack(&page.packed_rows).map_err(|_damaged| unexpected())?);
        self.decode(&mut page.rows);
        scan.page_token.clone_from(&page.next_page_token);
        Ok(page)
    }

    /// A page of rows, at a token or an offset. It is full even if large rows need several replies, because a shorter
    /// page would hide the rows before the next offset.
    pub(super) async fn scan(&self) -> Result<Value, Error> {
        let mut scan = self.scan_request()?;
        if !self.arguments["offset"].is_null() {
            scan.offset = self.number("offset")?;
        }
        let until = Instant::now() + DEADLINE;
        let mut rows = Vec::new();
        let mut reads = Vec::new();
        loop {
            scan.page_rows = (PAGE_LINES - rows.len()) as u32;
            let page = self.advance(&mut scan).await?;
            rows.extend(self.rows_json(&page.rows, VALUE_SHOWN_MAX).await);
            reads.extend(page.reads.iter().map(read_json));
            if scan.page_token.is_empty() || rows.len() >= PAGE_LINES {
                return Ok(json!({ "rows": rows, "later": later(&scan), "reads": reads }));
            }
            check_time(until)?;
        }
    }

    /// The number of rows, and the largest offset of a page.
    pub(super) async fn count(&self) -> Result<Value, Error> {
        let map = self.process.running()?.responder.node().routing().map();
        let rows = self.count_rows(self.bytes("prefix")?).await?;
        let keyspace = map.keyspace_by_name(query::keyspace_name(self.text("keyspace")));
        let is_hashed = keyspace.is_some_and(|keyspace| keyspace.layout == Layout::Hashed);
        Ok(json!({ "rows": rows, "offset_max": if is_hashed { query::HASHED_OFFSET_MAX } else { rows } }))
    }

    async fn count_rows(&self, prefix: Bytes) -> Result<u64, Error> {
        let v1::ScanRequest { keyspace, range, options, .. } = self.scan_request()?;
        match self.read(Op::Count(v1::CountRequest { keyspace, range, prefix, options })).await? {
            Found::Count(reply) => Ok(reply.count),
            _ => Err(unexpected()),
        }
    }

    /// A page of the folders and keys right below a prefix. The token of such a page is its first name.
    pub(super) async fn folder(&self) -> Result<Value, Error> {
        let mut scan = self.scan_request()?;
        scan.range = range_from(std::mem::take(&mut scan.page_token));
        scan.keys_only = true;
        scan.limit = Some((FOLDER_PAGES_AHEAD * PAGE_LINES + 1) as u64);
        scan.delimiter = self.bytes("delimiter")?;
        if scan.delimiter.is_empty() {
            return Err(Error::field("delimiter", "folders need a delimiter, such as /"));
        }
        let until = Instant::now() + DEADLINE;
        let mut names = self.advance(&mut scan).await?.rows;
        while !scan.page_token.is_empty() {
            check_time(until)?;
            names.extend(self.advance(&mut scan).await?.rows);
        }
        let children: Vec<_> = names.iter().take(PAGE_LINES).map(|row| self.child(&scan, &row.key, until)).collect();
        let children: Vec<Value> = stream::iter(children).buffered(COUNTS_AT_ONCE).collect().await;
        let later: Vec<String> = names.iter().step_by(PAGE_LINES).skip(1).map(|row| text::hex(&row.key)).collect();
        Ok(json!({
            "path": path(&scan.prefix, &scan.delimiter), "children": children, "later": later,
            "knows_last_page": later.len() < FOLDER_PAGES_AHEAD,
        }))
    }

    /// A key, or a folder with the number of its rows. A folder is listed also if its count fails.
    async fn child(&self, scan: &v1::ScanRequest, key: &Bytes, until: Instant) -> Value {
        let name = &key[scan.prefix.len()..];
        let is_folder = name.ends_with(&scan.delimiter);
        let rows = match is_folder {
            true => timeout_at(until, self.count_rows(key.clone())).await.ok().and_then(Result::ok),
            false => None,
        };
        json!({ "id": text::hex(key), "name": text::bytes(name, VALUE_SHOWN_MAX), "is_folder": is_folder, "rows": rows })
    }

    /// The rows of locks and leases. They lie among the others, so a page looks at a limited number of rows.
    pub(super) async fn held(&self) -> Result<Value, Error> {
        let mut scan = v1::ScanRequest { page_rows: HELD_PAGE_ROWS, ..self.scan_request()? };
        let until = Instant::now() + DEADLINE;
        let mut held = Vec::new();
        for _ in 0..HELD_PAGES_MAX {
            let page = self.advance(&mut scan).await?;
            held.extend(page.rows.into_iter().filter(|row| row.lease != 0));
            if scan.page_token.is_empty() || held.len() >= PAGE_LINES || Instant::now() >= until {
                break;
            }
        }
        Ok(json!({ "rows": self.rows_json(&held, VALUE_SHOWN_MAX).await, "later": later(&scan) }))
    }
}

fn range_from(key: Bytes) -> Option<v1::KeyRange> {
    (!key.is_empty()).then_some(v1::KeyRange { lower: Some(v1::Bound { key, inclusive: true }), upper: None })
}

fn later(scan: &v1::ScanRequest) -> Vec<String> {
    if scan.page_token.is_empty() { Vec::new() } else { vec![text::hex(&scan.page_token)] }
}

fn check_time(until: Instant) -> Result<(), Error> {
    if Instant::now() < until {
        return Ok(());
    }
    Err(Error::new(ErrorKind::DeadlineExceeded, "reading this page takes too long; choose a longer prefix"))
}

/// The folders from the top down to a prefix. Each has its name, and its length as a prefix.
fn path(prefix: &[u8], delimiter: &[u8]) -> Vec<Value> {
    let mut folders = Vec::new();
    let mut start = 0;
    for end in 1..=prefix.len() {
        let name = &prefix[start..end];
        if name.ends_with(delimiter) || end == prefix.len() {
            folders.push(json!({ "name": text::bytes(name, VALUE_SHOWN_MAX), "end": end }));
            start = end;
        }
    }
    folders
}
