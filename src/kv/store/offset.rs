//! Reads a page that begins at a position.
//!
//! The tree finds a position among the current rows by its sums. At an earlier time, the rows that were added or removed since
//! correct it. The skipped keys are read only if those changes are unknown or too many, or if only some tokens are asked for.

use super::{
    Store,
    past::NoRows,
    scan::{COUNTED_PER_VISIT, Page, ScanSpec, ScannedRow},
};
use crate::bounds::Part;
use meridian_base::key::{Span, Version};
use std::collections::BTreeMap;

impl Store {
    /// As [`Store::scan_exactly`], after skipping `offset` rows. Also returns how many it has skipped; the page covers them. If
    /// they are fewer than `offset`, the page has no rows.
    ///
    /// # Errors
    /// As [`Store::scan_exactly`].
    pub fn scan_from(
        &self,
        spec: &ScanSpec,
        offset: u64,
        at: Option<Version>,
        take: impl FnMut(ScannedRow<'_>),
    ) -> Result<(Page, u64), NoRows> {
        if offset == 0 || spec.span.is_empty() {
            return Ok((self.scan_exactly(spec, at, take)?, 0));
        }
        let part = self.state.bounds.part(&spec.span, spec.tokens, spec.reverse)?;
        let skipped = match self.skip_by_sums(&part, offset, at, spec.reverse) {
            Some(skipped) => skipped,
            None => {
                let keys = ScanSpec { rows_max: offset, bytes_max: u64::MAX, keys_only: true, ..spec.clone() };
                self.scan_exactly(&keys, at, |_| {})?
            }
        };
        let rest = part.span.after(&skipped.covered, spec.reverse);
        let rows_skipped = skipped.count;
        if rows_skipped < offset || rest.is_empty() {
            return Ok((Page { count: 0, bytes: 0, ..skipped }, rows_skipped));
        }
        let mut page = self.scan_exactly(&ScanSpec { span: rest, ..*spec }, at, take)?;
        page.examined += skipped.examined;
        match spec.reverse {
            true => page.covered.end = skipped.covered.end,
            false => page.covered.start = skipped.covered.start,
        }
        Ok((page, rows_skipped))
    }

    /// A page that counts the first `offset` rows of a part, at least one. `None`: their keys have to be read.
    fn skip_by_sums(&self, part: &Part, offset: u64, at: Option<Version>, reverse: bool) -> Option<Page> {
        if part.filter.is_some() {
            return None;
        }
        let mut page = Page::empty(part.span.clone(), part.tokens);
        let mut added = BTreeMap::new();
        if let Some(at) = at {
            page.examined = self.rows_added_after(part, at, offset, |key, rows| {
                if rows != 0 {
                    *added.entry(key).or_default() += rows;
                }
            })?;
        }
        let shifts = running_sums(added, reverse);
        match self.last_skipped(&part.span, offset, &shifts, reverse) {
            Some(key) => {
                page.count = offset;
                page.end_after(Some(key), reverse);
                page.more = page.covered != part.span;
            }
            None => {
                let added = shifts.last().map_or(0, |(_, added)| *added);
                page.count = self.count_rows(&part.span).saturating_add_signed(-added);
                page.examined += page.count / COUNTED_PER_VISIT;
            }
        }
        Some(page)
    }

    /// The key of the last of the first `offset` rows. `None`: the span has fewer. `shifts` comes from [`running_sums`].
    fn last_skipped<'a>(
        &'a self,
        span: &Span,
        offset: u64,
        shifts: &[(&'a [u8], i64)],
        reverse: bool,
    ) -> Option<&'a [u8]> {
        let table = &self.state.table;
        let rows_through =
            |(key, added): &(&[u8], i64)| table.count(&span.through_key(key, reverse)).saturating_add_signed(-added);
        let (passed, ahead) = shifts.split_at(shifts.partition_point(|shift| rows_through(shift) < offset));
        let added = passed.last().map_or(0, |(_, added)| *added);
        // Up to the next changed key, each row has moved by `added` positions. If the row is not among these, it had that key.
        let unchanged = table.key_at(span, (offset - 1).saturating_add_signed(added), reverse);
        let candidates = unchanged.into_iter().chain(ahead.first().map(|(key, _)| *key));
        if reverse { candidates.max() } else { candidates.min() }
    }
}

/// The changed keys in the order of a scan, each with the rows that were added up to and with it.
fn running_sums(added: BTreeMap<&[u8], i64>, reverse: bool) -> Vec<(&[u8], i64)> {
    let mut sums = Vec::from_iter(added);
    if reverse {
        sums.reverse();
    }
    let mut total = 0;
    for (_, rows) in &mut sums {
        total += *rows;
        *rows = total;
    }
    sums
}
