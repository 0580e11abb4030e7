//! The first page of a scan, which is often its only one, and which skips the rows of its offset.
//!
//! An ordered scan first asks the partition at its leading edge for everything. If that answer completes the scan, it is passed on
//! with its rows still packed.
//!
//! That partition skips as many rows of an offset as it has. The next partitions are counted, several at a time, until one has
//! more rows than are left to skip. That one is then the leading edge. A hashed keyspace has no positions, so its keys are read.

use super::{Answered, Cursor, Steps, is_in_session, totals::Counted, unpack_rows};
use crate::{
    progress::range::{Coverage, Part},
    query,
    router::{Router, caller::Caller, mismatched},
};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream::FuturesOrdered};
use meridian_base::{
    error::{Error, ErrorKind},
    key::{Layout, Span},
};
use meridian_map::{Map, Partition};
use meridian_proto::v1;
use tokio::time::Instant;

/// An offset counts this many partitions at once, and then this many times more in each round.
const COUNTED_FIRST: usize = 4;
/// Most partitions that an offset counts at once.
const COUNTED_MAX: usize = 256;

impl Cursor {
    /// Whether the answer of one partition can be a page as it is.
    fn may_pass_answer_on(&self) -> bool {
        let v1::ScanRequest { with_checks, since, delimiter, .. } = &self.request;
        self.keyspace.layout == Layout::Ordered
            && !self.skips
            && !with_checks
            && since.is_none()
            && delimiter.is_empty()
    }

    /// The keys of `rest` in each of its next partitions. The last partition is left out, because it is asked for rows anyway.
    pub(super) fn spans_to_count(&self, map: &Map, rest: &Span, most: usize) -> Vec<Span> {
        let partitions = map.overlapping(self.keyspace.id, rest);
        let keys = |partition: &Partition| partition.span.intersect(rest);
        let mut spans: Vec<Span> = match self.reverse {
            true => partitions.rev().take(most + 1).map(keys).collect(),
            false => partitions.take(most + 1).map(keys).collect(),
        };
        spans.pop();
        spans
    }
}

impl<C: Caller> Router<C> {
    /// Reads the page of a new cursor. If the page has no token, the cursor must not be used again.
    pub(super) async fn first_page(&self, cursor: &mut Cursor, deadline: Instant) -> Result<v1::ScanReply, Error> {
        // The reads that have only skipped rows.
        let mut reads = Vec::new();
        let mut first = None;
        if cursor.may_pass_answer_on() {
            first = self.ask_leading_edge(cursor, &mut reads, deadline).await?;
        } else if cursor.request.offset > 0 {
            Box::pin(self.skip_keys(cursor, &mut reads, deadline)).await?;
        }
        let mut page = match first {
            Some((_, Ok((covered, mut answer)))) if completes(cursor, &covered, &answer) => {
                // Most scans end here with their only part, which needs no verify.
                if !cursor.parts.is_empty() {
                    cursor.note_part(&covered, &answer, true);
                }
                cursor.progress.count_returned(returned_rows(&answer).unwrap_or(0));
                if !cursor.request.packed {
                    unpack_rows(&mut answer)?;
                    answer.packed_rows = Bytes::new();
                }
                v1::ScanReply { covered: None, skipped: 0, ..answer }
            }
            first => Box::pin(self.next_page(cursor, first, deadline)).await?,
        };
        if !reads.is_empty() {
            page.reads.splice(..0, reads);
        }
        Ok(page)
    }

    /// Returns the first answer that has no offset left to skip, or has failed. `None`: the range ends before.
    async fn ask_leading_edge(
        &self,
        cursor: &mut Cursor,
        reads: &mut Vec<v1::ReadInfo>,
        deadline: Instant,
    ) -> Result<Option<Answered>, Error> {
        let rows = cursor.rows_wanted(cursor.request.page_rows as usize);
        while !cursor.progress.is_done()
            && let Some(part) = self.leading_part(cursor)
        {
            let op = cursor.request_for(&part, rows, cursor.page_bytes_max());
            let (part, result) = self.scan_part(cursor.keyspace, part, op, false, deadline).await;
            if cursor.request.offset == 0 {
                return Ok(Some((part, result)));
            }
            let (covered, answer) = result?;
            cursor.request.offset = cursor.request.offset.checked_sub(answer.skipped).ok_or_else(mismatched)?;
            if cursor.request.offset == 0 {
                return Ok(Some((part, Ok((covered, answer)))));
            }
            if !answer.packed_rows.is_empty() {
                return Err(mismatched());
            }
            cursor.progress.add_answer(part.cell, &covered, Vec::new())?;
            cursor.note_part(&covered, &answer, true);
            reads.extend(answer.reads);
            // A partition that has to read the skipped keys stops early. Counting it would read them twice.
            let asked = query::partition_at(&self.routing().map(), cursor.keyspace.id, &part.edge);
            if asked.zip(cursor.progress.rest()).is_some_and(|((_, bounds), rest)| !bounds.overlaps(&rest)) {
                Box::pin(self.skip_partitions(cursor, reads, deadline)).await?;
            }
        }
        Ok(None)
    }

