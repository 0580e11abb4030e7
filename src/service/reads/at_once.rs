//! Answers gets, short scans and counts that need not wait, in the task that has read them.
//!
//! The rows go from the store straight into the bytes of the message. A read that would wait or fail is left to the
//! [`Executor`], with all later reads of its bundle. So errors are made in one place only.
//!
//! Linearizable reads of many clients first wait for one [`SharedCheck`]. Then they need not wait either.
//!
//! Invariant: an answer has the same content as that of the executor.

use super::{SLICE_BYTES, range_read::RangeRead};
use crate::{
    executor::{Call, Executor, Terms, short_range_rows},
    read_point::{self, Freshness, SharedCheck},
};
use bytes::{Bytes, BytesMut};
use meridian_base::key::PartitionId;
use meridian_client::{consistency::ReadLevel, query::PAGE_BYTES_MAX};
use meridian_kv::{self as kv, Keys, SCAN_EXAMINED_MAX};
use meridian_node::SMALL_RESPONSE_BYTES;
use meridian_proto::{
    batch,
    op::{self, Op},
    rows::RowBody,
    v1,
};
use meridian_telemetry as telemetry;
use std::ops::Range;
use tokio::time::Instant;

/// Whether this is a get, a short scan or a count that names its partition, reads the present, and enters no queue.
#[must_use]
pub fn is_short_read(request: &op::Request) -> bool {
    let (Some(op), Some(_)) = (&request.op, &request.route) else { return false };
    let is_short = matches!(op, Op::Get(_)) && !op.reserves() || short_range_rows(op).is_some();
    is_short && op.options().is_none_or(|options| options.at == 0)
}

impl SharedCheck {
    /// Starts to load the rows of the first [`kv::PREFETCH_ROWS_MAX`] of these requests, all at the same time.
    pub fn prefetch<'a>(&self, requests: impl Iterator<Item = &'a op::Request>) {
        self.partition.group().try_read(|machine| machine.store().prefetch(requests.filter_map(key_of)));
    }
}

impl Executor {
    /// See [`Responder::check_leadership`](crate::responder::Responder::check_leadership).
    pub(crate) async fn check_leadership(&self, id: PartitionId, deadline: Instant) -> Option<SharedCheck> {
        let began = Instant::now();
        let partition =
            self.node.partition(id).filter(|here| !self.node.is_stopping() && !self.node.is_left_behind(here))?;
        let result = read_point::wait_for_level(&self.node, &partition, ReadLevel::Linearizable, deadline).await;
        Some(SharedCheck { partition, began, result })
    }

    /// See [`Responder::read_at_once`](crate::responder::Responder::read_at_once).
    pub(crate) fn read_at_once(
        &self,
        requests: &[op::Request],
        time: Range<Instant>,
        check: Option<&SharedCheck>,
        out: &mut Vec<u8>,
    ) -> Option<usize> {
        let op = requests.first()?.op.as_ref()?;
        let began = time.start;
        let map = self.node.routing().look();
        let call = self.call(&map, requests.first(), time, Terms { check, budget: None }).ok()??;
        let point = match call.checked {
            Some(checked) => *checked.as_ref().ok().filter(|_| !call.partition.group().is_busy())?,
            None => read_point::level_at_once(&call.partition, call.in_map, &ReadLevel::of(op.options()).ok()?)?,
        };
        let start = out.len();
        let answered = call.read_described(&point, |store, info| match op {
            Op::Get(_) => call.put_rows(store, &point, &info, requests, out),
            _ => call.put_pages(store, &point, &info, requests, out),
        });
        if answered == 0 || call.has_lost_name(&map) {
            out.truncate(start);
            return None;
        }
        let took = began.elapsed();
        call.count_reads_after(took, &point, answered as u64);
        telemetry::observe_rpcs(op.facts().method, "OK", took, answered);
        Some(answered)
    }
}

