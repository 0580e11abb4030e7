//! Executes scans and counts on this node's replica of a partition, alone or as a bundle.
//!
//! The reads of a bundle wait once for their consistency, and are read at one moment. A read that meets a lock is read again
//! when the lock has ended, as a get is. Only large pages wait for a turn.

use super::{
    SLICE_BYTES,
    locks::ReadLocks,
    range_read::{PackedPage, RangeRead},
};
use crate::{executor::Call, pages::Turn, read_point::Freshness};
use bytes::BytesMut;
use futures_util::future::BoxFuture;
use meridian_base::{error::Error, invariant};
use meridian_client::query::PAGE_BYTES_MAX;
use meridian_kv::{self as kv, Keys, NoRows, SCAN_EXAMINED_MAX};
use meridian_node::SMALL_RESPONSE_BYTES;
use meridian_proto::{
    op::{self, Answer, Op},
    v1,
};
use meridian_telemetry as telemetry;

/// The state of the reads that are answered in one message.
struct Slice<'a> {
    point: Freshness,
    locks: ReadLocks<'a>,
    /// Whether the reads are scans, and not counts.
    has_rows: bool,
    /// Whether a page is expected to be large.
    needs_turn: bool,
    /// Bytes of the packed rows so far.
    bytes: u64,
}

