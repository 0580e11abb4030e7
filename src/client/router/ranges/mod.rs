//! Scans, counts and range deletes: operations on a range of keys that can lie in many partitions.
//!
//! Several partitions are asked at the same time. [`RangeProgress`] decides what to ask next, by what the answers
//! covered so far, and puts the rows in order. A stream of pages from large partitions goes on with [`ReadAhead`].

mod checks;
mod first_page;
mod holds;
mod key_sampler;
mod many_keys;
mod page_moment;
mod read_ahead;
mod scan_moment;
mod snapshot;
mod totals;

pub(crate) use checks::add_check;
pub(super) use holds::Renewed;
pub use holds::{Renewal, new_iterator};
pub use read_ahead::ReadAhead;
pub use scan_moment::{SCAN_RESTARTS_MAX, may_restart};

use super::{
    KeyspaceInfo, Router, Steps,
    caller::Caller,
    mismatched,
    moment::{PartKeys, PartRead, Parts, Promise},
    partition_request::PartitionReply,
    replicas::is_unavailable,
};
use crate::{
    progress::{
        page_token::{self, Position, Query, Snapshot},
        range::{Coverage, PageRows, Part, RangeProgress},
    },
    query,
};
use bytes::Bytes;
use checks::OpenChecks;
use futures_util::{
    FutureExt as _, Stream, StreamExt as _,
    stream::{self, FuturesUnordered},
};
use meridian_base::{
    error::{Error, ErrorKind},
    grouping::Grouping,
    key::{Layout, Span, Tokens},
    plant::{Bug, planted},
};
use meridian_map::Map;
use meridian_proto::{
    op::{Answer, Op},
    rows, v1,
};
use prost::Message;
use read_ahead::{LARGE_AFTER_PAGES, is_large, may_read_ahead};
use std::time::Duration;
use tokio::time::Instant;

/// Most partitions that a scan of an ordered keyspace asks at the same time. It begins with one, and doubles this
/// number each time that a partition turns out to be too small to fill the page.
const WINDOW_ORDERED_MAX: usize = 16;
/// Partitions that a scan of a hashed keyspace asks at the same time.
const WINDOW_HASHED: usize = 64;
/// Most rows in a page of [`Router::scan_pages`]. While a page is packed or read, all other requests of its thread
/// wait. With pages of 10,000 rows, a put beside a long scan takes up to twice as long, and the scan is hardly faster.
const STREAM_PAGE_ROWS_MAX: u32 = 2_500;
/// How often a stream of pages yields to the other tasks of its thread between two pages. A write needs about this many
/// turns. If the stream yielded only once, a write could have to wait for a page at each of its turns.
const YIELDS_BETWEEN_PAGES: usize = 8;
/// Each partition of a hashed keyspace can have a row of every group. It is asked for at least this part of a page of groups,
/// which bounds the round trips.
const GROUPS_SHARE_MIN: usize = 4;
/// Each partition of a hashed keyspace is asked for a quarter more than its even share of a page's bytes, and for this many
/// on top of that, because keys are never spread quite evenly.
const SHARE_SLACK_BYTES: usize = 16 << 10;
/// A page of an ordered scan ends when the notes in it about the partitions that were read have this many bytes.
const DETAILS_BYTES_MAX: usize = 512 << 10;

/// A page of a difference ends after this many answers from each partition that shares it, even if it has no rows. Otherwise
/// it could go through a large keyspace without changes for longer than its deadline.
const DIFFERENCE_ANSWERS_MAX: usize = 8;

