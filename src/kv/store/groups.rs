//! Reads a page of a scan with a delimiter: the first row of each group, and then a search for the end of that group.

use super::{
    Store,
    past::{KnownPast, NoRows, Slot, merged},
    scan::{Page, SCAN_EXAMINED_MAX, ScanSpec, ScannedRow},
};
use crate::bounds::Part;
use meridian_base::{
    grouping::Grouping,
    key::{Span, Version},
};

impl Store {
    /// As [`Store::scan_exactly`], with only the first row of each group. The page covers its last group up to the end of the
    /// partition.
    ///
    /// # Errors
    /// As [`Store::scan_exactly`].
    pub fn scan_groups(
        &self,
        spec: &ScanSpec,
        grouping: &Grouping,
        at: Option<Version>,
        mut take: impl FnMut(ScannedRow<'_>),
    ) -> Result<Page, NoRows> {
        let table = &self.state.table;
        let part = self.state.bounds.part(&spec.span, spec.tokens, spec.reverse)?;
        let page = Page::empty(part.span.clone(), part.tokens);
        if part.span.is_empty() {
            return Ok(page);
        }
        let known = at.and_then(|at| self.known_past(&part.span, part.tokens, at));
        let changes = known.as_ref().filter(|known| known.has_changed());
        let version_max = changes.map_or(Version::MAX, KnownPast::version_max);
        let mut filler = GroupFiller { spec, grouping, part: &part, version_max, page, newest: 0 };
        let mut rest = part.span.clone();
        while !rest.is_empty() && !filler.page.more {
            let changed = changes.map(|known| known.changed(&rest, spec.reverse)).into_iter().flatten();
            rest = match spec.reverse {
                true => filler.fill(&rest, merged(table.range(&rest).rev(), changed, true), &mut take),
                false => filler.fill(&rest, merged(table.range(&rest), changed, false), &mut take),
            };
        }
        let page = Page { covered: part.span.before(&rest, spec.reverse), ..filler.page };
        let has_changed = |at| filler.newest > at || table.may_have_lost(&page.covered, at, |key| part.contains(key));
        if known.is_none() && at.is_some_and(has_changed) { Err(NoRows::Forgotten) } else { Ok(page) }
    }
}

/// Fills one page.
struct GroupFiller<'a> {
    spec: &'a ScanSpec,
    grouping: &'a Grouping,
    part: &'a Part,
    /// Newer rows did not exist yet.
    version_max: Version,
    page: Page,
    /// The highest version of the returned rows.
    newest: Version,
}

impl GroupFiller<'_> {
    /// Adds the rows of `span` until one has a delimiter, or the page is full. Returns the keys that are left.
    fn fill<'a>(
        &mut self,
        span: &Span,
        slots: impl Iterator<Item = Slot<'a>>,
        take: &mut impl FnMut(ScannedRow<'_>),
    ) -> Span {
        let ScanSpec { reverse, keys_only, .. } = *self.spec;
        let mut last = None;
        for (key, row) in slots {
            let row = row.filter(|row| self.part.contains(key) && row.row().version <= self.version_max);
            let bytes = row.map(|row| key.len() + if keys_only { 0 } else { row.value_len() });
            if self.page.examined == SCAN_EXAMINED_MAX || bytes.is_some_and(|bytes| !self.page.add(self.spec, bytes)) {
                self.page.more = true;
                return last.map_or_else(|| span.clone(), |last| span.after_key(last, reverse));
            }
            self.page.examined += 1;
            last = Some(key);
            let Some(row) = row else { continue };
            self.newest = self.newest.max(row.row().version);
            take(ScannedRow { row, keys_only });
            if let Some(rest) = self.grouping.after_group(key, span, reverse) {
                return rest;
            }
        }
        span.after(span, reverse)
    }
}
