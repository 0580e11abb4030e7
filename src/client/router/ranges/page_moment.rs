//! Makes each page of a scan [one moment](crate::router::moment).

use super::Cursor;
use crate::{
    progress::page_token::{self, Position},
    router::{
        Router,
        caller::Caller,
        mismatched,
        moment::{self, Keys, PartRead, Promise, Reading, Target},
    },
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use meridian_base::{
    error::Error,
    key::{Layout, Span},
};
use meridian_map::Map;
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use tokio::time::Instant;

/// One page, which can be read again from its beginning.
pub(super) struct PageReading<'a, C: Caller> {
    router: &'a Router<C>,
    pub(super) cursor: &'a mut Cursor,
    /// The keys, the limit and the offset that were left before the page.
    rest: Span,
    limit: Option<u64>,
    offset: u64,
    /// Whether the cursor has fetched nothing ahead.
    is_first: bool,
    /// How often the page was begun.
    reads: u32,
    /// Whether a node was asked for the whole page.
    was_handed_over: bool,
    deadline: Instant,
}

impl<'a, C: Caller> PageReading<'a, C> {
    pub(super) fn new(router: &'a Router<C>, cursor: &'a mut Cursor, is_first: bool, deadline: Instant) -> Self {
        let rest = cursor.rest();
        let limit = cursor.progress.limit();
        let offset = cursor.request.offset;
        Self { router, cursor, rest, limit, offset, is_first, reads: 0, was_handed_over: false, deadline }
    }

    /// Moves the cursor back to the beginning of the page.
    pub(super) fn rewind(&mut self) {
        self.cursor.restart(self.rest.clone(), self.limit);
        self.cursor.request.offset = self.offset;
        self.is_first = true;
    }

    /// Moves the cursor behind the page that was chosen, if it has read others.
    pub(super) fn finish(self, answer: Answer) -> Result<v1::ScanReply, Error> {
        let Answer::Scan(page) = answer else { return Err(mismatched()) };
        if (self.reads > 1 || self.was_handed_over) && !page.next_page_token.is_empty() {
            let next = page_token::decode(&self.cursor.query(), &page.next_page_token)?;
            self.cursor.restart(next.rest, next.limit);
            self.cursor.request.offset = 0;
        }
        Ok(page)
    }
}

impl<C: Caller> Reading for PageReading<'_, C> {
    fn target(&self) -> Target {
        self.cursor.target()
    }

    fn deadline(&self) -> Instant {
        self.deadline
    }

    fn fingerprint(&self) -> u64 {
        let v1::ScanRequest { page_rows, delimiter, .. } = &self.cursor.request;
        let mut hasher = DefaultHasher::new();
        (self.cursor.keyspace.id, &self.rest.start, &self.rest.end).hash(&mut hasher);
        (self.limit, self.offset, self.cursor.reverse, page_rows, delimiter).hash(&mut hasher);
        hasher.finish()
    }

    fn keys(&self, map: &Map, partitions: usize) -> Keys {
        let Cursor { keyspace, reverse, .. } = *self.cursor;
        let mut ahead = map.overlapping(keyspace.id, &self.rest);
        let first_unneeded = match keyspace.layout {
            Layout::Hashed => None,
            Layout::Ordered if reverse => ahead.nth_back(partitions),
            Layout::Ordered => ahead.nth(partitions),
        };
        let before = |partition: &Span| self.rest.after(partition, !reverse);
        Keys::Range(first_unneeded.map_or_else(|| self.rest.clone(), |partition| before(&partition.span)))
    }

    fn read(&mut self) -> BoxFuture<'_, Result<(Answer, Vec<PartRead>), Error>> {
        Box::pin(async move {
            if self.reads > 0 {
                self.rewind();
            }
            self.reads += 1;

            let page = self.router.read_parts(self.cursor, self.is_first, self.deadline).await?;
            let beyond = self.cursor.beyond.take();
            Ok((Answer::Scan(page), self.cursor.parts.take_page(beyond.as_ref())))
        })
    }

    fn request(&mut self) -> Option<Op> {
        // A node ignores the offset of a request with a token.
        let is_at_start = self.rest == self.cursor.whole && self.limit == self.cursor.request.limit;
        if !is_at_start && (self.offset > 0 || self.rest.is_empty()) {
            return None;
        }

        let position = Position { rest: self.rest.clone(), limit: self.limit, snapshot: None };
        let page_token = if is_at_start { Bytes::new() } else { page_token::encode(&self.cursor.query(), &position) };
        let options = moment::options_for_node(self.cursor.request.options.as_ref());
        self.was_handed_over = true;
        let scan =
            v1::ScanRequest { page_token, offset: self.offset, options, iterator: 0, ..self.cursor.request.clone() };
        Some(Op::Scan(scan))
    }
}

impl Cursor {
    pub(super) fn target(&self) -> Target {
        Target::new(self.keyspace, &self.request.keyspace, self.request.options.as_ref())
    }
}

impl<C: Caller> Router<C> {
    /// Reads the next page of a cursor. If it has no token, the cursor must not be used again.
    pub(super) async fn read_page(
        &self,
        cursor: &mut Cursor,
        is_first: bool,
        deadline: Instant,
    ) -> Result<v1::ScanReply, Error> {
        let is_one_moment = match cursor.promise {
            Promise::EachAnswer => {
                let mut reading = PageReading::new(self, cursor, is_first, deadline);
                let answer = self.read_one_moment(&mut reading).await?;
                return reading.finish(answer);
            }
            Promise::AllPages => return Box::pin(self.page_of_moment(cursor, is_first, deadline)).await,
            // A replica may answer a difference with newer rows.
            Promise::AtTime => cursor.request.since.is_none(),
            Promise::Separate => false,
        };

        let mut page = Box::pin(self.read_parts(cursor, is_first, deadline)).await?;
        page.reads.iter_mut().for_each(|read| read.one_moment = is_one_moment);
        Ok(page)
    }

    /// Reads a page as the options of the cursor say, whatever its moments are.
    pub(super) async fn read_parts(
        &self,
        cursor: &mut Cursor,
        is_first: bool,
        deadline: Instant,
    ) -> Result<v1::ScanReply, Error> {
        match is_first {
            true => self.first_page(cursor, deadline).await,
            false => Box::pin(self.next_page(cursor, None, deadline)).await,
        }
    }
}
