//! One scan or count of a partition: from its request to a page of the store, and from that page to its answer.
//!
//! An answer covers the part of the requested range that the replica has looked at. It ends early when the page is
//! full, and at the end of the partition. The router that sent the request continues there.

use crate::{convert, executor::Call};
use bytes::{Bytes, BytesMut};
use meridian_base::{
    error::Error,
    grouping::Grouping,
    key::{Span, Version},
    plant::{Bug, planted},
};
use meridian_client::query;
use meridian_kv::{self as kv, NoRows, PastPage, ScanSpec};
use meridian_node::SMALL_RESPONSE_BYTES;
use meridian_placement::load::ROW_LOOKED_BYTES;
use meridian_proto::{
    op::{self, Answer, Op},
    rows, v1,
};
use prost::Message as _;

/// An estimate for pages without values. The store knows only the bytes of keys and values together.
const KEY_BYTES: u64 = 64;

/// A valid scan or count.
pub(super) struct RangeRead<'a> {
    spec: ScanSpec,
    /// `None` for a count.
    scan: Option<&'a v1::ScanRequest>,
}

/// What the store had for a [`RangeRead`].
pub(super) struct PackedPage {
    pub(super) past: PastPage,
    pub(super) rows: Bytes,
    pub(super) skipped: u64,
    /// The time for the check of its range, if one was asked for.
    pub(super) read_at: Option<Version>,
}

impl<'a> RangeRead<'a> {
    /// Checks a request.
    pub(super) fn of(request: &'a op::Request, call: &Call<'_>) -> Result<Self, Error> {
        let (span, scan) = match &request.op {
            Some(Op::Scan(scan)) => (call.rules.span_with_prefix(scan.range.as_ref(), &scan.prefix)?, Some(scan)),
            Some(Op::Count(count)) => (call.rules.span_with_prefix(count.range.as_ref(), &count.prefix)?, None),
            _ => unreachable!("all requests of a bundle read ranges if the first one does"),
        };
        if let Some(scan) = scan {
            query::check_scan(scan)?;
        }
        let spec = ScanSpec {
            span,
            tokens: convert::tokens_of(request.route.and_then(|route| route.tokens)),
            reverse: scan.is_some_and(|scan| scan.order() == v1::Order::Descending),
            rows_max: scan.map_or(u64::MAX, |scan| query::page_rows(scan) as u64),
            bytes_max: u64::MAX,
            keys_only: scan.is_none_or(|scan| scan.keys_only),
            count_only: scan.is_none(),
        };
        Ok(Self { spec, scan })
    }

    /// The bytes of its packed rows, as an estimate. If the limit allows a large page, the tree counts the range.
    pub(super) fn expected_bytes(&self, store: &kv::Store) -> u64 {
        if self.spec.count_only {
            return 0;
        }
        let mean = store.bytes() / store.rows().max(1);
        let row_bytes = rows::ROW_OVERHEAD_BYTES as u64 + if self.spec.keys_only { mean.min(KEY_BYTES) } else { mean };
        match self.spec.rows_max * row_bytes {
            small @ ..=SMALL_RESPONSE_BYTES => small,
            _ => store.count_up_to(&self.spec.span, self.spec.rows_max) * row_bytes,
        }
    }

    /// Reads the page, with at most `bytes_max` of keys and values, and packs its rows into the bytes that are sent.
    pub(super) fn read(
        &mut self,
        store: &kv::Store,
        at: Option<Version>,
        memory: &mut BytesMut,
        bytes_max: u64,
    ) -> Result<PackedPage, NoRows> {
        let asked = self.scan.map_or(0, |scan| u64::from(scan.page_bytes));
        self.spec.bytes_max = if asked == 0 { bytes_max } else { bytes_max.min(asked) };
        // Rows take a little more than their keys and values, and a buffer that overflows is doubled.
        let capacity = self.expected_bytes(store).min(self.spec.bytes_max + self.spec.bytes_max / 4);
        let mut packer = rows::Packer::new(memory, capacity as usize);
        let (past, skipped) = self.pack(store, at, &mut packer)?;
        // The check of an earlier time must fail for each change since then.
        let has_check = self.scan.is_some_and(|scan| scan.with_checks);
        let read_at = has_check.then(|| at.unwrap_or_else(|| final_until(store, &past.page.covered)));
        Ok(PackedPage { past, rows: packer.finish(), skipped, read_at })
    }

