//! Reads a range page by page: [`Store::scan`] reads one page of the part that lies in this partition.
//!
//! A count reads no rows: the tree knows how many lie between two keys. So it covers its whole part at one moment. Only a
//! count of some of the partition's tokens has to look at each key, and comes in pages like a scan.

use super::Store;
use crate::bounds::{NotOwned, Part};
use crate::table::StoredRow;
use bytes::Bytes;
use meridian_base::key::{Layout, Span, Tokens, Version, successor};
use std::ops::ControlFlow::{Break, Continue};

/// Most rows that are looked at for one page, whatever its limits are. Writers wait while a page is read, so this
/// bounds how long they wait.
pub const SCAN_EXAMINED_MAX: u64 = 65_536;

/// Counting this many rows takes about as long as reading one.
pub(super) const COUNTED_PER_VISIT: u64 = 1_024;

/// Which rows to read.
#[derive(Clone, Debug)]
pub struct ScanSpec {
    /// Keys.
    pub span: Span,
    /// Hashed layout: only rows whose token lies here. `None`: all. Ordered layout: ignored.
    pub tokens: Option<Tokens>,
    /// Largest key first.
    pub reverse: bool,
    /// Most rows in a page. 0 counts as 1, so that every page makes progress. A count that reads no rows ignores this limit.
    pub rows_max: u64,
    /// Most bytes of keys and values returned. The first row is returned whatever its size.
    pub bytes_max: u64,
    /// Return empty values.
    pub keys_only: bool,
    /// Return only the number of rows.
    pub count_only: bool,
}

/// A row that a scan returns, borrowed from the table.
#[derive(Clone, Copy, Debug)]
pub struct ScannedRow<'a> {
    pub(super) row: StoredRow<'a>,
    pub(super) keys_only: bool,
}

impl<'a> ScannedRow<'a> {
    /// Key and row; the value is empty if only keys were asked for.
    #[must_use]
    pub fn parts(&self) -> (&'a [u8], crate::RowRef<'a>) {
        let (key, row) = self.row.parts();
        (key, if self.keys_only { crate::RowRef { value: &[], ..row } } else { row })
    }

    /// The version, and the other fields as the API's `Row` message encodes them.
    #[inline]
    #[must_use]
    pub fn encoded_fields(&self) -> (Version, &'a [u8]) {
        self.row.encoded_fields(self.keys_only)
    }
}

/// What a page covers. Its rows have been passed to the caller's function.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Page {
    /// Rows returned or counted.
    pub count: u64,
    /// Bytes of the keys of these rows, and of their values unless `keys_only`; 0 if they were counted without
    /// reading them.
    pub bytes: u64,
    /// Rows that were looked at, or that could have been in the time of a count.
    pub examined: u64,
    /// The interval of keys that the page covers completely. It begins where the requested span begins, and the next
    /// page begins where it ends. With `reverse` both are the other way round.
    pub covered: Span,
    /// Hashed layout: the interval of tokens that the page covers completely.
    pub covered_tokens: Option<Tokens>,
    /// Whether this partition may have more rows of the requested interval, beyond `covered`.
    pub more: bool,
}

