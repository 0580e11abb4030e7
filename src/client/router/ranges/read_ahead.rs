//! Reads the next partitions of a long scan while its caller is still at the current one.
//!
//! A page token can stand for any part of a scan. So the rest is divided at the bounds of partitions into *lanes*, and each
//! lane reads its pages by itself:
//!
//! ```text
//! lane 1: keys d..f, being returned    lane 2: f..m, 3 pages wait    lane 3: m..r, 3 pages wait    rest: r.., not read yet
//! ```
//!
//! The map only decides where lanes end. If a partition is split, merged or moved meanwhile, its lane asks whichever has the
//! keys. A scan of small partitions has one lane, because its pages span several partitions anyway.
//!
//! Over a long link, a [`KeySampler`] divides the rest into lanes of one page each. Over a thin link, a [`Window`] lets fewer
//! lanes ask at the same time.
//!
//! Invariants:
//! * pages are returned in order, each with a token that continues the whole scan;
//! * no lane but the first asks while the waiting pages take the budget;
//! * an error counts only if the caller was waiting for that page from the beginning. Otherwise the page is asked for again.

use super::{holds::moment_of, key_sampler::KeySampler};
use crate::{
    progress::page_token,
    query,
    router::{Reach, Window},
};
use bytes::Bytes;
use futures_util::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use meridian_base::{
    error::Error,
    key::{Layout, Span},
};
use meridian_map::Map;
use meridian_proto::v1;
use std::{collections::VecDeque, time::Duration};
use tokio::time::Instant;

/// Reading ahead begins after this many full pages in a row that each came from one partition.
pub(super) const LARGE_AFTER_PAGES: usize = 2;
/// From this round trip on, it pays to sample keys.
const LONG_LINK: Duration = Duration::from_millis(20);
/// Pages in flight at first.
const PAGES_FIRST: usize = 2;
/// The same if the scan is [known to be long](ReadAhead::expecting): one for each replica. A new TCP connection needs eight
/// round trips for its first page, so all should begin at once.
const PAGES_FIRST_OF_LONG: usize = 3;
/// Such a scan has this many sampled lanes for each page in flight, so that one slow connection does not hold up the others.
const LANES_PER_PAGE_OF_LONG: usize = 4;
/// A scan of this many rows is known to be long.
const LONG_SCAN_ROWS: u64 = 5_000;
/// Rows in the first page of such a scan. They only show how large rows are.
const TRIAL_ROWS: u32 = 8;
/// The time that a page should take, besides its round trip.
const PAGE_TIME: Duration = Duration::from_secs(1);

struct Lane {
    /// Its keys that were not read yet. `None`: all were read.
    left: Option<Span>,
    /// Each page with the keys of this lane after it.
    pages: VecDeque<(v1::ScanReply, Option<Span>)>,
    /// The keys of the later lanes begin here; in a descending scan, they end here.
    bound: Option<Bytes>,
    is_asking: bool,
    has_failed: bool,
}

impl Lane {
    fn of(span: Span, reverse: bool) -> Self {
        let bound = if reverse { Some(span.start.clone()) } else { span.end.clone() };
        Self { left: Some(span), pages: VecDeque::new(), bound, is_asking: false, has_failed: false }
    }
}

/// The sender of a request.
#[derive(Clone, Copy)]
enum Asker {
    /// `in_flight` counts this request, too.
    Lane {
        number: usize,
        is_awaited: bool,
        asked: Instant,
        in_flight: usize,
    },
    Sampler,
}

type Arrival = (Asker, Result<v1::ScanReply, Error>);

/// The pages of one scan.
pub struct ReadAhead<'a> {
    request: v1::ScanRequest,
    reach: Reach,
    /// All but the last one read ahead. Empty until the scan turns out to be long.
    lanes: VecDeque<Lane>,
    /// The number of the first lane.
    first: usize,
    /// The keys of all lanes when they began.
    whole: Span,
    flight: FuturesUnordered<BoxFuture<'a, Arrival>>,
    waiting_bytes: usize,
    large_pages: usize,
    /// Rows in a full page before the lanes began.
    page_rows: usize,
    round_trip: Duration,
    /// Whether the next page is a short one, after which the lanes begin.
    is_trial_due: bool,
    sampled_lanes_max: usize,
    window: Window,
    sampler: Option<KeySampler>,
}

impl std::fmt::Debug for ReadAhead<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReadAhead").field("lanes", &self.lanes.len()).finish_non_exhaustive()
    }
}

impl<'a> ReadAhead<'a> {
    /// Begins a scan, or continues it at its token.
    #[must_use]
    pub fn new(request: v1::ScanRequest, reach: Reach) -> Self {
        Self {
            request,
            reach,
            lanes: VecDeque::new(),
            first: 0,
            whole: Span::all(),
            flight: FuturesUnordered::new(),
            waiting_bytes: 0,
            large_pages: 0,
            page_rows: 0,
            round_trip: Duration::ZERO,
            is_trial_due: false,
            sampled_lanes_max: reach.partitions,
            window: Window::new(PAGES_FIRST, PAGE_TIME),
            sampler: None,
        }
    }

