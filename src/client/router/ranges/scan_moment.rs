//! Makes all pages of a scan one moment.
//!
//! The first page is read as usual, and is often the only one. Otherwise the router [finds a time](crate::router::moment) for the
//! range, keeps that page if it is unchanged, and reads the others at the time. Any node can continue the scan: with
//! `ReadOptions.snapshot` the page tokens carry the time, and an iterator sends it as `ScanRequest.moment`.

use super::{
    Cursor, Steps,
    holds::{CHANGE_MAX, OWNER_MIN, new_iterator},
    page_moment::PageReading,
};
use crate::{
    progress::page_token::{self, Position, Snapshot},
    query,
    router::{
        Router,
        caller::Caller,
        moment::{self, KeyScope, PartRead, Promise, Reading as _, TimeSearch, halfway_to},
        replicas::is_unavailable,
    },
};
use futures_util::{
    FutureExt as _, StreamExt as _,
    future::{BoxFuture, join},
    stream,
};
use meridian_base::{
    error::{Error, ErrorKind},
    key::{Layout, PartitionId, Span, Version, hex},
};
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use tokio::time::{Instant, timeout_at};

/// Partitions that a scan with a limit counts at the same time.
const COUNTED_AT_ONCE: usize = 8;
/// A scan with a limit holds its whole range if the counted rows were deleted this often.
const COUNTS_MAX: usize = 3;
/// How often a caller that has shown no row yet begins a scan again: see [`may_restart`].
pub const SCAN_RESTARTS_MAX: usize = 2;
/// The fact of an error that has the page token at which a scan has lost its moment.
const CURSOR_FACT: &str = "cursor";

impl Cursor {
    pub(super) fn scope(&self, keys: Span) -> KeyScope {
        KeyScope { keyspace: self.keyspace, name: self.request.keyspace.clone(), keys }
    }

    pub(super) const fn hold(&self, Snapshot { at, owner }: Snapshot) -> v1::ScanHold {
        v1::ScanHold { owner, at, descending: self.reverse, release: false }
    }

    /// The owner of its holds. 0: it is a part of a loop, and must not release them.
    pub(super) fn owner(&self) -> u64 {
        if self.request.iterator == 0 { 0 } else { self.request.iterator.max(OWNER_MIN) }
    }

    /// Reads all further pages at the time of a snapshot.
    pub(super) fn read_snapshot(&mut self, snapshot: Snapshot) {
        self.promise = Promise::AllPages;
        self.past = Some(v1::ReadOptions { at: snapshot.at, ..Default::default() });
        self.snapshot = Some(snapshot);
        self.request.moment = snapshot.at;
    }

    /// Whether it can end long before its range does.
    pub(super) const fn may_end_early(&self) -> bool {
        self.request.limit.is_some() && matches!(self.keyspace.layout, Layout::Ordered)
    }
}

impl<C: Caller> Router<C> {
    /// Reads the next page of a cursor whose pages are one moment together.
    pub(super) async fn page_of_moment(
        &self,
        cursor: &mut Cursor,
        is_first: bool,
        deadline: Instant,
    ) -> Result<v1::ScanReply, Error> {
        let mut page = match cursor.snapshot {
            Some(_) => self.read_at_moment(cursor, is_first, deadline).await?,
            None => self.first_of_moment(cursor, deadline).await?,
        };
        let Some(snapshot) = cursor.snapshot else { return Ok(page) };

        // The first page must tell the moment, even if no partition has answered for it.
        if page.reads.is_empty() {
            page.reads.push(v1::ReadInfo::default());
        }
        moment::label_as_present(&mut page.reads, cursor.target().level, snapshot.at);

        if page.next_page_token.is_empty() {
            let held = self.keys_held_for(cursor, &page);
            self.release(cursor, held, snapshot).await;
        } else if cursor.has_snapshot_tokens {
            self.renew_if_due(cursor, snapshot);
        }
        Ok(page)
    }

