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
//! Invariants:
//! * pages are returned in order, each with a token that continues the whole scan;
//! * no lane but the first asks while the waiting pages take the budget;
//! * an error counts only if the caller was waiting for that page from the beginning. Otherwise the page is asked for again.

use crate::{progress::page_token, query, router::reach::Reach};
use bytes::Bytes;
use futures_util::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use meridian_base::{
    error::Error,
    key::{Layout, Span},
};
use meridian_placement::Map;
use meridian_proto::v1;
use std::collections::VecDeque;

/// Reading ahead begins after this many full pages in a row that each came from one partition.
pub(super) const LARGE_AFTER_PAGES: usize = 2;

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

/// The number of a lane, whether the caller waits for the page, and the page.
type Arrival = (usize, bool, Result<v1::ScanReply, Error>);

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
        let (lanes, whole, flight) = (VecDeque::new(), Span::all(), FuturesUnordered::new());
        Self { request, reach, lanes, first: 0, whole, flight, waiting_bytes: 0, large_pages: 0 }
    }

    /// The same for a scan whose last pages were [large](is_large).
    pub(super) fn of_large(request: v1::ScanRequest, reach: Reach) -> Self {
        Self { large_pages: LARGE_AFTER_PAGES, ..Self::new(request, reach) }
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
        if self.large_pages >= LARGE_AFTER_PAGES {
            self.add_lanes(map);
        }
        if self.lanes.is_empty() {
            let page = read(self.request.clone(), true).await?;
            self.large_pages = if is_large(&page) { self.large_pages + 1 } else { 0 };
            self.request.page_token = page.next_page_token.clone();
            return Ok(page);
        }
        let mut reads = Vec::new();
        loop {
            self.ask(&read);
            // This also sends the new requests.
            if let Some(arrival) = self.flight.next().now_or_never().flatten() {
                self.receive(arrival)?;
            } else if let Some(mut page) = self.take_page() {
                reads.append(&mut page.reads);
                let is_empty = page.rows.is_empty() && page.packed_rows.is_empty() && self.request.since.is_none();
                if !is_empty || page.next_page_token.is_empty() {
                    return Ok(v1::ScanReply { reads, ..page });
                }
            } else if let Some(arrival) = self.flight.next().await {
                self.receive(arrival)?;
            }
        }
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
            self.lanes.push_back(Lane::of(rest, reverse));
        }
        while self.lanes.len() <= self.reach.partitions
            && let Some(last) = self.lanes.back().filter(|last| !last.is_asking && last.pages.is_empty())
            && let Some(rest) = last.left.clone()
        {
            let mut partitions = map.overlapping(keyspace.id, &rest);
            let Some(next) = (if reverse { partitions.next_back() } else { partitions.next() }) else { return };
            let own = rest.intersect(&next.span);
            let after = if reverse { Span::new(rest.start, Some(own.start.clone())) } else { after(&own, &rest) };
            self.lanes.pop_back();
            self.lanes.push_back(Lane::of(own, reverse));
            // An empty last lane lets the last partition read ahead, too.
            self.lanes.push_back(Lane {
                left: Some(after.clone()).filter(|span| !span.is_empty()),
                ..Lane::of(after, reverse)
            });
        }
    }

    fn ask(&mut self, read: &impl Fn(v1::ScanRequest, bool) -> BoxFuture<'a, Result<v1::ScanReply, Error>>) {
        let ahead = self.lanes.len() - 1;
        for (at, lane) in self.lanes.iter_mut().enumerate() {
            let is_awaited = at == 0 && lane.pages.is_empty();
            let may_ask = is_awaited || at < ahead && !lane.has_failed && self.waiting_bytes < self.reach.bytes_max;
            let Some(left) = lane.left.as_ref().filter(|_| may_ask && !lane.is_asking) else { continue };
            let page_token = page_token::with_rest(&self.request.page_token, left);
            let (number, page) =
                (self.first + at, read(v1::ScanRequest { page_token, ..self.request.clone() }, is_awaited));
            (lane.is_asking, lane.has_failed) = (true, false);
            self.flight.push(Box::pin(page.map(move |page| (number, is_awaited, page))));
        }
    }

    fn receive(&mut self, (number, was_awaited, page): Arrival) -> Result<(), Error> {
        let lane = &mut self.lanes[number - self.first];
        lane.is_asking = false;
        match page {
            Ok(page) => {
                lane.left = page_token::rest_of(&page.next_page_token);
                self.waiting_bytes += bytes_of(&page);
                lane.pages.push_back((page, lane.left.clone()));
            }
            Err(error) if was_awaited => return Err(error),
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
    *layout == Layout::Ordered && scan.limit.is_none() && !scan.with_checks && !skips
}

/// Whether one partition has filled a page.
pub(super) fn is_large(page: &v1::ScanReply) -> bool {
    page.reads.first().map(|read| read.partition) == page.reads.last().map(|read| read.partition)
        && !page.next_page_token.is_empty()
}

fn bytes_of(page: &v1::ScanReply) -> usize {
    let rows = page.rows.iter().map(|row| size_of::<v1::Row>() + row.key.len() + row.value.len());
    size_of::<v1::ScanReply>() + page.packed_rows.len() + rows.sum::<usize>()
}