    /// The same for a scan whose last pages were [large](is_large).
    pub(super) fn of_large(request: v1::ScanRequest, reach: Reach, last: &v1::ScanReply) -> Self {
        Self { large_pages: LARGE_AFTER_PAGES, page_rows: rows_of(last), ..Self::new(request, reach) }
    }

    /// Changes the limits for further pages.
    pub(super) const fn set_reach(&mut self, reach: Reach) {
        self.reach = reach;
    }

    /// Sets the round trip to the cluster.
    #[must_use]
    pub fn over(self, round_trip: Duration) -> Self {
        Self { round_trip, window: Window::new(PAGES_FIRST, PAGE_TIME + round_trip), ..self }
    }

    /// Says about how many rows the caller will read. Over a long link, many rows are read ahead from the start. Call it after
    /// [`Self::over`].
    #[must_use]
    pub fn expecting(self, rows: u64) -> Self {
        if rows < LONG_SCAN_ROWS || self.round_trip < LONG_LINK || self.reach.partitions == 1 {
            return self;
        }
        Self {
            is_trial_due: true,
            sampled_lanes_max: LANES_PER_PAGE_OF_LONG * self.reach.partitions,
            window: Window::new(PAGES_FIRST_OF_LONG, PAGE_TIME + self.round_trip),
            ..self
        }
    }

    /// The next page. The last one has no token; after it or an error, this must not be called again.
    ///
    /// `read` reads one page. It is told whether the caller waits for it. Otherwise its future may be polled late or
    /// dropped, and should make no great effort.
    ///
    /// # Errors
    /// Those of `read`.
    pub async fn next(
        &mut self,
        map: &Map,
        read: impl Fn(v1::ScanRequest, bool) -> BoxFuture<'a, Result<v1::ScanReply, Error>>,
    ) -> Result<v1::ScanReply, Error> {
        if std::mem::take(&mut self.is_trial_due) {
            let page_rows = TRIAL_ROWS.min(self.page_rows_max());
            let page = read(v1::ScanRequest { page_rows, ..self.request.clone() }, true).await?;
            self.large_pages = if is_large(&page) { LARGE_AFTER_PAGES } else { 0 };
            self.page_rows = self.rows_of_full(&page).unwrap_or(0);
            self.continue_after(&page);
            return Ok(page);
        }
        if self.large_pages >= LARGE_AFTER_PAGES {
            self.add_lanes(map);
        }
        if self.lanes.is_empty() {
            let page = read(self.request.clone(), true).await?;
            self.large_pages = if is_large(&page) { self.large_pages + 1 } else { 0 };
            self.page_rows = rows_of(&page);
            self.continue_after(&page);
            return Ok(page);
        }
        let mut reads = Vec::new();
        loop {
            self.add_sampled_lanes();
            self.ask(&read);
            // This also sends the new requests.
            if let Some(arrival) = self.flight.next().now_or_never().flatten() {
                self.receive(arrival)?;
            } else if let Some(mut page) = self.take_page() {
                reads.append(&mut page.reads);
                let is_empty = page.rows.is_empty() && page.packed_rows.is_empty() && self.request.since.is_none();
                if page.next_page_token.is_empty()
                    && let Some(end) = self.end_of_snapshot()
                {
                    let _expires = read(end, false).await;
                }
                if !is_empty || page.next_page_token.is_empty() {
                    return Ok(v1::ScanReply { reads, ..page });
                }
            } else if let Some(arrival) = self.flight.next().await {
                self.receive(arrival)?;
            }
        }
    }

    fn continue_after(&mut self, page: &v1::ScanReply) {
        self.request.page_token = page.next_page_token.clone();
        self.request.moment = moment_of(page);
        // Otherwise each further page would look for a moment of all pages again.
        if self.request.moment == 0 {
            self.request.iterator = 0;
        }
    }

    /// The request that releases the holds of the scan, if it has any. No lane knows that it is the last one.
    fn end_of_snapshot(&self) -> Option<v1::ScanRequest> {
        let owner =
            page_token::snapshot_of(&self.request.page_token).map_or(self.request.iterator, |snapshot| snapshot.owner);
        let release = || v1::ScanRequest { hold: v1::HoldAction::Release as i32, ..self.request.clone() };
        (owner != 0 && self.request.moment != 0).then(release)
    }

    const fn page_rows_max(&self) -> u32 {
        if self.request.page_rows == 0 { query::PAGE_ROWS_DEFAULT } else { self.request.page_rows }
    }