    async fn read_at_moment(
        &self,
        cursor: &mut Cursor,
        is_first: bool,
        deadline: Instant,
    ) -> Result<v1::ScanReply, Error> {
        let position =
            cursor.progress.rest().map(|rest| Position { rest, limit: cursor.progress.limit(), snapshot: None });
        self.read_parts(cursor, is_first, deadline).await.map_err(|error| match position {
            Some(position) if error.kind() == ErrorKind::HistoryCompacted => {
                moment_forgotten(&error, &page_token::encode(&cursor.query(), &position))
            }
            _ => error,
        })
    }

    /// Reads the first page, and gives the cursor a snapshot if others follow.
    async fn first_of_moment(&self, cursor: &mut Cursor, deadline: Instant) -> Result<v1::ScanReply, Error> {
        let may_skip = cursor.skips;
        let mut reading = PageReading::new(self, cursor, true, deadline);
        if may_skip {
            return Box::pin(self.open_and_read(reading, None)).await;
        }
        if let Some(answer) = self.read_if_contended(&mut reading).await {
            return match is_last_page(&answer) {
                true => reading.finish(answer),
                false => Box::pin(self.open_and_read(reading, None)).await,
            };
        }

        let (answer, parts) = reading.read().await?;
        if !is_last_page(&answer) {
            return Box::pin(self.open_and_read(reading, Some((answer, parts)))).await;
        }

        // Read again, the rows may no longer fit into one page.
        let answer = self.make_one_moment(&mut reading, answer, parts).await?;
        if is_last_page(&answer) { reading.finish(answer) } else { Box::pin(self.open_and_read(reading, None)).await }
    }

    /// Finds the moment of a scan, and returns its first page. `read` is that page as it was before, with its parts.
    async fn open_and_read(
        &self,
        mut reading: PageReading<'_, C>,
        read: Option<(Answer, Vec<PartRead>)>,
    ) -> Result<v1::ScanReply, Error> {
        let deadline = reading.deadline();
        reading.rewind();
        let Some((snapshot, held)) = self.open_unless_degraded(reading.cursor, deadline).await? else {
            return self.read_degraded(reading).await;
        };

        // The partitions learn the time while the first page is checked.
        let told = self.tell_moment(reading.cursor, held, snapshot, deadline);
        if reading.cursor.has_snapshot_tokens {
            self.partitions().renewed.take_turn(snapshot.owner);
        }
        let (page, ()) = join(self.keep_or_read(reading, read, snapshot), told).await;
        page
    }