/// The state of a scan between two pages.
struct Cursor {
    keyspace: KeyspaceInfo,
    /// All keys of the scan.
    whole: Span,
    progress: RangeProgress,
    /// Its offset is the number of rows that are still to be skipped.
    request: v1::ScanRequest,
    reverse: bool,
    /// Whether to leave out partitions that cannot answer.
    skips: bool,
    /// Partitions to ask at the same time.
    window: usize,
    /// How far that may grow in an ordered keyspace.
    window_max: usize,
    /// How many partitions share the rows of a page: all of a hashed keyspace, one of an ordered keyspace.
    sharers: usize,
    /// Rows in the last partition that an ordered scan read from end to end: the best guess for the next partition.
    part_rows: usize,
    /// The same for bytes.
    part_bytes: usize,
    /// In a difference: the parts whose keys the partitions have listed, until pages have covered them.
    listed: Vec<v1::Covered>,
    checks: OpenChecks,
    /// The latest pages in a row that each came from one partition.
    large_pages: usize,
    /// What [`Caller::page_bytes_max`] has said last.
    allowed_bytes: usize,
    promise: Promise,
    /// The answers that a page may have to verify.
    parts: Parts,
    /// The keys behind the latest page, if it has parts.
    beyond: Option<Span>,
    /// The options that replace those of the request while it reads a snapshot.
    past: Option<v1::ReadOptions>,
    snapshot: Option<Snapshot>,
    /// Whether its tokens carry the snapshot. Those of an iterator do not, so that they work at any later time.
    has_snapshot_tokens: bool,
}