    /// How many rows like those of `page` fit into a full page. `None` if it has none.
    fn rows_of_full(&self, page: &v1::ScanReply) -> Option<usize> {
        let bytes = page.packed_rows.len() + page.rows.iter().map(|row| row.key.len() + row.value.len()).sum::<usize>();
        let row_bytes = bytes.checked_div(rows_of(page))?;
        Some(query::PAGE_BYTES_MAX.checked_div(row_bytes)?.clamp(1, self.page_rows_max() as usize))
    }

    fn is_reverse(&self) -> bool {
        self.request.order() == v1::Order::Descending
    }

    /// Moves the next partitions from the last lane into lanes of their own.
    fn add_lanes(&mut self, map: &Map) {
        let keyspace = map.keyspace_by_name(query::keyspace_name(&self.request.keyspace));
        let is_wanted = |keyspace: &_| may_read_ahead(&self.request, keyspace) && self.reach.partitions > 1;
        let (Some(keyspace), reverse) = (keyspace.filter(|keyspace| is_wanted(&keyspace.layout)), self.is_reverse())
        else {
            return;
        };
        if self.lanes.is_empty() {
            let Some(rest) = page_token::rest_of(&self.request.page_token) else { return };
            self.whole = rest.clone();
            let partitions = map.overlapping(keyspace.id, &rest).take(self.reach.partitions).count();
            let sampler = || {
                KeySampler::new(
                    &v1::ScanRequest { iterator: 0, ..self.request.clone() },
                    &rest,
                    self.page_rows,
                    self.window.pieces(),
                )
            };
            self.sampler = self.should_sample(partitions).then(sampler);
            self.lanes.push_back(Lane::of(rest, reverse));
        }
        while self.sampler.is_none()
            && let Some(rest) = self.rest_to_divide()
        {
            let mut partitions = map.overlapping(keyspace.id, &rest);
            let Some(next) = (if reverse { partitions.next_back() } else { partitions.next() }) else { return };
            self.add_lane(&rest, &next.span);
        }
    }

    /// Whether sampled keys give at least as many pages in a round trip as this many partitions do. The pages of a
    /// difference have only a few of the keys.
    fn should_sample(&self, partitions: usize) -> bool {
        let pages = (query::PAGE_ROWS_MAX as usize).checked_div(self.page_rows).unwrap_or(0);
        let has_all_values = !self.request.keys_only && self.request.since.is_none_or(|since| since == 0);
        self.round_trip >= LONG_LINK && has_all_values && pages >= partitions.max(2)
    }

    /// Moves the next pages from the last lane into lanes of their own.
    fn add_sampled_lanes(&mut self) {
        while let Some(rest) = self.rest_to_divide()
            && let Some(bound) = self.sampler.as_mut().and_then(KeySampler::next_bound)
        {
            let next = if self.is_reverse() { Span::new(bound, None) } else { Span::new(Bytes::new(), Some(bound)) };
            self.add_lane(&rest, &next);
        }
        if let Some(rest) = self.rest_to_divide()
            && self.sampler.as_ref().is_some_and(KeySampler::has_reached_end)
        {
            self.add_lane(&rest, &rest);
        }
        self.sampler.take_if(|sampler| !sampler.has_more());
    }

    /// The keys of the last lane, if another lane may take some of them.
    fn rest_to_divide(&self) -> Option<Span> {
        let lanes_max = if self.sampler.is_some() { self.sampled_lanes_max } else { self.reach.partitions };
        let has_room = self.lanes.len() <= lanes_max;
        self.lanes.back().filter(|last| has_room && !last.is_asking && last.pages.is_empty())?.left.clone()
    }

    /// Gives the keys of the last lane that lie in `next` a lane of their own.
    fn add_lane(&mut self, rest: &Span, next: &Span) {
        let reverse = self.is_reverse();
        let own = rest.intersect(next);
        let after = if reverse { Span::new(rest.start.clone(), Some(own.start.clone())) } else { after(&own, rest) };
        self.lanes.pop_back();
        self.lanes.push_back(Lane::of(own, reverse));
        // An empty last lane lets the last partition read ahead, too.
        let left = Some(after.clone()).filter(|span| !span.is_empty());
        self.lanes.push_back(Lane { left, ..Lane::of(after, reverse) });
    }

