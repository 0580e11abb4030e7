//! Keeps track of a scan, a count or a range delete over many partitions: which parts of the range are still to be
//! asked for, and in which order the rows that have come may be returned.
//!
//! Pure. What is left of a range is a set of *cells*. A cell is an interval of keys and an interval of tokens, with the
//! rows that were fetched from it. In an ordered keyspace the cells differ in their keys:
//!
//! ```text
//! cell 1: keys a..f, fetched: a1, a2      cell 2: keys f..m, asked      cell 3: keys m.., not asked yet
//! ```
//!
//! In a hashed keyspace, a partition has the keys with certain tokens, which are hashes of the keys. So each partition
//! can have keys from the whole range. There the cells differ in their tokens, and their rows are merged by key. The
//! same code does both: it always takes the row that comes first among all cells.
//!
//! Partitions can split, merge and move while a range is read. So the map is only used to choose the next question: a
//! cell is split where the map says that a partition ends. What counts is what the answer says it *covered*. If that is
//! less than was asked for, the rest stays a cell and is asked for again.
//!
//! With a delimiter, several cells can have rows of one group. When the first of these is returned, all cells drop the group.
//!
//! Invariants:
//! * the cells and the rows returned so far cover the range without gap or overlap;
//! * a row is returned only when no cell can still bring one that comes before it.

use bytes::Bytes;
use meridian_base::{
    error::{Error, ErrorKind},
    grouping::Grouping,
    key::{Layout, Span, Tokens, successor},
    plant::{Bug, planted},
};
use meridian_proto::v1::Row;
use std::{
    cmp::{Ordering, Reverse},
    collections::{BinaryHeap, VecDeque},
};

/// Bytes that a row counts in addition to its key and value.
pub(crate) const ROW_OVERHEAD_BYTES: usize = 16;

/// Where to look up the partition that has the next rows of a cell.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Edge {
    /// The partition that holds this position.
    At(Bytes),
    /// The partition that ends at this position or holds the keys just below it; `None`: the last partition.
    Below(Option<Bytes>),
}

/// The next question: a part of the range that one partition can answer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Part {
    /// Id of the cell, to be given back with the answer.
    pub(crate) cell: u64,
    /// Its keys.
    pub(crate) span: Span,
    /// Its tokens; all of them in an ordered keyspace.
    pub(crate) tokens: Tokens,
    /// Where to look up the partition.
    pub(crate) edge: Edge,
}

/// The keys and tokens that an answer covers: it has all rows there.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Coverage {
    /// The keys.
    pub(crate) span: Span,
    /// The tokens.
    pub(crate) tokens: Tokens,
}

#[derive(Debug)]
struct Cell {
    id: u64,
    /// Keys that were not covered yet.
    span: Span,
    tokens: Tokens,
    /// Fetched and not returned yet, in scan order. All come before `span`.
    rows: VecDeque<Row>,
    /// Whether an answer is awaited.
    asked: bool,
}

impl Cell {
    /// Drops the rows and keys that come before `rest`, and returns whether there were any. The keys of a question stay until
    /// its answer has been checked.
    fn narrow_to(&mut self, rest: &Span) -> bool {
        let passed = self.rows.iter().take_while(|row| !rest.contains(&row.key)).count();
        self.rows.drain(..passed);
        let has_passed_keys = !self.asked && !rest.contains_span(&self.span);
        if has_passed_keys {
            self.span = self.span.intersect(rest);
        }
        passed > 0 || has_passed_keys
    }

    fn is_done(&self) -> bool {
        self.span.is_empty() && self.rows.is_empty() && !self.asked
    }
}

/// What is left of a scan, a count or a range delete.
#[derive(Debug)]
pub(crate) struct RangeProgress {
    layout: Layout,
    reverse: bool,
    /// All keys, except for the groups that were returned and the keys before them.
    whole: Span,
    grouping: Option<Grouping>,
    /// Rows that may still be returned.
    limit: Option<u64>,
    /// In scan order in an ordered keyspace, by tokens in a hashed one.
    cells: Vec<Cell>,
    /// Cells made so far: the next id.
    ids: u64,
}

impl RangeProgress {
    /// Starts with all of `whole`. At most `limit` rows will be returned.
    pub(crate) fn new(layout: Layout, whole: Span, reverse: bool, limit: Option<u64>) -> Self {
        let first = Cell { id: 0, span: whole.clone(), tokens: Tokens::ALL, rows: VecDeque::new(), asked: false };
        let mut progress = Self { layout, reverse, whole, grouping: None, limit, cells: vec![first], ids: 1 };
        progress.drop_done();
        progress
    }