impl Cursor {
    fn query(&self) -> Query<'_> {
        Query {
            keyspace: self.keyspace.id,
            whole: &self.whole,
            reverse: self.reverse,
            limit: self.request.limit,
            keys_only: self.request.keys_only,
            time: self.request.since.or_else(|| self.request.options.as_ref().map(|options| options.at)).unwrap_or(0),
            groups: (!self.request.delimiter.is_empty()).then(|| (self.request.prefix.len(), &*self.request.delimiter)),
        }
    }

    /// The keys that are left, which may be none.
    fn rest(&self) -> Span {
        self.progress.rest().unwrap_or_else(|| Span::new(self.whole.start.clone(), Some(self.whole.start.clone())))
    }

    fn snapshot_of_tokens(&self) -> Option<Snapshot> {
        self.snapshot.filter(|_| self.has_snapshot_tokens)
    }

    fn grouping(&self) -> Option<Grouping> {
        Grouping::new(&self.request.prefix, &self.request.delimiter)
    }

    /// Continues with these keys, and forgets all that was fetched.
    fn continue_at(&mut self, rest: Span, limit: Option<u64>) {
        self.progress = RangeProgress::new(self.keyspace.layout, rest, self.reverse, limit).grouped(self.grouping());
    }

    /// The same, and forgets the parts.
    fn restart(&mut self, rest: Span, limit: Option<u64>) {
        self.continue_at(rest, limit);
        self.parts = Parts::default();
        self.beyond = None;
    }

    /// The options with which partitions are asked.
    fn options(&self) -> Option<v1::ReadOptions> {
        self.past.clone().or_else(|| self.request.options.clone())
    }

    const fn needs_parts(&self) -> bool {
        self.promise.needs_parts() && self.past.is_none()
    }

    /// Notes an answer for the moment of its page. `is_alone`: no other question was under way with it.
    fn note_part(&mut self, covered: &Coverage, answer: &v1::ScanReply, is_alone: bool) {
        if !self.needs_parts() {
            return;
        }

        // A group stands for an unknown number of rows.
        let read = answer.reads.first();
        let returned = read.and_then(|read| read.scan).filter(|_| self.request.delimiter.is_empty());
        let keys = PartKeys::Range(covered.clone(), returned.map(|cost| cost.rows + answer.skipped));
        self.parts.add(PartRead::new(keys, read, is_alone));
    }

    fn note_check(&mut self, covered: &Coverage, answer: &v1::ScanReply) -> Result<(), Error> {
        if self.request.with_checks { self.checks.add(&covered.span, answer) } else { Ok(()) }
    }

    /// After an error, returns whether to ask again, one partition after the other. The moment of a scan with a limit does not
    /// cover the partitions behind its rows, so their errors must not count.
    fn stop_asking_ahead(&mut self) -> bool {
        let may_be_ahead = self.snapshot.is_some() && self.may_end_early() && self.window > 1;
        if may_be_ahead {
            self.progress.cancel_questions();
            self.window_max = 1;
            self.window = 1;
        }
        may_be_ahead
    }

    /// The rows that the limit allows in a page with room for `room`.
    fn rows_wanted(&self, room: usize) -> usize {
        self.progress.limit().map_or(room, |limit| room.min(usize::try_from(limit).unwrap_or(room)))
    }

    /// Completes a page, except for its rows. `left` was left to read before it; only differences, checks and parts need that.
    fn end_page(&mut self, left: Option<Span>, page: &mut PageRows, reply: &mut v1::ScanReply) -> Result<(), Error> {
        self.progress.cancel_questions();
        if let Some(left) = left.as_ref().filter(|_| self.request.with_checks || self.needs_parts()) {
            let passed = match (self.progress.rest(), page.rows.last()) {
                (Some(rest), _) => left.before(&rest, self.reverse),
                (None, Some(last)) if self.progress.limit() == Some(0) => left.through_key(&last.key, self.reverse),
                (None, _) => left.clone(),
            };
            reply.checks = self.checks.take(&passed, self.reverse);
            self.beyond = Some(left.after(&passed, self.reverse));
        }
        if let Some(left) = left.filter(|_| self.request.since.is_some()) {
            self.describe_difference(left, reply)?;
        }
        reply.next_page_token = self.token_after(page);
        if let Some(grouping) = self.grouping().filter(|_| self.request.keys_only) {
            for row in &mut page.rows {
                row.key.truncate(grouping.name(&row.key).unwrap_or(&row.key).len());
            }
        }
        Ok(())
    }

    /// Leaves a part out, and returns what to report about that.
    fn skip(&mut self, part: &Part, map: &Map, error: &Error) -> v1::MissingRange {
        let skipped = self.progress.skip(part.cell).unwrap_or_else(|| part.span.clone());
        let partition = query::partition_at(map, self.keyspace.id, &part.edge);
        v1::MissingRange {
            range: Some(query::range_of_span(&skipped)),
            partition: partition.map_or(0, |(id, _)| id.0),
            error: Some(error.into()),
        }
    }

    /// Most bytes of keys and values in a page.
    fn page_bytes_max(&self) -> usize {
        let allowed = self.allowed_bytes.min(query::PAGE_BYTES_MAX);
        match self.request.page_bytes as usize {
            0 => allowed,
            asked => asked.min(allowed),
        }
    }

    /// Says which keys a page of a difference covers, and which of them it lists. `left` was left to read before the page.
    fn describe_difference(&mut self, left: Span, reply: &mut v1::ScanReply) -> Result<(), Error> {
        let rest = self.progress.rest();
        let covered = Span { start: left.start, end: rest.as_ref().map(|rest| rest.start.clone()).or(left.end) };
        for listed in std::mem::take(&mut self.listed) {
            let span = query::coverage_of_pb(Some(&listed))?.span;
            let part = span.intersect(&covered);
            if !part.is_empty() {
                reply.listed.push(v1::Covered { range: Some(query::range_of_span(&part)), tokens: listed.tokens });
            }
            if rest.as_ref().is_some_and(|rest| rest.overlaps(&span)) {
                self.listed.push(listed);
            }
        }
        reply.covered = Some(v1::Covered { range: Some(query::range_of_span(&covered)), tokens: None });
        Ok(())
    }

    /// The token for the next page; empty if there is none.
    fn token_after(&self, page: &PageRows) -> Bytes {
        let Some(mut rest) = self.progress.rest() else { return Bytes::new() };
        if let Some(row) = page.rows.last().filter(|_| !self.reverse && planted(Bug::PageRepeatsRow)) {
            rest.start = row.key.clone();
        }
        page_token::encode(
            &self.query(),
            &Position { rest, limit: self.progress.limit(), snapshot: self.snapshot_of_tokens() },
        )
    }

    /// The next part to ask for, with the request, when `asked` parts are under way and the page has room for `room`
    /// rows. `None` if the rows that were fetched and those that are expected fill the page: further rows would have to
    /// wait in memory for the next page.
    fn next_part(&mut self, map: &Map, room: usize, asked: usize) -> Option<(Part, Op)> {
        let id = self.keyspace.id;
        let enough = self.rows_wanted(room);
        // The first part that an ordered scan asks for is next in order: its rows are needed in any case.
        let is_ahead = self.sharers == 1 && asked > 0;
        let expected = if is_ahead { self.progress.fetched() + asked * self.part_rows } else { 0 };
        let page_bytes_max = self.page_bytes_max();
        if expected >= enough || is_ahead && asked * self.part_bytes >= page_bytes_max {
            return None;
        }
        let part = self.progress.next_part(|edge| query::partition_at(map, id, edge).map(|(_, span)| span))?;
        let wanted = enough - expected;
        let (page_rows, page_bytes) = match self.sharers {
            1 => (wanted, page_bytes_max),
            sharers => {
                let least = if self.request.delimiter.is_empty() { 0 } else { wanted / GROUPS_SHARE_MIN };
                (share_of(wanted, part.tokens).max(least), page_bytes_max / sharers * 5 / 4 + SHARE_SLACK_BYTES)
            }
        };
        let op = self.request_for(&part, page_rows, page_bytes.min(page_bytes_max));
        Some((part, op))
    }

    /// The request for at most this many rows and bytes of a part.
    fn request_for(&self, part: &Part, rows: usize, bytes: usize) -> Op {
        let mut request = v1::ScanRequest {
            range: Some(query::range_of_span(&part.span)),
            prefix: if self.request.delimiter.is_empty() { Bytes::new() } else { self.request.prefix.clone() },
            packed: true,
            page_rows: rows.clamp(1, query::PAGE_ROWS_MAX as usize) as u32,
            page_bytes: bytes as u32,
            limit: None,
            iterator: 0,
            moment: 0,
            ..self.request.clone()
        };
        if self.past.is_some() {
            request.options.clone_from(&self.past);
        }
        Op::Scan(request)
    }

    /// Learns from the answer of a partition how many partitions to ask ahead.
    fn learn_sizes(&mut self, map: &Map, part: &Part, covered: &Coverage, reply: &v1::ScanReply) {
        if self.keyspace.layout != Layout::Ordered {
            return;
        }
        // Only a partition that was read from end to end tells something about the next ones.
        let is_whole = query::partition_at(map, self.keyspace.id, &part.edge)
            .is_some_and(|(_, partition)| covered.span.contains_span(&partition));
        if is_whole {
            self.window = (self.window * 2).min(self.window_max);
            self.part_rows = reply.rows.len();
            let costs = reply.reads.iter().filter_map(|read| read.scan);
            self.part_bytes = costs.map(|cost| cost.bytes as usize).sum();
        }
    }
}