    fn ask(&mut self, read: &impl Fn(v1::ScanRequest, bool) -> BoxFuture<'a, Result<v1::ScanReply, Error>>) {
        if let Some(request) = self.sampler.as_mut().and_then(KeySampler::ask) {
            self.flight.push(Box::pin(read(request, false).map(|keys| (Asker::Sampler, keys))));
        }
        let ahead = self.lanes.len() - 1;
        let mut in_flight = self.lanes.iter().filter(|lane| lane.is_asking).count();
        let in_flight_max = self.window.pieces().min(self.reach.partitions);
        // The last lane waits for the sampler to divide it.
        let askers = if self.sampler.is_some() { ahead } else { ahead + 1 };
        for (at, lane) in self.lanes.iter_mut().enumerate().take(askers) {
            let is_awaited = at == 0 && lane.pages.is_empty();
            let has_room = self.waiting_bytes < self.reach.bytes_max && in_flight < in_flight_max;
            let may_ask = is_awaited || at < ahead && !lane.has_failed && has_room;
            let Some(left) = lane.left.as_ref().filter(|_| may_ask && !lane.is_asking) else { continue };
            let page_token = page_token::with_part(&self.request.page_token, left);
            let page = read(v1::ScanRequest { page_token, iterator: 0, ..self.request.clone() }, is_awaited);
            lane.is_asking = true;
            lane.has_failed = false;
            in_flight += 1;
            let asker = Asker::Lane { number: self.first + at, is_awaited, asked: Instant::now(), in_flight };
            self.flight.push(Box::pin(page.map(move |page| (asker, page))));
        }
    }

    fn receive(&mut self, (asker, page): Arrival) -> Result<(), Error> {
        let Asker::Lane { number, is_awaited, asked, in_flight } = asker else {
            self.sampler.as_mut().expect("a sampler stays while it asks").receive(page.ok());
            return Ok(());
        };
        self.window.record(in_flight, asked.elapsed());
        if let Some(rows) = page.as_ref().ok().and_then(|page| self.rows_of_full(page))
            && let Some(sampler) = &mut self.sampler
        {
            sampler.set_page_rows(rows);
        }
        let lane = &mut self.lanes[number - self.first];
        lane.is_asking = false;
        match page {
            Ok(page) => {
                lane.left = page_token::rest_of(&page.next_page_token);
                self.waiting_bytes += bytes_of(&page);
                lane.pages.push_back((page, lane.left.clone()));
            }
            Err(error) if is_awaited => return Err(error),
            Err(_) => lane.has_failed = true,
        }
        Ok(())
    }

    /// The next page, if it has arrived.
    fn take_page(&mut self) -> Option<v1::ScanReply> {
        let (reverse, lane) = (self.is_reverse(), self.lanes.front_mut()?);
        let (mut page, left) = lane.pages.pop_front()?;
        self.waiting_bytes -= bytes_of(&page);
        let (start, end) =
            left.clone().map_or_else(|| (lane.bound.clone(), lane.bound.clone()), |left| (Some(left.start), left.end));
        let rest = match reverse {
            true => Some(Span::new(self.whole.start.clone(), end)),
            false => start.map(|start| Span::new(start, self.whole.end.clone())),
        };
        if left.is_none() {
            self.lanes.pop_front();
            self.first += 1;
        }
        // The last page of a partition says nothing about its size.
        if left.is_some() {
            self.large_pages = if is_large(&page) { self.large_pages + 1 } else { 0 };
        } else {
            self.large_pages = self.large_pages.min(2 * LARGE_AFTER_PAGES).saturating_sub(1);
        }
        let rest = rest.filter(|rest| !rest.is_empty());
        page.next_page_token =
            rest.map_or_else(Bytes::new, |rest| page_token::with_rest(&self.request.page_token, &rest));
        Some(page)
    }
}

/// The keys of `rest` after its first part.
fn after(part: &Span, rest: &Span) -> Span {
    part.end.clone().map_or_else(|| Span::new(Bytes::new(), Some(Bytes::new())), |end| Span::new(end, rest.end.clone()))
}

/// Whether a scan may read more than its caller has asked for so far, in pages that are independent of each other.
pub(super) fn may_read_ahead(scan: &v1::ScanRequest, layout: &Layout) -> bool {
    let skips = scan.on_partition_failure() == v1::OnPartitionFailure::Skip;
    let may_end_early = scan.limit.is_some() || scan.hands_over;
    *layout == Layout::Ordered && !may_end_early && !scan.with_checks && !skips && scan.delimiter.is_empty()
}

/// Whether one partition has filled a page.
pub(super) fn is_large(page: &v1::ScanReply) -> bool {
    page.reads.first().map(|read| read.partition) == page.reads.last().map(|read| read.partition)
        && !page.next_page_token.is_empty()
}

/// The rows of a page, which may be packed.
fn rows_of(page: &v1::ScanReply) -> usize {
    let counted = page.reads.iter().filter_map(|read| read.scan).map(|cost| cost.rows as usize);
    page.rows.len().max(counted.sum())
}

fn bytes_of(page: &v1::ScanReply) -> usize {
    let rows = page.rows.iter().map(|row| size_of::<v1::Row>() + row.key.len() + row.value.len());
    size_of::<v1::ScanReply>() + page.packed_rows.len() + rows.sum::<usize>()
}