    /// All keys that are left, so that a partition answers at one moment even if the map lacks its merge. In a session, only
    /// the keys of the first partition: see [`Self::wait_for_map_of_session`].
    fn leading_part(&self, cursor: &mut Cursor) -> Option<Part> {
        let map = is_in_session(cursor.request.options.as_ref()).then(|| self.routing().map());
        cursor.progress.next_part(|edge| Some(query::partition_at(map.as_ref()?, cursor.keyspace.id, edge)?.1))
    }

    /// Passes the next partitions while the offset skips all their rows. Does not wait for the partitions behind them.
    async fn skip_partitions(
        &self,
        cursor: &mut Cursor,
        reads: &mut Vec<v1::ReadInfo>,
        deadline: Instant,
    ) -> Result<(), Error> {
        let keyspace = cursor.request.keyspace.clone();
        let request = &v1::CountRequest { keyspace, options: cursor.options(), ..Default::default() };
        let steps = &Steps::until(deadline);
        let keyspace = cursor.keyspace;
        let count = |span: Span| async move {
            self.count_parts(keyspace, &span, request, steps).await.map(|counted| (span, counted))
        };
        let mut window = COUNTED_FIRST;
        while let Some(rest) = cursor.progress.rest() {
            let spans = cursor.spans_to_count(&self.routing().map(), &rest, window);
            if spans.is_empty() {
                break;
            }
            let mut counts: FuturesOrdered<_> = spans.into_iter().map(count).collect();
            while let Some(counted) = counts.next().await {
                let (span, Counted { total, parts }) = match counted {
                    // The forgotten changes may lie behind the page.
                    Err(error) if error.kind() == ErrorKind::HistoryCompacted => return Ok(()),
                    counted => counted?,
                };
                let Some(left) = cursor.request.offset.checked_sub(total.count) else { return Ok(()) };
                cursor.request.offset = left;
                cursor.continue_at(rest.after(&span, cursor.reverse), cursor.request.limit);
                reads.extend(total.reads);
                if cursor.needs_parts() {
                    parts.into_iter().for_each(|part| cursor.parts.add(part));
                }
            }
            window = (window * COUNTED_FIRST).min(COUNTED_MAX);
        }
        Ok(())
    }

    /// Reads the keys that the offset skips, and continues behind them.
    async fn skip_keys(
        &self,
        cursor: &mut Cursor,
        reads: &mut Vec<v1::ReadInfo>,
        deadline: Instant,
    ) -> Result<(), Error> {
        let limit = Some(std::mem::take(&mut cursor.request.offset));
        let request = v1::ScanRequest {
            limit,
            keys_only: true,
            packed: false,
            page_rows: query::PAGE_ROWS_MAX,
            page_bytes: 0,
            options: cursor.options(),
            ..cursor.request.clone()
        };
        let mut keys = self.open_scan(request, deadline).await?;
        std::mem::swap(&mut keys.parts, &mut cursor.parts);
        let mut last = None;
        while !keys.progress.is_done() {
            let mut page = self.next_page(&mut keys, None, deadline).await?;
            last = page.rows.pop();
            reads.extend(page.reads);
        }
        std::mem::swap(&mut keys.parts, &mut cursor.parts);

        match last.filter(|_| keys.progress.limit() == Some(0)) {
            Some(last) => cursor.continue_at(cursor.whole.after_key(&last.key, cursor.reverse), cursor.request.limit),
            // The range has ended. The limit of `keys` is not that of the scan.
            None => cursor.continue_at(cursor.whole.after(&cursor.whole, false), cursor.request.limit),
        }
        Ok(())
    }
}

/// Whether the answer of a partition has all rows that the scan may still return.
fn completes(cursor: &Cursor, covered: &Coverage, answer: &v1::ScanReply) -> bool {
    returned_rows(answer).is_some_and(|rows| Some(rows) == cursor.progress.limit())
        || cursor.progress.rest().is_some_and(|rest| covered.span.contains_span(&rest))
}

/// The number of rows in the answer of a partition, which may be packed.
fn returned_rows(answer: &v1::ScanReply) -> Option<u64> {
    Some(answer.reads.first()?.scan?.rows)
}