/// How many of the next `rows` of a hashed keyspace to ask these tokens for: their share, and three standard deviations. One
/// more row shows that the partition has no further row for the page.
fn share_of(rows: usize, tokens: Tokens) -> usize {
    let mean = rows as f64 * ((tokens.last - tokens.first) as f64 / u64::MAX as f64);
    rows.min((mean + 3.0 * mean.sqrt()).ceil() as usize + 1)
}

/// A part, and the answer of its partition. The rows of the answer are still packed.
type Answered = (Part, Result<(Coverage, v1::ScanReply), Error>);

/// The state of a stream of pages.
enum Pages {
    Begin(Box<v1::ScanRequest>),
    Go(Box<Cursor>),
    Ahead(Box<ReadAhead<'static>>),
    End,
}

impl<C: Caller> Router<C> {
    /// Reads one page.
    pub(super) async fn scan(&self, scan: v1::ScanRequest, deadline: Instant) -> Result<v1::ScanReply, Error> {
        let mut cursor = self.open_scan(scan, deadline).await?;
        match cursor.request.hold() {
            v1::HoldAction::Unspecified => self.read_page(&mut cursor, true, deadline).await,
            _ => Box::pin(self.act_on_hold(&cursor, deadline)).await,
        }
    }

    /// As [`Self::scan_pages`]. If each page would be one moment, then all are the same one, however slowly they are taken.
    pub fn iterate(
        &self,
        scan: v1::ScanRequest,
        page_deadline: Duration,
    ) -> impl Stream<Item = Result<v1::ScanReply, Error>> + Send + use<C> {
        self.stream_pages(v1::ScanRequest { iterator: new_iterator(), moment: 0, ..scan }, page_deadline, true)
    }