    /// Tells the partitions of the `held` keys the time of a scan, so that they keep its rows beyond their history.
    fn tell_moment<'a>(
        &'a self,
        cursor: &Cursor,
        held: Span,
        snapshot: Snapshot,
        deadline: Instant,
    ) -> BoxFuture<'a, ()> {
        let scope = cursor.scope(held);
        let hold = cursor.hold(snapshot);
        Box::pin(async move { self.change_holds(&scope, hold, deadline.min(Instant::now() + CHANGE_MAX)).await })
    }

    async fn keep_or_read(
        &self,
        reading: PageReading<'_, C>,
        read: Option<(Answer, Vec<PartRead>)>,
        snapshot: Snapshot,
    ) -> Result<v1::ScanReply, Error> {
        let is_unchanged = match &read {
            Some((_, parts)) => self.are_of_time(&reading, parts, snapshot.at).await?,
            None => false,
        };
        let deadline = reading.deadline();
        let cursor = reading.cursor;
        cursor.read_snapshot(snapshot);

        let Some((Answer::Scan(mut page), _)) = read.filter(|_| is_unchanged) else {
            return self.read_at_moment(cursor, true, deadline).await;
        };
        let next = page_token::decode(&cursor.query(), &page.next_page_token)?;
        cursor.restart(next.rest.clone(), next.limit);
        cursor.request.offset = 0;
        page.next_page_token =
            page_token::encode(&cursor.query(), &Position { snapshot: cursor.snapshot_of_tokens(), ..next });
        Ok(page)
    }

    /// As [`Self::open_snapshot`]. `None` if that is not possible, and the caller prefers a weaker answer.
    async fn open_unless_degraded(
        &self,
        cursor: &Cursor,
        deadline: Instant,
    ) -> Result<Option<(Snapshot, Span)>, Error> {
        if !cursor.target().degrades {
            return self.open_snapshot(cursor, deadline).await.map(Some);
        }
        let until = halfway_to(deadline);
        match timeout_at(until, self.open_snapshot(cursor, until)).await {
            Ok(Err(error)) if is_unavailable(error.kind()) => Ok(None),
            Ok(opened) => opened.map(Some),
            Err(_late) => Ok(None),
        }
    }

    /// Reads this page and the later ones each at a moment of its own.
    async fn read_degraded(&self, mut reading: PageReading<'_, C>) -> Result<v1::ScanReply, Error> {
        reading.cursor.promise = Promise::EachAnswer;
        reading.cursor.request.iterator = 0;
        let mut answer = self.read_one_moment(&mut reading).await?;
        moment::label_as_degraded(&mut answer);
        reading.finish(answer)
    }

    /// Finds a moment for the keys that a cursor has left. Also returns the keys that are held for it.
    pub(super) async fn open_snapshot(&self, cursor: &Cursor, deadline: Instant) -> Result<(Snapshot, Span), Error> {
        let owner = Some(cursor.owner()).filter(|owner| *owner != 0).unwrap_or_else(new_iterator);
        let rest = cursor.rest();
        let counts_rows = cursor.may_end_early() && cursor.request.delimiter.is_empty() && cursor.request.hold == 0;
        let wanted = cursor.progress.limit().filter(|_| counts_rows);

        // A scan with a limit neither needs nor pauses the partitions behind its rows.
        if let Some(wanted) = wanted.map(|limit| limit.saturating_add(cursor.request.offset)) {
            for _ in 0..COUNTS_MAX {
                let keys = self.keys_with_rows(cursor, &rest, wanted, deadline).await?;
                if keys == rest {
                    break;
                }
                let at = self.moment_of_keys(cursor, keys.clone(), owner, deadline).await?;
                if self.count_keys(cursor, &keys, at, deadline).await? >= wanted {
                    return Ok((Snapshot { at, owner }, keys));
                }
            }
        }

        let at = self.moment_of_keys(cursor, rest.clone(), owner, deadline).await?;
        Ok((Snapshot { at, owner }, rest))
    }

    async fn moment_of_keys(
        &self,
        cursor: &Cursor,
        keys: Span,
        owner: u64,
        deadline: Instant,
    ) -> Result<Version, Error> {
        // A node of release 0.8 answers this with rows, so it asks for one key.
        let open = v1::ScanRequest {
            keyspace: cursor.request.keyspace.clone(),
            range: Some(query::range_of_span(&keys)),
            order: cursor.request.order,
            limit: Some(1),
            keys_only: true,
            iterator: owner,
            hold: v1::HoldAction::Open as i32,
            ..Default::default()
        };
        let search = TimeSearch {
            scopes: vec![cursor.scope(keys)],
            left_out: &[],
            not_before: 0,
            hold: Some(cursor.hold(Snapshot { at: 0, owner })),
            request: Op::Scan(open),
            steps: &Steps::until(deadline),
        };
        Box::pin(self.find_moment(&search)).await
    }

    /// The first keys of `rest`, up to the end of the partition with which they have `wanted` rows now.
    async fn keys_with_rows(
        &self,
        cursor: &Cursor,
        rest: &Span,
        wanted: u64,
        deadline: Instant,
    ) -> Result<Span, Error> {
        let spans = cursor.spans_to_count(&self.routing().map(), rest, usize::MAX - 1);
        let count = |span: Span| async move { (self.count_keys(cursor, &span, 0, deadline).await, span) }.boxed();
        let mut counts = stream::iter(spans).map(count).buffered(COUNTED_AT_ONCE).boxed();

        let mut rows = 0;
        while let Some((count, span)) = counts.next().await {
            rows += count?;
            if rows >= wanted {
                return Ok(rest.before(&rest.after(&span, cursor.reverse), cursor.reverse));
            }
        }
        Ok(rest.clone())
    }

    /// The rows of some keys at a time, or with 0 at present.
    async fn count_keys(&self, cursor: &Cursor, keys: &Span, at: Version, deadline: Instant) -> Result<u64, Error> {
        let options = Some(v1::ReadOptions { at, ..Default::default() });
        let count = v1::CountRequest { keyspace: cursor.request.keyspace.clone(), options, ..Default::default() };
        Ok(self.count_parts(cursor.keyspace, keys, &count, &Steps::until(deadline)).await?.total.count)
    }

    /// The keys whose partitions have holds for a scan that ends with this page.
    fn keys_held_for(&self, cursor: &Cursor, last: &v1::ScanReply) -> Span {
        let map = self.routing().map();
        let read = last.reads.iter().filter_map(|read| map.partition(PartitionId(read.partition)));
        let behind = read.map(|partition| cursor.whole.after(&partition.span, cursor.reverse));
        match behind.reduce(|one, other| one.intersect(&other)).filter(|_| cursor.may_end_early()) {
            Some(behind) => cursor.whole.before(&behind, cursor.reverse),
            None => cursor.whole.clone(),
        }
    }

    async fn release(&self, cursor: &Cursor, keys: Span, snapshot: Snapshot) {
        self.partitions().renewed.forget(snapshot.owner);
        let hold = v1::ScanHold { release: true, ..cursor.hold(snapshot) };
        self.change_holds(&cursor.scope(keys), hold, Instant::now() + CHANGE_MAX).await;
    }

    /// Answers a request with `ScanRequest.hold`.
    pub(super) async fn act_on_hold(&self, cursor: &Cursor, deadline: Instant) -> Result<v1::ScanReply, Error> {
        let mut reply = v1::ScanReply::default();
        match (cursor.request.hold(), cursor.snapshot) {
            (v1::HoldAction::Open, None) if cursor.owner() != 0 => {
                let opened = match cursor.promise {
                    Promise::AllPages => self.open_unless_degraded(cursor, deadline).await?,
                    _ => None,
                };
                if let Some((snapshot, held)) = opened {
                    self.tell_moment(cursor, held, snapshot, deadline).await;
                    reply.reads.push(v1::ReadInfo { moment: snapshot.at, one_moment: true, ..Default::default() });
                }
            }
            (v1::HoldAction::Renew, Some(snapshot)) if snapshot.owner != 0 => {
                // The answer must reach the client, even if a partition is silent.
                self.change_holds(&cursor.scope(cursor.rest()), cursor.hold(snapshot), halfway_to(deadline)).await;
            }
            (v1::HoldAction::Release, Some(snapshot)) if snapshot.owner != 0 => {
                self.release(cursor, cursor.whole.clone(), snapshot).await;
            }
            _ => {
                return Err(Error::field(
                    "hold",
                    "needs the `iterator` and the `moment` of a scan, or the token of a snapshot",
                ));
            }
        }
        Ok(reply)
    }

    /// The snapshot of a scan that is divided into parts, if it asks for one.
    pub(super) async fn snapshot_for_parts(
        &self,
        cursor: &Cursor,
        deadline: Instant,
    ) -> Result<Option<Version>, Error> {
        if !cursor.has_snapshot_tokens || cursor.snapshot.is_some() {
            return Ok(cursor.snapshot_of_tokens().map(|snapshot| snapshot.at));
        }
        let (snapshot, held) = self.open_snapshot(cursor, deadline).await?;
        self.tell_moment(cursor, held, snapshot, deadline).await;
        Ok(Some(snapshot.at))
    }
}

fn is_last_page(answer: &Answer) -> bool {
    matches!(answer, Answer::Scan(page) if page.next_page_token.is_empty())
}

/// The error of a page whose rows may have changed. `cursor` continues the scan at a new moment.
fn moment_forgotten(cause: &Error, cursor: &[u8]) -> Error {
    let message = format!("the scan cannot go on at its moment: {}", cause.message);
    let next = "scan again, or continue at the cursor with newer rows; `history.bytes_max` limits the changed rows that \
                nodes keep for scans, and with `separate_moments` a scan needs none";
    Error::new(ErrorKind::HistoryCompacted, message).with("next", next).with(CURSOR_FACT, hex(cursor))
}

/// Whether a scan has failed because its moment was forgotten, and would get a new one if it began again.
#[must_use]
pub fn may_restart(scan: &v1::ScanRequest, error: &Error) -> bool {
    let has_cursor = error.metadata.iter().any(|(name, _)| name == CURSOR_FACT);
    error.kind() == ErrorKind::HistoryCompacted && has_cursor && page_token::snapshot_of(&scan.page_token).is_none()
}
