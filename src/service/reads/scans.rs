//! Executes scans and counts on this node's replica of a partition.
//!
//! An answer covers the part of the requested range that the replica has looked at. It ends early when the page is
//! full, and at the end of the partition. The router that sent the request continues there.

use crate::{convert, executor::Call, pages::Turn};
use bytes::{Bytes, BytesMut};
use meridian_base::{
    error::Error,
    key::{Span, Tokens, Version},
    plant::{Bug, planted},
};
use meridian_client::query;
use meridian_kv::{self as kv, Keys, NoRows, PastPage, ScanSpec};
use meridian_node::SMALL_RESPONSE_BYTES;
use meridian_placement::load::ROW_LOOKED_BYTES;
use meridian_proto::{rows, v1};
use meridian_telemetry as telemetry;
use prost::Message as _;

/// Most bytes of keys and values in a page. A single larger row is a page of its own.
const PAGE_BYTES_MAX: u64 = 1 << 20;

impl Call<'_> {
    /// Reads one page of rows.
    pub(crate) async fn scan(&self, scan: v1::ScanRequest, tokens: Option<Tokens>) -> Result<v1::ScanReply, Error> {
        let span = self.rules.span_with_prefix(scan.range.as_ref(), &scan.prefix)?;
        query::check_scan(&scan)?;
        let page_rows = if scan.page_rows == 0 { query::PAGE_ROWS_DEFAULT } else { scan.page_rows } as u64;
        let limit = scan.limit.unwrap_or(page_rows).min(page_rows);
        let reverse = scan.order() == v1::Order::Descending;
        self.pages.few_wait().await;
        let point = self.wait_until_fresh(scan.options).await?;
        let (rows_max, keys_only) = (limit, scan.keys_only);
        let mut spec = ScanSpec { span, tokens, reverse, rows_max, bytes_max: 0, keys_only, count_only: false };
        let mut locks = self.read_locks(&point, true);
        let (page, mut read) = loop {
            let (mut turn, most) = self.turn().await?;
            spec.bytes_max = if scan.page_bytes == 0 { most } else { most.min(scan.page_bytes.into()) };
            let (page, read) = self.read_store(&point, |store| {
                let (past, packed) = pack(store, &spec, point.at, scan.since, &mut turn.memory)?;
                locks.check(store, Keys::Range(&past.page.covered))?;
                // The check of an earlier time must fail for each change since then.
                let read_at =
                    scan.with_checks.then(|| point.at.unwrap_or_else(|| final_until(store, &past.page.covered)));
                Ok((past, packed, read_at))
            });
            let page = page.map(|(page, packed, read_at)| (page, self.answers.count(packed), read_at));
            drop(turn);
            if !locks.wait_if_locked(&page).await {
                break (page, read);
            }
        };
        let (PastPage { page, at, listed }, packed, read_at) = self.finish_read(&point, page)?;
        read.at = at;
        let listed = listed.iter().map(|span| convert::covered_to_pb(span, page.covered_tokens)).collect();
        self.partition.counters().read(&spec.span.start, page.bytes.max(page.examined * ROW_LOOKED_BYTES));
        let (rows, rows_scanned) = (page.count, page.examined);
        read.scan = Some(v1::ScanCost { rows, rows_scanned, bytes: page.bytes, ..Default::default() });
        metrics::counter!(telemetry::SCAN_ROWS_RETURNED_TOTAL).increment(rows);
        let covered = Some(convert::covered_to_pb(&page.covered, page.covered_tokens));
        let check = |read_at| v1::RangeCheck { keyspace: scan.keyspace, part: covered.clone(), rows, read_at };
        let checks = Vec::from_iter(read_at.map(check));
        let reply = v1::ScanReply { reads: vec![read], covered, listed, checks, ..Default::default() };
        if scan.packed {
            return Ok(v1::ScanReply { packed_rows: packed, ..reply });
        }
        let rows = rows::unpack(&packed).expect("they were just packed");
        Ok(v1::ScanReply { rows, ..reply })
    }

    /// Waits until a page may be packed, and returns how many bytes it may have. While many answers wait for their
    /// clients to read them, pages are small, so that all scans can go on. If a partition's rows are large, its scans
    /// wait for room instead.
    async fn turn(&self) -> Result<(Turn<'_>, u64), Error> {
        loop {
            let turn = self.pages.turn().await;
            if self.answers.has_room() {
                return Ok((turn, PAGE_BYTES_MAX));
            }
            let row_bytes = |store: &kv::Store| store.bytes() / store.rows().max(1);
            if self.partition.group().read(|machine, _| row_bytes(machine.store())) <= SMALL_RESPONSE_BYTES {
                return Ok((turn, SMALL_RESPONSE_BYTES));
            }
            drop(turn);
            self.answers.wait_for_room(self.deadline).await?;
        }
    }

    /// Counts rows.
    pub(crate) async fn count(&self, count: v1::CountRequest, tokens: Option<Tokens>) -> Result<v1::CountReply, Error> {
        let span = self.rules.span_with_prefix(count.range.as_ref(), &count.prefix)?;
        let point = self.wait_until_fresh(count.options).await?;
        let spec = ScanSpec {
            span,
            tokens,
            reverse: false,
            rows_max: u64::MAX,
            bytes_max: u64::MAX,
            keys_only: true,
            count_only: true,
        };
        let mut locks = self.read_locks(&point, true);
        let (page, read) = loop {
            let (page, read) = self.read_store(&point, |store| {
                let past = read_page(store, &spec, point.at, None, |_| {})?;
                locks.check(store, Keys::Range(&past.page.covered)).map(|()| past)
            });
            if !locks.wait_if_locked(&page).await {
                break (page, read);
            }
        };
        let page = self.finish_read(&point, page)?.page;
        self.partition.counters().read(&spec.span.start, page.examined * ROW_LOOKED_BYTES);
        let covered = convert::covered_to_pb(&page.covered, page.covered_tokens);
        Ok(v1::CountReply { count: page.count, reads: vec![read], covered: Some(covered) })
    }
}