    /// Reads all pages, each within `page_deadline`. Rows that were fetched ahead are kept for the next page.
    ///
    /// After an error the stream ends. A new scan can then continue with the `next_page_token` of the last page.
    pub fn scan_pages(
        &self,
        scan: v1::ScanRequest,
        page_deadline: Duration,
    ) -> impl Stream<Item = Result<v1::ScanReply, Error>> + Send + use<C> {
        self.stream_pages(scan, page_deadline, false)
    }

    /// With `renews`, the stream keeps the holds of its iterator.
    fn stream_pages(
        &self,
        scan: v1::ScanRequest,
        page_deadline: Duration,
        renews: bool,
    ) -> impl Stream<Item = Result<v1::ScanReply, Error>> + Send + use<C> {
        let begin = (self.clone(), Pages::Begin(Box::new(scan)), None::<Renewal>);
        stream::unfold(begin, move |(router, pages, mut renewal)| {
            Box::pin(async move {
                let (page, pages) = router.turn_page(pages, page_deadline).await?;
                match (&page, &pages, &renewal) {
                    (Ok(page), Pages::Go(cursor), _) if renews => {
                        router.renew_while_read(&mut renewal, &cursor.request, page)
                    }
                    (Ok(page), _, Some(renewal)) => renewal.note(page),
                    _ => {}
                }

                let goes_on = page.as_ref().is_ok_and(|page| !page.next_page_token.is_empty());
                Some((page, if goes_on { (router, pages, renewal) } else { (router, Pages::End, None) }))
            })
        })
    }

    /// The next page of a stream, and its state afterwards.
    async fn turn_page(&self, pages: Pages, time: Duration) -> Option<(Result<v1::ScanReply, Error>, Pages)> {
        let deadline = Instant::now() + time;
        if matches!(pages, Pages::Go(_) | Pages::Ahead(_)) {
            for _ in 0..YIELDS_BETWEEN_PAGES {
                tokio::task::yield_now().await;
            }
        }
        let is_first = matches!(pages, Pages::Begin(_));
        let mut cursor = match pages {
            Pages::End => return None,
            Pages::Ahead(mut ahead) => {
                ahead.set_reach(self.caller().reach());
                let read = |scan, is_awaited| {
                    let router = self.clone();
                    // What is read ahead must fail early enough for another attempt.
                    let deadline = if is_awaited { deadline } else { Instant::now() + time / 2 };
                    async move { router.scan(scan, deadline).await }.boxed()
                };
                return Some((ahead.next(&self.routing().map(), read).await, Pages::Ahead(ahead)));
            }
            Pages::Go(cursor) => cursor,
            Pages::Begin(scan) if scan.hold != 0 => return Some((self.scan(*scan, deadline).await, Pages::End)),
            Pages::Begin(scan) => match self.open_scan(*scan, deadline).await {
                Ok(mut cursor) => {
                    cursor.request.page_rows = cursor.request.page_rows.min(STREAM_PAGE_ROWS_MAX);
                    Box::new(cursor)
                }
                Err(error) => return Some((Err(error), Pages::End)),
            },
        };

        cursor.allowed_bytes = self.caller().page_bytes_max();
        let page = self.read_page(&mut cursor, is_first, deadline).await;
        let Ok(read) = &page else { return Some((page, Pages::End)) };
        cursor.large_pages = if is_large(read) { cursor.large_pages + 1 } else { 0 };
        if cursor.large_pages < LARGE_AFTER_PAGES || !may_read_ahead(&cursor.request, &cursor.keyspace.layout) {
            return Some((page, Pages::Go(cursor)));
        }
        let rest = v1::ScanRequest { page_token: read.next_page_token.clone(), ..cursor.request };
        let ahead = ReadAhead::of_large(rest, self.caller().reach(), read).over(self.caller().round_trip());
        Some((page, Pages::Ahead(Box::new(ahead))))
    }