impl Call<'_> {
    /// Appends the answers to the first gets, and returns their number.
    fn put_rows(
        &self,
        store: &kv::Store,
        point: &Freshness,
        info: &v1::ReadInfo,
        requests: &[op::Request],
        out: &mut Vec<u8>,
    ) -> usize {
        // Each answer would have to say whether its row is reserved.
        if self.partition.reservations.is_any() {
            return 0;
        }
        let info = batch::read_field(info);
        let mut locks = self.read_locks(point, false);
        let row_bytes_max = self.answers.row_bytes_max();
        let start = out.len();

        let mut read_bytes = 0;
        let put = |(at, request): (usize, &op::Request)| {
            prefetch(store, requests, at);
            make_room(out, start, at, requests.len())?;
            let key = key_of(request)?;
            self.rules.check_key(key).ok()?;
            locks.check(store, Keys::One(key)).ok()?;
            let row = store.find(key).ok()?;
            let value_bytes = row.map_or(0, |row| row.value.len() as u64);
            if key.len() as u64 + value_bytes > row_bytes_max {
                return None;
            }
            read_bytes += value_bytes;
            let row = row.map(|row| RowBody::new(key, row.value, row.version, row.expiry.at_ms, row.expiry.lease));
            batch::put_got(out, request.id, row.is_some(), row.as_ref(), &info);
            Some(())
        };
        let answered = requests.iter().enumerate().map_while(put).count();

        self.partition.counters().read_bundle(requests.iter().filter_map(key_of), answered as u64, read_bytes);
        answered
    }

    /// Appends the answers to the first scans or counts, and returns their number.
    fn put_pages(
        &self,
        store: &kv::Store,
        point: &Freshness,
        info: &v1::ReadInfo,
        requests: &[op::Request],
        out: &mut Vec<u8>,
    ) -> usize {
        let mut locks = self.read_locks(point, false);
        let mut memory = BytesMut::new();
        let mut examined = 0;
        let mut rows = 0;
        let start = out.len();
        let put = |(at, request): (usize, &op::Request)| {
            prefetch(store, requests, at);
            make_room(out, start, at, requests.len())?;
            let mut read = RangeRead::of(request, self).ok()?;
            // A large page waits for its turn.
            if examined >= SCAN_EXAMINED_MAX
                || !self.answers.has_room()
                || read.expected_bytes(store) > SMALL_RESPONSE_BYTES
            {
                return None;
            }
            let page = read.read(store, None, &mut memory, PAGE_BYTES_MAX as u64).ok()?;
            locks.check(store, Keys::Range(&page.past.page.covered)).ok()?;
            examined += page.past.page.examined;
            rows += page.past.page.count;
            batch::put_answer(out, request.id, read.packed_answer(self, page, info.clone()), read.is_packed());
            Some(())
        };
        let answered = requests.iter().enumerate().map_while(put).count();
        if matches!(requests[0].op, Some(Op::Scan(_))) {
            telemetry::count(telemetry::SCAN_ROWS_RETURNED_TOTAL, rows);
        }
        answered
    }
}

/// The key of a get, or a bound of a range that the store has to search for.
fn key_of(request: &op::Request) -> Option<&Bytes> {
    let (first, second) = match request.op.as_ref()? {
        Op::Get(get) => return Some(&get.key),
        Op::Scan(v1::ScanRequest { range: Some(range), .. }) => (&range.lower, &range.upper),
        // Ranks all have the same lower bound.
        Op::Count(v1::CountRequest { range: Some(range), .. }) => (&range.upper, &range.lower),
        _ => return None,
    };
    first.as_ref().or(second.as_ref()).map(|bound| &bound.key)
}

/// Starts to load the rows of the next few requests, before the one `at` is answered.
fn prefetch(store: &kv::Store, requests: &[op::Request], at: usize) {
    if at + 1 < requests.len() && at.is_multiple_of(kv::PREFETCH_ROWS_MAX) {
        store.prefetch(requests[at..].iter().take(kv::PREFETCH_ROWS_MAX).filter_map(key_of));
    }
}

/// Prepares `out` for the answer `at` of `all`, which begin at `start`. `None`: the message is full.
fn make_room(out: &mut Vec<u8>, start: usize, at: usize, all: usize) -> Option<()> {
    let written = out.len() - start;
    if at == 1 {
        // Most answers of a bundle are about as long as the first.
        out.reserve((written * all).min(SLICE_BYTES as usize));
    }
    (written < SLICE_BYTES as usize).then_some(())
}