    /// Returns only the first row of each group.
    pub(crate) fn grouped(self, grouping: Option<Grouping>) -> Self {
        Self { grouping, ..self }
    }

    /// Whether all rows were returned.
    pub(crate) fn is_done(&self) -> bool {
        self.cells.is_empty() || self.limit == Some(0)
    }

    /// Rows that may still be returned.
    pub(crate) fn limit(&self) -> Option<u64> {
        self.limit
    }

    /// Counts rows that were returned without passing through a cell.
    pub(crate) fn count_returned(&mut self, rows: u64) {
        self.limit = self.limit.map(|limit| limit.saturating_sub(rows));
    }

    /// Rows that were fetched and not returned yet.
    pub(crate) fn fetched(&self) -> usize {
        self.cells.iter().map(|cell| cell.rows.len()).sum()
    }

    /// The next part to ask for; `None` if every cell was asked for or has rows. `bounds` looks up a partition in the
    /// map and returns its positions, so that the part does not reach beyond that partition.
    pub(crate) fn next_part(&mut self, bounds: impl Fn(&Edge) -> Option<Span>) -> Option<Part> {
        let index = self.cells.iter().position(|cell| !cell.asked && cell.rows.is_empty() && !cell.span.is_empty())?;
        let edge = self.edge(&self.cells[index]);
        if let Some(partition) = bounds(&edge) {
            self.split_at_end_of(&partition, index);
        }
        let cell = &mut self.cells[index];
        cell.asked = true;
        Some(Part { cell: cell.id, span: cell.span.clone(), tokens: cell.tokens, edge })
    }

    /// Takes the answer for a [`Part`].
    ///
    /// # Errors
    /// `INTERNAL` if the answer does not begin where its cell begins, covers nothing of it, or has rows outside of what
    /// it covers or out of order. That is a bug of the answering node, and going on could lose rows.
    pub(crate) fn add_answer(&mut self, cell: u64, covered: &Coverage, rows: Vec<Row>) -> Result<(), Error> {
        let Some(index) = self.cells.iter().position(|c| c.id == cell) else {
            return Err(broken("answers a part that was not asked for"));
        };
        self.cells[index].asked = false;
        self.check(&self.cells[index], covered, &rows)?;
        let left = self.take_covered(index, covered);
        let cell = &mut self.cells[index];
        cell.span = left;
        cell.rows = rows.into();
        self.drop_done();
        Ok(())
    }

    /// As [`Self::add_answer`], for answers without rows, such as a number of rows.
    ///
    /// A partition that has already executed a range delete returns its first answer. If it was split since, that
    /// answer covers more than was asked for. The other cells that it covers are then done, too.
    pub(crate) fn add_total(&mut self, cell: u64, covered: &Coverage) -> Result<(), Error> {
        self.add_answer(cell, covered, Vec::new())?;
        let mut index = 0;
        while index < self.cells.len() {
            if !self.cells[index].asked && self.covers_beginning(&self.cells[index], covered) {
                self.cells[index].span = self.take_covered(index, covered);
            }
            index += 1;
        }
        self.drop_done();
        Ok(())
    }

    /// Leaves out a part that was asked for, and returns its keys.
    pub(crate) fn skip(&mut self, cell: u64) -> Option<Span> {
        let cell = self.cells.iter_mut().find(|c| c.id == cell)?;
        cell.asked = false;
        let at = cell.span.start.clone();
        let skipped = std::mem::replace(&mut cell.span, Span::new(at.clone(), Some(at)));
        self.drop_done();
        Some(skipped)
    }

    /// Forgets the questions under way: their parts will be asked for again.
    pub(crate) fn cancel_questions(&mut self) {
        for cell in &mut self.cells {
            cell.asked = false;
        }
        self.drop_done();
    }