    /// Page tokens that divide the rest of a scan into at most `parts` scans with about equally many partitions, in its
    /// order. A scan of a hashed keyspace stays whole: it asks all partitions at once anyway.
    ///
    /// # Errors
    /// As a scan. `INVALID_FIELD` if it has a limit, an offset or a delimiter, or `parts` is 0.
    pub async fn split_scan(
        &self,
        scan: v1::ScanRequest,
        parts: usize,
        deadline: Instant,
    ) -> Result<Vec<Bytes>, Error> {
        if parts == 0 {
            return Err(Error::field("parts", "a scan needs at least one part"));
        } else if scan.limit.is_some() {
            return Err(Error::field("limit", "a scan with a limit cannot be split; give each part a scan of its own"));
        } else if scan.offset > 0 {
            return Err(Error::field("offset", "a scan with an offset cannot be split; begin it at a key instead"));
        } else if !scan.delimiter.is_empty() {
            return Err(Error::field("delimiter", "a scan with a delimiter cannot be split: parts would share groups"));
        }
        let token = scan.page_token.clone();
        let cursor = self.open_scan(scan, deadline).await?;
        let Some(rest) = cursor.progress.rest().filter(|_| cursor.keyspace.layout == Layout::Ordered) else {
            return Ok(vec![token]);
        };
        let at = Box::pin(self.snapshot_for_parts(&cursor, deadline)).await?;
        let map = self.routing().map();
        let starts = map.overlapping(cursor.keyspace.id, &rest).skip(1).map(|partition| partition.span.start.clone());
        // Each part renews and releases holds of its own.
        let snapshot = || at.map(|at| Snapshot { at, owner: new_iterator() });
        let token = |rest| page_token::encode(&cursor.query(), &Position { rest, limit: None, snapshot: snapshot() });
        let mut tokens: Vec<Bytes> =
            query::split_span(&rest, &starts.collect::<Vec<_>>(), parts).into_iter().map(token).collect();
        if cursor.reverse {
            tokens.reverse();
        }
        Ok(tokens)
    }

    async fn open_scan(&self, mut scan: v1::ScanRequest, deadline: Instant) -> Result<Cursor, Error> {
        let keyspace = self.keyspace(&scan.keyspace, deadline).await?;
        let whole = query::span_of_query(keyspace.kind, scan.range.as_ref(), &scan.prefix)?;
        query::check_scan(&scan)?;
        let promise = promise_of(&mut scan)?;
        self.wait_for_map_of_session(scan.options.as_ref(), deadline).await?;
        let reverse = scan.order() == v1::Order::Descending;
        let token = std::mem::take(&mut scan.page_token);
        if !token.is_empty() {
            scan.offset = 0;
        }
        query::check_scan_in(keyspace.kind, keyspace.layout, &scan)?;
        if scan.page_rows == 0 {
            scan.page_rows = query::PAGE_ROWS_DEFAULT;
        }
        let sharers = match keyspace.layout {
            Layout::Ordered => 1,
            Layout::Hashed => self.routing().look().partition_count(keyspace.id).max(1),
        };
        let mut cursor = Cursor {
            keyspace,
            progress: RangeProgress::new(keyspace.layout, whole.clone(), reverse, scan.limit)
                .grouped(Grouping::new(&scan.prefix, &scan.delimiter)),
            whole,
            reverse,
            skips: scan.on_partition_failure() == v1::OnPartitionFailure::Skip,
            window: if keyspace.layout == Layout::Hashed { WINDOW_HASHED } else { 1 },
            window_max: WINDOW_ORDERED_MAX,
            sharers,
            part_rows: 0,
            part_bytes: 0,
            listed: Vec::new(),
            checks: OpenChecks::default(),
            large_pages: 0,
            allowed_bytes: self.caller().page_bytes_max(),
            promise,
            parts: Parts::default(),
            beyond: None,
            past: None,
            snapshot: None,
            has_snapshot_tokens: promise == Promise::AllPages
                && scan.options.as_ref().is_some_and(|options| options.snapshot),
            request: scan,
        };
        if !token.is_empty() {
            let position = page_token::decode(&cursor.query(), &token)?;
            cursor.continue_at(position.rest, position.limit);
            if let Some(snapshot) = position.snapshot {
                if cursor.request.with_checks {
                    return Err(Error::field("with_checks", "excludes the page token of a snapshot"));
                }
                cursor.has_snapshot_tokens = true;
                cursor.read_snapshot(snapshot);
            }
        }
        if promise == Promise::AllPages && cursor.snapshot.is_none() && cursor.request.moment != 0 {
            cursor.read_snapshot(Snapshot { at: cursor.request.moment, owner: cursor.owner() });
        }
        Ok(cursor)
    }