impl Store {
    /// Reads a page. Passes the rows of `spec.span` that lie in this partition to `take`, in the requested order and up
    /// to the limits. The caller asks for the next page from where [`Page::covered`] ends.
    ///
    /// Ordered layout: the partition must own the *leading edge* of the span, at which reading begins. This is its
    /// start, or its end if `reverse`. The page does not go beyond the partition. For example, the partition `a` to `m`
    /// answers a scan from `c` to `z` with the rows from `c` to `m`. Hashed layout: the page has the rows whose tokens
    /// the partition owns.
    ///
    /// # Errors
    /// When the leading edge, or every requested token, lies in another partition.
    pub fn scan(&self, spec: &ScanSpec, mut take: impl FnMut(ScannedRow<'_>)) -> Result<Page, NotOwned> {
        let part = self.state.bounds.part(&spec.span, spec.tokens, spec.reverse)?;
        let mut page = Page::empty(part.span.clone(), part.tokens);
        if part.span.is_empty() {
            return Ok(page);
        }

        // The tree counts a span without reading it. It knows nothing of tokens, so a filter needs a look at each key.
        if spec.count_only && part.filter.is_none() {
            page.count = self.count_rows(&part.span);
            page.examined = page.count / COUNTED_PER_VISIT;
            return Ok(page);
        }

        // The table loads rows ahead, and is told how many will be read. With a filter, that number is unknown.
        let with_values = !spec.keys_only && !spec.count_only;
        let expected_rows = if part.filter.is_none() { spec.rows_max as usize } else { usize::MAX };
        let rows = self.state.table.scan_first(&part.span, with_values, expected_rows);

        // A page that stops at a limit covers less than the part, so that the next page begins with the first row left.
        let stopped_after = if spec.reverse {
            page.fill(spec, &part, rows.rev(), &mut take)
        } else {
            page.fill(spec, &part, rows, &mut take)
        };
        page.end_after(stopped_after, spec.reverse);
        Ok(page)
    }

    /// Number of this partition's rows in a span, or `most` if there are more. Takes no longer for a large span.
    #[must_use]
    pub fn count_up_to(&self, span: &Span, most: u64) -> u64 {
        if span.is_empty() {
            return 0;
        }
        if self.state.table.key_at(span, most, false).is_some() { most } else { self.count_rows(span) }
    }

    /// Number of rows in a span, which must not be empty.
    pub(super) fn count_rows(&self, span: &Span) -> u64 {
        let has_all = match self.layout() {
            Layout::Ordered => span.contains_span(self.span()),
            Layout::Hashed => span.contains_span(&Span::all()),
        };
        if has_all { self.rows() } else { self.state.table.count(span) }
    }
}

impl Page {
    pub(super) const fn empty(covered: Span, covered_tokens: Option<Tokens>) -> Self {
        Self { count: 0, bytes: 0, examined: 0, covered, covered_tokens, more: false }
    }

    /// Counts a row with this many bytes. False if the page is full.
    #[inline]
    pub(super) fn add(&mut self, spec: &ScanSpec, row_bytes: usize) -> bool {
        let bytes = self.bytes + row_bytes as u64;
        if self.count == spec.rows_max.max(1) || (bytes > spec.bytes_max && self.count > 0 && !spec.count_only) {
            return false;
        }

        self.count += 1;
        self.bytes = bytes;
        true
    }

    /// Ends the page after the key `last`, if there is one.
    pub(super) fn end_after(&mut self, last: Option<&[u8]>, reverse: bool) {
        let Some(last) = last else { return };
        self.more = true;
        if reverse {
            self.covered.start = Bytes::copy_from_slice(last);
        } else {
            self.covered.end = Some(successor(last));
        }
    }

    /// Adds rows up to the limits. If there are rows left, returns the last key that the page covers.
    fn fill<'a>(
        &mut self,
        spec: &ScanSpec,
        part: &Part,
        mut rows: impl Iterator<Item = StoredRow<'a>>,
        take: &mut impl FnMut(ScannedRow<'_>),
    ) -> Option<&'a [u8]> {
        let mut last = None;
        // Unlike a `for` loop, this becomes one loop for each level of the tree, which takes fewer instructions.
        let stopped = rows.try_for_each(|row| {
            let key = row.key();
            if self.examined == SCAN_EXAMINED_MAX {
                return Break(last);
            }

            if part.contains(key) {
                let value_bytes = if spec.keys_only { 0 } else { row.value_len() };
                if !self.add(spec, key.len() + value_bytes) {
                    return Break(last);
                }
                if !spec.count_only {
                    take(ScannedRow { row, keys_only: spec.keys_only });
                }
            }

            // The page also covers the rows that the filter leaves out. Otherwise a page without rows would make no progress.
            self.examined += 1;
            last = Some(key);
            Continue(())
        });
        stopped.break_value().flatten()
    }
}