impl Call<'_> {
    /// Answers the first of these scans or counts, removes them, and returns one answer for each, in order. It answers at least
    /// one.
    #[inline(never)]
    pub(crate) fn range_reads<'f>(
        &'f self,
        requests: &'f mut Vec<op::Request>,
    ) -> BoxFuture<'f, Vec<Result<Answer, Error>>> {
        Box::pin(async move {
            let mut reads = Vec::with_capacity(requests.len());
            let mut refusals = Vec::new();
            for (position, request) in requests.iter().enumerate() {
                match RangeRead::of(request, self) {
                    Ok(read) => reads.push(read),
                    Err(error) => refusals.push((position, error)),
                }
            }

            // All requests of a bundle have the options of the first, so they share one wait for their consistency.
            let mut answers = Vec::new();
            if let Some(first) = requests[0].op.as_ref().filter(|_| !reads.is_empty()) {
                let answered = self.answer_slice(first, &mut reads).await;
                answers = answered.unwrap_or_else(|error| vec![Err(error); reads.len()]);
            }

            // A refusal after the end of the slice stays with its request, which comes again.
            for (position, error) in refusals {
                if position <= answers.len() {
                    answers.insert(position, Err(error));
                }
            }
            invariant!(!answers.is_empty(), "each slice answers a request, so that its bundle ends");
            requests.drain(..answers.len());
            answers
        })
    }

    /// Answers the first reads, which have the kind and the options of `op`. An error is that of all reads.
    async fn answer_slice(&self, op: &Op, reads: &mut [RangeRead<'_>]) -> Result<Vec<Result<Answer, Error>>, Error> {
        // Scans that go on together from here share one leadership check.
        let is_large = |store: &kv::Store| reads.iter().any(|read| read.expected_bytes(store) > SMALL_RESPONSE_BYTES);
        let needs_turn = self.partition.group().read(|machine, _| is_large(machine.store()));
        if needs_turn {
            self.pages.few_wait().await;
        }

        let point = self.wait_until_fresh(op.options().cloned()).await?;
        let locks = self.read_locks(&point, reads.len() == 1);
        let mut slice = Slice { point, locks, has_rows: matches!(op, Op::Scan(_)), needs_turn, bytes: 0 };
        let (pages, info) = self.read_pages(&mut slice, reads).await?;
        invariant!((1..=reads.len()).contains(&pages.len()), "the first reads have one page each");

        // Only the pages that have met a lock are read again, so the others keep their moment.
        let mut answers = Vec::with_capacity(pages.len());
        let mut rows = 0;
        for (read, page) in reads.iter_mut().zip(pages) {
            let found = match page {
                Ok(page) => Ok((page, info.clone())),
                Err(none) => Box::pin(self.read_after_lock(&mut slice, read, none)).await,
            };
            rows += found.as_ref().map_or(0, |(page, _)| page.past.page.count);
            answers.push(found.map(|(page, info)| read.answer(self, page, info)));
        }

        self.count_reads(&slice.point, answers.iter().flatten().count() as u64);
        if slice.has_rows {
            telemetry::count(telemetry::SCAN_ROWS_RETURNED_TOTAL, rows);
        }

        if answers.len() < reads.len() && !needs_turn {
            // Weak reads wait for nothing else, and would keep the thread from slice to slice.
            tokio::task::yield_now().await;
        }
        Ok(answers)
    }

    /// Reads pages at one moment, until the slice is full or writers have waited for long enough.
    async fn read_pages(
        &self,
        slice: &mut Slice<'_>,
        reads: &mut [RangeRead<'_>],
    ) -> Result<(Vec<Result<PackedPage, NoRows>>, v1::ReadInfo), Error> {
        let (mut turn, bytes_max) = self.wait_to_pack(slice).await?;

        let mut own_memory = BytesMut::new();
        // A short page that nobody reads would keep all the memory of a turn.
        let shared = turn.as_mut().filter(|_| bytes_max == PAGE_BYTES_MAX as u64);
        let memory = shared.map_or(&mut own_memory, |turn| &mut turn.memory);

        let point = slice.point;
        Ok(self.read_store(&point, |store| {
            let mut pages = Vec::with_capacity(reads.len());
            let mut examined = 0;
            for read in reads {
                let page = read.read(store, point.at, memory, bytes_max);
                examined += match &page {
                    Ok(page) => page.past.page.examined,
                    // The store may have walked many keys before it found that out.
                    Err(NoRows::Forgotten) => SCAN_EXAMINED_MAX,
                    Err(_) => 0,
                };

                // The bytes count in the same poll in which the budget was checked, so other scans see them.
                pages.push(page.and_then(|page| {
                    slice.locks.check(store, Keys::Range(&page.past.page.covered))?;
                    slice.bytes += page.rows.len() as u64;
                    Ok(PackedPage { rows: self.answers.count(page.rows), ..page })
                }));
                if slice.bytes >= SLICE_BYTES || examined >= SCAN_EXAMINED_MAX {
                    break;
                }
            }
            pages
        }))
    }

    /// Reads a page again if it has met a lock. If the slice is full, the page stays locked, and its request comes again.
    async fn read_after_lock(
        &self,
        slice: &mut Slice<'_>,
        read: &mut RangeRead<'_>,
        none: NoRows,
    ) -> Result<(PackedPage, v1::ReadInfo), Error> {
        let mut found = Err(none);
        slice.locks.next_read();
        while slice.bytes < SLICE_BYTES && slice.locks.wait_if_locked(&found).await {
            let (mut pages, info) = self.read_pages(slice, std::slice::from_mut(read)).await?;
            found = pages.remove(0).map(|page| (page, info));
        }
        found.map_err(|none| self.no_rows(none))
    }

    /// Waits until pages may be packed, and returns how many bytes each may have. While many answers wait for their
    /// clients to read them, pages are small, so that all scans can go on. If a partition's rows are large, its scans
    /// wait for room instead.
    async fn wait_to_pack(&self, slice: &Slice<'_>) -> Result<(Option<Turn<'_>>, u64), Error> {
        loop {
            let turn = if slice.needs_turn { Some(self.pages.turn().await) } else { None };
            if self.answers.has_room() || !slice.has_rows {
                let allowed = if slice.has_rows { self.answers.page_bytes_max() } else { u64::MAX };
                return Ok((turn, allowed.min(PAGE_BYTES_MAX as u64)));
            }

            let row_bytes = |store: &kv::Store| store.bytes() / store.rows().max(1);
            if self.partition.group().read(|machine, _| row_bytes(machine.store())) <= SMALL_RESPONSE_BYTES {
                return Ok((turn, SMALL_RESPONSE_BYTES));
            }

            // Scans of other partitions need the turn meanwhile.
            drop(turn);
            self.answers.wait_for_room(self.deadline).await?;
        }
    }
}