    /// A session's range must be divided by a map that has the splits which the session has seen. Otherwise a replica that has
    /// not applied a split would answer for both halves, without the session's writes to the new partition.
    async fn wait_for_map_of_session(&self, options: Option<&v1::ReadOptions>, deadline: Instant) -> Result<(), Error> {
        if !is_in_session(options) {
            return Ok(());
        }
        Box::pin(self.partitions().dispatcher.wait_for_needed_map(options, deadline)).await
    }

    /// Puts a page together from the answers of partitions. `first` has arrived already.
    async fn next_page(
        &self,
        cursor: &mut Cursor,
        mut first: Option<Answered>,
        deadline: Instant,
    ) -> Result<v1::ScanReply, Error> {
        let rows_max = cursor.request.page_rows as usize;
        let (mut page, mut reply) = (PageRows::default(), v1::ScanReply::default());
        let may_pass_on = cursor.progress.fetched() == 0 && cursor.request.delimiter.is_empty();
        // Of each answer, how many rows it had, and their bytes as they came.
        let mut answers = Vec::new();
        let mut details_bytes = 0;
        let is_difference = cursor.request.since.is_some();
        let needs_left = is_difference || cursor.request.with_checks || cursor.needs_parts();
        let left = if needs_left { cursor.progress.rest() } else { None };
        let mut flight = FuturesUnordered::new();
        let mut is_alone = true;
        while !cursor.progress.take_rows(&mut page, rows_max, cursor.page_bytes_max()) && !cursor.progress.is_done() {
            let is_long = is_difference && reply.reads.len() >= DIFFERENCE_ANSWERS_MAX * cursor.sharers;
            if cursor.sharers == 1 && details_bytes >= DETAILS_BYTES_MAX || is_long && cursor.progress.rest() != left {
                break;
            }
            let map = self.routing().map();
            while first.is_none() && flight.len() < cursor.window {
                let next = cursor.next_part(&map, rows_max - page.rows.len(), flight.len());
                let Some((part, op)) = next else { break };
                is_alone = flight.is_empty();
                flight.push(self.scan_part(cursor.keyspace, part, op, cursor.skips, deadline));
            }
            let answered = if first.is_some() { first.take() } else { flight.next().await };
            let (part, result) = answered.ok_or_else(nothing_to_wait_for)?;
            cursor.allowed_bytes = self.caller().page_bytes_max();
            match result {
                Ok((covered, mut answer)) => {
                    unpack_rows(&mut answer)?;
                    cursor.note_part(&covered, &answer, is_alone);
                    cursor.learn_sizes(&map, &part, &covered, &answer);
                    cursor.note_check(&covered, &answer)?;
                    details_bytes += answer.reads.iter().map(Message::encoded_len).sum::<usize>();
                    if cursor.request.packed {
                        answers.push((answer.rows.len(), answer.packed_rows));
                    }
                    cursor.progress.add_answer(part.cell, &covered, answer.rows)?;
                    reply.reads.extend(answer.reads);
                    cursor.listed.extend(answer.listed);
                }
                Err(error) if is_unavailable(error.kind()) && planted(Bug::ScanSkipsSilently) => {
                    cursor.progress.skip(part.cell);
                }
                Err(error) if cursor.skips && is_unavailable(error.kind()) => {
                    let missing = cursor.skip(&part, &map, &error);
                    details_bytes += missing.encoded_len();
                    reply.missing.push(missing);
                }
                Err(_) if cursor.stop_asking_ahead() => flight.clear(),
                Err(error) => return Err(error),
            }
        }
        drop(flight);
        cursor.end_page(left, &mut page, &mut reply)?;
        if cursor.request.packed {
            reply.packed_rows = match answers.as_slice() {
                // The page is exactly the rows of one answer, so their bytes need not be made again.
                [(rows, packed)] if may_pass_on && *rows == page.rows.len() => packed.clone(),
                _ => self.caller().hold(rows::pack(&page.rows)),
            };
        } else {
            reply.rows = page.rows;
        }
        Ok(reply)
    }

