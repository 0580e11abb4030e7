//! Finds out where the next pages of a scan begin, so that several pages of one partition can be read at once.
//!
//! The request for a page needs the last key of the page before, so a long link carries one page in each round trip. The
//! sampler goes ahead of the scan and reads only keys, 10,000 at a time. It keeps one key for each page.
//!
//! These keys only divide the range. If rows change meanwhile, a part takes two pages, or has fewer rows.

use crate::query;
use bytes::Bytes;
use meridian_base::key::Span;
use meridian_proto::v1;
use std::collections::VecDeque;

/// The sampler reads on when it knows fewer bounds than this.
const BOUNDS_AHEAD: usize = 16;

/// The bounds between the next pages of one scan.
pub(super) struct KeySampler {
    /// The next request. `None`: there are no more keys, or a request has failed.
    request: Option<v1::ScanRequest>,
    is_asking: bool,
    has_failed: bool,
    rows_per_part: usize,
    /// Rows since the last bound.
    rows: usize,
    bounds: VecDeque<Bytes>,
}

impl KeySampler {
    /// For the `rest` of a scan whose pages have this many rows. The scan waits for the first answer, so that has only the
    /// keys of `first_pages`.
    pub(super) fn new(scan: &v1::ScanRequest, rest: &Span, page_rows: usize, first_pages: usize) -> Self {
        let rows_per_part = rows_per_part(page_rows);
        let eventual = v1::ReadOptions { consistency: v1::Consistency::Eventual as i32, ..Default::default() };
        let request = v1::ScanRequest {
            keyspace: scan.keyspace.clone(),
            range: Some(query::range_of_span(rest)),
            order: scan.order,
            keys_only: true,
            page_rows: (first_pages * rows_per_part + 1).min(query::PAGE_ROWS_MAX as usize) as u32,
            options: Some(eventual),
            ..Default::default()
        };
        Self {
            request: Some(request),
            is_asking: false,
            has_failed: false,
            rows_per_part,
            rows: 0,
            bounds: VecDeque::new(),
        }
    }

    /// Says how many rows fit into the latest page. It counts for the keys that are read from now on.
    pub(super) fn set_page_rows(&mut self, page_rows: usize) {
        self.rows_per_part = rows_per_part(page_rows);
    }

    /// The request to send now, if any. Pass its answer to [`Self::receive`].
    pub(super) fn ask(&mut self) -> Option<v1::ScanRequest> {
        let request = self.request.as_ref().filter(|_| !self.is_asking && self.bounds.len() < BOUNDS_AHEAD)?;
        self.is_asking = true;
        Some(request.clone())
    }

    /// Takes the answer, or `None` after an error.
    pub(super) fn receive(&mut self, page: Option<v1::ScanReply>) {
        self.has_failed = page.is_none();
        let v1::ScanReply { rows, next_page_token: page_token, .. } = page.unwrap_or_default();
        for row in rows {
            if self.rows >= self.rows_per_part {
                self.bounds.push_back(row.key);
                self.rows = 0;
            }
            self.rows += 1;
        }
        let request = self.request.take().filter(|_| !page_token.is_empty());
        self.request =
            request.map(|request| v1::ScanRequest { page_token, page_rows: query::PAGE_ROWS_MAX, ..request });
        self.is_asking = false;
    }

    /// The next bound, in the order of the scan.
    pub(super) fn next_bound(&mut self) -> Option<Bytes> {
        self.bounds.pop_front()
    }

    /// Whether the keys after the last bound that was taken fit into one page.
    pub(super) fn has_reached_end(&self) -> bool {
        !self.has_more() && !self.has_failed
    }

    /// Whether more bounds may follow.
    pub(super) fn has_more(&self) -> bool {
        self.request.is_some() || !self.bounds.is_empty()
    }
}

/// Leaves some room, so that one page reaches the end of its part.
fn rows_per_part(page_rows: usize) -> usize {
    (page_rows * 9 / 10).max(1)
}