    /// Returns the page, and the number of rows that its offset has skipped.
    fn pack(
        &self,
        store: &kv::Store,
        at: Option<Version>,
        packer: &mut rows::Packer<'_>,
    ) -> Result<(PastPage, u64), NoRows> {
        if let Some((at, since)) = at.zip(self.scan.and_then(|scan| scan.since)) {
            return Ok((store.scan_at(&self.spec, at, since, |found| push_difference(packer, found, since))?, 0));
        }
        let take = |found: kv::ScannedRow<'_>| packer.push(found.encoded_fields());
        let (page, skipped) = match self.scan.and_then(|scan| Grouping::new(&scan.prefix, &scan.delimiter)) {
            Some(grouping) => (store.scan_groups(&self.spec, &grouping, at, take)?, 0),
            None => store.scan_from(&self.spec, self.scan.map_or(0, |scan| scan.offset), at, take)?,
        };
        Ok((PastPage { page, at: at.unwrap_or(0), listed: Vec::new() }, skipped))
    }

    /// Whether the client wants packed rows.
    pub(super) fn is_packed(&self) -> bool {
        self.scan.is_some_and(|scan| scan.packed)
    }

    /// Makes the answer, and counts it as load of the partition.
    pub(super) fn answer(&self, call: &Call<'_>, packed: PackedPage, read: v1::ReadInfo) -> Answer {
        let mut answer = self.packed_answer(call, packed, read);
        if let Answer::Scan(page) = &mut answer
            && !self.is_packed()
        {
            page.rows = rows::unpack(&std::mem::take(&mut page.packed_rows)).expect("they were just packed");
        }
        answer
    }

    /// The same with packed rows, whatever the client wants.
    pub(super) fn packed_answer(&self, call: &Call<'_>, packed: PackedPage, mut read: v1::ReadInfo) -> Answer {
        let PackedPage { past: PastPage { page, at, listed }, rows: packed_rows, skipped, read_at } = packed;
        let covered = Some(convert::covered_to_pb(&page.covered, page.covered_tokens));
        let looked_bytes = page.examined * ROW_LOOKED_BYTES;
        // For the libraries that name a partition. A router decides by itself.
        read.one_moment = matches!(read.consistency(), v1::Consistency::Linearizable | v1::Consistency::Lease);
        let Some(scan) = self.scan else {
            call.partition.counters().read(&self.spec.span.start, looked_bytes);
            return Answer::Count(v1::CountReply { count: page.count, reads: vec![read], covered });
        };
        // A descending scan can name a start far below this partition.
        call.partition.counters().read(&page.covered.start, page.bytes.max(looked_bytes));
        let rows = page.count;
        read.at = at;
        read.scan = Some(v1::ScanCost { rows, rows_scanned: page.examined, bytes: page.bytes, ..Default::default() });
        let mut reply = v1::ScanReply { reads: vec![read], covered, skipped, packed_rows, ..Default::default() };
        for span in &listed {
            reply.listed.push(convert::covered_to_pb(span, page.covered_tokens));
        }
        if let Some(read_at) = read_at {
            reply.checks.push(v1::RangeCheck {
                keyspace: scan.keyspace.clone(),
                part: reply.covered.clone(),
                rows,
                read_at,
            });
        }
        Answer::Scan(reply)
    }
}

/// The time for the check of a range: each later change of it has a higher version. A read below `lease` does not wait for
/// all open transactions, and these can commit below the time of the partition.
fn final_until(store: &kv::Store, span: &Span) -> Version {
    if planted(Bug::RangeCheckIgnoresOpen) { store.last_version() } else { store.changes_until(span) }
}

/// Packs a row of a difference. One that comes without its value keeps its expiry.
fn push_difference(packer: &mut rows::Packer<'_>, found: kv::ScannedRow<'_>, since: Version) {
    let (key, row) = found.parts();
    if row.version > since || row.expiry == kv::Expiry::NEVER {
        return packer.push(found.encoded_fields());
    }
    let fields = v1::Row { version: 0, ..convert::row_to_pb(Bytes::copy_from_slice(key), row.to_row()) };
    packer.push((row.version, &fields.encode_to_vec()));
}