    /// Asks one partition for its part of a page.
    async fn scan_part(&self, keyspace: KeyspaceInfo, part: Part, op: Op, skips: bool, deadline: Instant) -> Answered {
        let now = Instant::now();
        // If this partition does not answer and is left out, time must remain for the rest of the page.
        let deadline = if skips { now + deadline.saturating_duration_since(now) / 2 } else { deadline };
        let result = self.read_part(keyspace, &part, op, deadline).await.and_then(|served| match served.result {
            Answer::Scan(mut answer) => {
                for cost in answer.reads.iter_mut().filter_map(|read| read.scan.as_mut()) {
                    cost.attempts = served.attempts;
                    cost.took_us = now.elapsed().as_micros() as u64;
                }
                Ok((query::coverage_of_pb(answer.covered.as_ref())?, answer))
            }
            _ => Err(mismatched()),
        });
        (part, result)
    }

    async fn read_part(
        &self,
        keyspace: KeyspaceInfo,
        part: &Part,
        mut op: Op,
        deadline: Instant,
    ) -> Result<PartitionReply, Error> {
        let locate = |map: &Map, _: &Op| Ok(query::partition_at(map, keyspace.id, &part.edge).map(|(id, _)| id));
        let tokens = (keyspace.layout == Layout::Hashed).then(|| query::tokens_to_pb(&part.tokens)).flatten();
        let read = self.partitions().read(&locate, &mut op, tokens, deadline).await;
        read.map_err(|error| self.name_silent_partition(error, keyspace, part))
    }

    /// The error of a node that has answered names the partition itself.
    pub(super) fn name_silent_partition(&self, error: Error, keyspace: KeyspaceInfo, part: &Part) -> Error {
        let is_silent = matches!(error.kind(), ErrorKind::Unreachable | ErrorKind::DeadlineExceeded);
        let partition = query::partition_at(&self.routing().map(), keyspace.id, &part.edge);
        match partition.filter(|_| is_silent) {
            Some((id, _)) => error.with("partition", id.0),
            None => error,
        }
    }
}

/// Reads the packed rows of an answer into its `rows`.
fn unpack_rows(answer: &mut v1::ScanReply) -> Result<(), Error> {
    answer.rows = rows::unpack(&answer.packed_rows).map_err(|error| damaged(&error))?;
    Ok(())
}

/// A transaction verifies its pages itself, and a page with missing partitions is no state of the keyspace.
fn promise_of(scan: &mut v1::ScanRequest) -> Result<Promise, Error> {
    let skips = scan.on_partition_failure() == v1::OnPartitionFailure::Skip;
    match Promise::of(scan.options.as_mut()) {
        Promise::AllPages if scan.with_checks => Err(Error::field("options.snapshot", "excludes `with_checks`")),
        Promise::EachAnswer if scan.with_checks || skips => Ok(Promise::Separate),
        Promise::EachAnswer if planted(Bug::PagesOfSeveralMoments) => Ok(Promise::EachAnswer),
        Promise::EachAnswer if scan.iterator != 0 || scan.moment != 0 => Ok(Promise::AllPages),
        promise => Ok(promise),
    }
}

fn is_in_session(options: Option<&v1::ReadOptions>) -> bool {
    options.is_some_and(|options| options.consistency() == v1::Consistency::Session)
}

fn nothing_to_wait_for() -> Error {
    Error::new(ErrorKind::Internal, "a scan has nothing to wait for and is not at its end")
}

fn damaged(error: &prost::DecodeError) -> Error {
    Error::new(ErrorKind::Internal, format!("the rows of a page cannot be read: {error}"))
}