    /// Moves the next rows into `page`. Stops when the page has `rows_max` rows or `bytes_max` bytes (but takes one row
    /// at least), when the limit is reached, or when the next row may be in an answer that has not come yet. Returns
    /// whether the page is full.
    pub(crate) fn take_rows(&mut self, page: &mut PageRows, rows_max: usize, bytes_max: usize) -> bool {
        let mut heads: BinaryHeap<Head> = (0..self.cells.len()).filter_map(|index| self.head(index)).collect();
        let mut full = false;
        while let Some(head) = heads.pop() {
            if self.grouping.is_some() && self.cells[head.index].narrow_to(&self.whole) {
                heads.extend(self.head(head.index));
                continue;
            }
            full = page.rows.len() >= rows_max || page.bytes >= bytes_max;
            if !head.row && !full && planted(Bug::ScanOutOfOrder) {
                continue;
            }
            if full || !head.row || self.limit == Some(0) {
                break;
            }
            // All rows of this cell that come before the first row of every other cell can be taken at once.
            let rows = &mut self.cells[head.index].rows;
            let first =
                heads.peek().map_or(rows.len(), |other| rows.partition_point(|row| other.comes_after(&row.key)));
            let room = self.limit.map_or(usize::MAX, |limit| usize::try_from(limit).unwrap_or(usize::MAX));
            let most = first.max(1).min(rows_max - page.rows.len()).min(room);
            let mut count = 0;
            while count < most && page.bytes < bytes_max {
                page.bytes += rows[count].key.len() + rows[count].value.len() + ROW_OVERHEAD_BYTES;
                count += 1;
            }
            if let Some(limit) = &mut self.limit {
                *limit -= count as u64;
            }
            if page.rows.is_empty() && count == rows.len() {
                page.rows = std::mem::take(rows).into();
            } else {
                page.rows.extend(rows.drain(..count));
            }
            self.pass_last_group(page);
            heads.extend(self.head(head.index));
        }
        self.drop_done();
        full || page.rows.len() >= rows_max || page.bytes >= bytes_max
    }

    /// Continues behind the group of the last row. No cell has a row of an earlier group: that row would have come first.
    fn pass_last_group(&mut self, page: &PageRows) {
        if let Some((grouping, row)) = self.grouping.as_ref().zip(page.rows.last())
            && let Some(rest) = grouping.after_group(&row.key, &self.whole, self.reverse)
        {
            self.whole = rest;
        }
    }

    /// The keys that were not returned yet, for a page token; `None` at the end.
    pub(crate) fn rest(&self) -> Option<Span> {
        if self.is_done() {
            return None;
        }
        let first = (0..self.cells.len()).filter_map(|index| self.head(index)).max()?;
        Some(match (self.reverse, first.row) {
            (false, _) => Span::new(first.key, self.whole.end.clone()),
            (true, true) => Span::new(self.whole.start.clone(), Some(successor(&first.key))),
            (true, false) => Span::new(self.whole.start.clone(), (!first.unbounded).then_some(first.key)),
        })
    }

    fn edge(&self, cell: &Cell) -> Edge {
        match (self.layout, self.reverse) {
            (Layout::Hashed, _) => Edge::At(meridian_base::key::position_of_token(cell.tokens.first)),
            (Layout::Ordered, false) => Edge::At(cell.span.start.clone()),
            (Layout::Ordered, true) => Edge::Below(cell.span.end.clone()),
        }
    }

    /// Splits a cell where the partition ends. What lies beyond becomes the next cell.
    fn split_at_end_of(&mut self, partition: &Span, index: usize) {
        let cell = &self.cells[index];
        let (span, tokens) = (cell.span.clone(), cell.tokens);
        match self.layout {
            Layout::Ordered => {
                let inside = span.intersect(partition);
                let outside = span.after(&inside, self.reverse);
                if inside.is_empty() {
                    return;
                }
                self.cells[index].span = inside;
                self.insert(index + 1, outside, tokens);
            }
            Layout::Hashed => {
                let Some(inside) = Tokens::of_span(partition).and_then(|own| own.intersect(&tokens)) else { return };
                if inside.first != tokens.first {
                    return;
                }
                self.cells[index].tokens = inside;
                if inside.last < tokens.last {
                    self.insert(index + 1, span, Tokens { first: inside.last + 1, last: tokens.last });
                }
            }
        }
    }

    /// Limits a cell to the tokens that an answer covers; the others become new cells. Returns the keys that are left
    /// in the cell.
    fn take_covered(&mut self, index: usize, covered: &Coverage) -> Span {
        let cell = &self.cells[index];
        let (span, tokens) = (cell.span.clone(), cell.tokens);
        let both = tokens.intersect(&covered.tokens).expect("checked: the tokens overlap");
        self.cells[index].tokens = both;
        if both.last < tokens.last {
            self.insert(index + 1, span.clone(), Tokens { first: both.last + 1, last: tokens.last });
        }
        if tokens.first < both.first {
            self.insert(index + 1, span.clone(), Tokens { first: tokens.first, last: both.first - 1 });
        }
        span.after(&covered.span, self.reverse)
    }