/// The time for the check of a range: each later change of it has a higher version. A read below `lease` does not wait for
/// all open transactions, and these can commit below the time of the partition.
fn final_until(store: &kv::Store, span: &Span) -> Version {
    if planted(Bug::RangeCheckIgnoresOpen) { store.last_version() } else { store.changes_until(span) }
}

/// Reads a page, and packs its rows into the bytes that are sent.
fn pack(
    store: &kv::Store,
    spec: &ScanSpec,
    at: Option<Version>,
    since: Option<Version>,
    memory: &mut BytesMut,
) -> Result<(PastPage, Bytes), NoRows> {
    let row_bytes = store.bytes() / store.rows().max(1) + rows::ROW_OVERHEAD_BYTES as u64;
    let room = (spec.rows_max.min(store.rows()) * row_bytes).min(PAGE_BYTES_MAX);
    let mut packer = rows::Packer::new(memory, room as usize);
    let page = read_page(store, spec, at, since, |found| match since.map(|since| (since, found.parts())) {
        // A row of a difference that comes without its value keeps its end.
        Some((since, (key, row))) if row.version <= since && row.expiry != kv::Expiry::NEVER => {
            let fields = v1::Row { version: 0, ..convert::row_to_pb(Bytes::copy_from_slice(key), row.to_row()) };
            packer.push((row.version, &fields.encode_to_vec()));
        }
        _ => packer.push(found.encoded_fields()),
    })?;
    Ok((page, packer.finish()))
}

/// Reads a page of the present, or of the time `at`. Only a difference accepts rows of a later time instead.
fn read_page(
    store: &kv::Store,
    spec: &ScanSpec,
    at: Option<Version>,
    since: Option<Version>,
    take: impl FnMut(kv::ScannedRow<'_>),
) -> Result<PastPage, NoRows> {
    let Some(at) = at else { return Ok(PastPage { page: store.scan(spec, take)?, at: 0, listed: Vec::new() }) };
    let past = store.scan_at(spec, at, since.unwrap_or(0), take)?;
    if past.at == at || since.is_some() { Ok(past) } else { Err(NoRows::Forgotten) }
}