    fn insert(&mut self, at: usize, span: Span, tokens: Tokens) {
        if !span.is_empty() {
            self.cells.insert(at, Cell { id: self.ids, span, tokens, rows: VecDeque::new(), asked: false });
            self.ids += 1;
        }
    }

    /// Whether an answer covers the beginning of a cell, in scan order.
    fn covers_beginning(&self, cell: &Cell, covered: &Coverage) -> bool {
        let leads = if self.reverse {
            match (&covered.span.end, &cell.span.end) {
                (None, _) => true,
                (Some(_), None) => false,
                (Some(covered), Some(cell)) => covered >= cell,
            }
        } else {
            covered.span.start <= cell.span.start
        };
        leads && covered.span.overlaps(&cell.span) && cell.tokens.intersect(&covered.tokens).is_some()
    }

    fn check(&self, cell: &Cell, covered: &Coverage, rows: &[Row]) -> Result<(), Error> {
        if !self.covers_beginning(cell, covered) {
            return Err(broken("does not continue where its part begins")
                .with("asked", format!("{:?}", cell.span))
                .with("covered", format!("{:?}", covered.span)));
        }
        // The rows are checked to be sorted below, so the first and the last one are enough here.
        let mut ends = rows.first().into_iter().chain(rows.last());
        let inside = ends.all(|row| cell.span.contains(&row.key) && covered.span.contains(&row.key));
        let sorted = rows.windows(2).all(|two| match self.reverse {
            false => two[0].key < two[1].key,
            true => two[0].key > two[1].key,
        });
        if !inside || !sorted {
            return Err(broken("holds rows outside of what it covers, or out of order"));
        }
        Ok(())
    }

    fn head(&self, index: usize) -> Option<Head> {
        let (cell, reverse) = (&self.cells[index], self.reverse);
        if let Some(row) = cell.rows.front() {
            return Some(Head { reverse, unbounded: false, key: row.key.clone(), row: true, index });
        }
        if cell.span.is_empty() {
            return None;
        }
        let (unbounded, key) = match (reverse, &cell.span.end) {
            (false, _) => (false, cell.span.start.clone()),
            (true, Some(end)) => (false, end.clone()),
            (true, None) => (true, Bytes::new()),
        };
        Some(Head { reverse, unbounded, key, row: false, index })
    }

    fn drop_done(&mut self) {
        if self.grouping.is_some() {
            for cell in &mut self.cells {
                cell.narrow_to(&self.whole);
            }
        }
        self.cells.retain(|cell| !cell.is_done());
    }
}

fn broken(what: &str) -> Error {
    Error::new(ErrorKind::Internal, format!("the answer of a partition to a part of a range {what}"))
}

/// The rows of one page.
#[derive(Debug, Default)]
pub(crate) struct PageRows {
    /// In scan order.
    pub(crate) rows: Vec<Row>,
    /// Bytes of their keys and values, and [`ROW_OVERHEAD_BYTES`] for each.
    pub(crate) bytes: usize,
}

/// What comes first in a cell: a row, or keys that were not fetched yet. Heads are ordered for a [`BinaryHeap`]: the
/// greatest one is next in scan order.
#[derive(PartialEq, Eq)]
struct Head {
    reverse: bool,
    /// Whether it stands for keys without an upper bound, in a reverse scan.
    unbounded: bool,
    /// Key of the row, or the bound at which the keys begin that were not fetched.
    key: Bytes,
    /// Whether it stands for a row.
    row: bool,
    /// Index of the cell.
    index: usize,
}

impl Head {
    /// Whether it comes after a row of another cell with this key.
    fn comes_after(&self, key: &Bytes) -> bool {
        if self.reverse { !self.unbounded && self.key < *key } else { *key < self.key }
    }
}

impl Ord for Head {
    fn cmp(&self, other: &Self) -> Ordering {
        let ascending = |head: &Self| (head.unbounded, head.key.clone(), head.row, Reverse(head.index));
        if self.reverse {
            // The bound is exclusive here: the keys behind it are smaller than an equal key of a row, so the row comes
            // first.
            return ascending(self).cmp(&ascending(other));
        }
        // The bound is inclusive here: the keys behind it may include an equal key of a row, so the row has to wait.
        (&other.key, other.row, other.index).cmp(&(&self.key, self.row, self.index))
    }
}

impl PartialOrd for Head {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
