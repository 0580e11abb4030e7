//! Keeps track of what a watcher has seen, over many partitions, and turns that into a token.
//!
//! Pure. The watched keys are a set of *cells*: an interval of keys and an interval of tokens, with the position up to
//! which its changes were seen. At first there is one cell. It is split where the map says that a partition ends, and
//! where an answer covers less than was asked for. Cells in one partition become one again: the one that is behind stops at
//! the position of the other. So splits, merges and moves of partitions only change who gets the next question.
//!
//! A token of version 1 has these fields, with big-endian numbers:
//!
//! | bytes | content |
//! |---|---|
//! | 1 | version |
//! | 8 | hash of the keyspace, the watched keys, and whether the request has `ordered`. A watch takes tokens with and without that |
//! | 4 | number of cells |
//! | for each | flags; 4 + n bytes for the first key, and for the key after the last one; 16 for the tokens; 8 for the version; 4 + n for the key in this version |
//! | 4 | CRC-32 of all that |
//!
//! Invariants:
//! * the cells cover the watched keys without gap or overlap, in the order of keys or tokens;
//! * a position only moves on.

use super::range::{Coverage, Edge, Part};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use meridian_base::{
    error::{Error, ErrorKind},
    key::{KeyspaceId, Layout, Span, Tokens, Version, first_u64, position_of_token, token},
};
use meridian_proto::v1::{ChangesPosition, RowChange};
use sha2::{Digest as _, Sha256};

const VERSION: u8 = 1;
const HAS_END: u8 = 1;
const HAS_TOKENS: u8 = 2;
const HAS_KEY: u8 = 4;

/// The position behind all changes of a version.
pub(crate) const fn after(version: Version) -> ChangesPosition {
    ChangesPosition { version, key: None }
}

/// The highest version of which all changes lie before a position.
pub(crate) fn complete(position: &ChangesPosition) -> Version {
    position.version.saturating_sub(position.key.is_some().into())
}

/// The position behind a change.
pub(crate) fn behind(change: &RowChange) -> ChangesPosition {
    ChangesPosition { version: change.version, key: Some(change.key.clone()) }
}

/// Whether a change comes after a position.
pub(crate) fn follows(change: &RowChange, position: &ChangesPosition) -> bool {
    (change.version, false, Some(&change.key)) > rank(position)
}

/// Orders positions.
pub(crate) fn rank(position: &ChangesPosition) -> (Version, bool, Option<&Bytes>) {
    (position.version, position.key.is_none(), position.key.as_ref())
}

/// A position among changes that can be compared: by version, and then by key.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct WatchPosition {
    version: Version,
    is_behind_all_keys: bool,
    key: Option<Bytes>,
}

impl WatchPosition {
    /// The position behind a change.
    #[must_use]
    pub fn of_change(change: &RowChange) -> Self {
        Self::from(&behind(change))
    }
}

impl From<&ChangesPosition> for WatchPosition {
    fn from(position: &ChangesPosition) -> Self {
        let (version, is_behind_all_keys, key) = rank(position);
        Self { version, is_behind_all_keys, key: key.cloned() }
    }
}

#[derive(Clone, Debug)]
struct Cell {
    id: u64,
    span: Span,
    tokens: Tokens,
    /// `None`: the watch has not begun here.
    seen: Option<ChangesPosition>,
    /// Whether an answer is awaited.
    asked: bool,
}

impl Cell {
    fn is_below(&self, position: &ChangesPosition) -> bool {
        self.seen.as_ref().is_none_or(|seen| rank(seen) < rank(position))
    }

    /// Whether this is a change of the cell that was not seen yet.
    fn lacks(&self, change: &RowChange) -> bool {
        self.seen.as_ref().is_none_or(|seen| follows(change, seen))
            && self.span.contains(&change.key)
            && (self.tokens == Tokens::ALL || self.tokens.contains(token(&change.key)))
    }
}

/// What a watcher has seen.
#[derive(Clone, Debug)]
pub(crate) struct WatchProgress {
    keyspace: KeyspaceId,
    layout: Layout,
    whole: Span,
    /// An ordered watch can have a second question under way for a cell: see [`Self::parts_asked`].
    pub(crate) is_ordered: bool,
    /// Whether the request has `ordered`. A node of 0.8 takes only tokens that say the same.
    pub(crate) has_whole_groups: bool,
    cells: Vec<Cell>,
    /// Cells made so far: the next id.
    ids: u64,
}

impl WatchProgress {
    /// Begins to watch these keys.
    pub(crate) fn new(keyspace: KeyspaceId, layout: Layout, whole: Span) -> Self {
        let cell = Cell { id: 0, span: whole.clone(), tokens: Tokens::ALL, seen: None, asked: false };
        Self { keyspace, layout, whole, is_ordered: false, has_whole_groups: false, cells: vec![cell], ids: 1 }
    }

    /// The same watch, with all keys at a position. Those that are further on stay there.
    pub(crate) fn raised_to(&self, position: &ChangesPosition) -> Self {
        let mut raised = self.clone();
        if !self.passes(position) {
            raised.cells = Self::new(self.keyspace, self.layout, self.whole.clone()).cells;
        }
        for cell in raised.cells.iter_mut().filter(|cell| cell.is_below(position)) {
            cell.seen = Some(position.clone());
        }
        raised
    }

    /// Whether some keys are beyond a position.
    pub(crate) fn passes(&self, position: &ChangesPosition) -> bool {
        self.positions().any(|seen| rank(seen) > rank(position))
    }

    /// The number of cells.
    pub(crate) const fn len(&self) -> usize {
        self.cells.len()
    }

    /// The positions of the cells that have begun.
    pub(crate) fn positions(&self) -> impl Iterator<Item = &ChangesPosition> {
        self.cells.iter().filter_map(|cell| cell.seen.as_ref())
    }

    /// The position up to which the changes of all keys were seen.
    pub(crate) fn lowest(&self) -> ChangesPosition {
        let lowest = self.positions().min_by(|one, other| rank(one).cmp(&rank(other)));
        lowest.filter(|_| self.has_begun()).cloned().unwrap_or(after(0))
    }

    /// The version up to which the changes of all keys were seen.
    pub(crate) fn resolved(&self) -> Version {
        self.cells.iter().map(|cell| cell.seen.as_ref().map_or(0, complete)).min().unwrap_or(0)
    }

    /// The parts for which an answer is awaited, and of which not all changes up to `below` were seen.
    pub(crate) fn parts_asked(&self, below: &ChangesPosition) -> Vec<(Part, Option<ChangesPosition>)> {
        let behind = self.cells.iter().enumerate().filter(|(_, cell)| cell.asked && cell.is_below(below));
        behind.map(|(index, _)| self.part(index)).collect()
    }

    fn part(&self, index: usize) -> (Part, Option<ChangesPosition>) {
        let cell = &self.cells[index];
        (
            Part { cell: cell.id, span: cell.span.clone(), tokens: cell.tokens, edge: self.edge(index) },
            cell.seen.clone(),
        )
    }

    /// Whether the watch has begun for all keys.
    pub(crate) fn has_begun(&self) -> bool {
        self.cells.iter().all(|cell| cell.seen.is_some())
    }

    /// The next part to ask for, with its position. `None` if an answer is awaited for every part. `bounds` looks up a
    /// partition in the map and returns its positions. Until the watch has begun for all keys, only the others are asked
    /// for. Parts of which all changes up to `below` were seen are left out.
    pub(crate) fn next_part(
        &mut self,
        below: &ChangesPosition,
        bounds: impl Fn(&Edge) -> Option<Span>,
    ) -> Option<(Part, Option<ChangesPosition>)> {
        let has_begun = self.has_begun();
        self.join(&bounds);
        let is_due = |cell: &Cell| !cell.asked && (has_begun || cell.seen.is_none()) && cell.is_below(below);
        let index = self.cells.iter().position(is_due)?;
        if let Some(partition) = bounds(&self.edge(index)) {
            let tokens = Tokens::of_span(&partition).filter(|_| self.layout == Layout::Hashed);
            let span = if self.layout == Layout::Ordered { partition } else { Span::all() };
            // An old map can name a partition that does not hold the beginning of the cell. Then its answer decides.
            self.limit_to(index, &Coverage { span, tokens: tokens.unwrap_or(Tokens::ALL) });
        }
        self.cells[index].asked = true;
        Some(self.part(index))
    }

    /// Where the partition of a cell is looked up.
    fn edge(&self, index: usize) -> Edge {
        Edge::At(match self.layout {
            Layout::Ordered => self.cells[index].span.start.clone(),
            Layout::Hashed => position_of_token(self.cells[index].tokens.first),
        })
    }

    /// Whether the cell at `index` and the next one lie in one partition.
    pub(crate) fn are_together(&self, index: usize, bounds: &impl Fn(&Edge) -> Option<Span>) -> bool {
        let partition = bounds(&self.edge(index));
        partition.is_some() && partition == bounds(&self.edge(index + 1))
    }

    /// Makes one cell of two in the same partition with the same position. If an answer is awaited for one of them, it
    /// will not be needed.
    fn join(&mut self, bounds: &impl Fn(&Edge) -> Option<Span>) {
        let mut index = 0;
        while index + 1 < self.cells.len() {
            let [left, right] = [&self.cells[index], &self.cells[index + 1]];
            let is_equal = left.seen.is_some() && left.seen == right.seen && !(left.asked && right.asked);
            if !is_equal || !self.are_together(index, bounds) {
                index += 1;
                continue;
            }
            let right = self.cells.remove(index + 1);
            let left = &mut self.cells[index];
            (left.id, left.asked) = (self.ids, false);
            (left.span.end, left.tokens.last) = (right.span.end, right.tokens.last);
            self.ids += 1;
        }
    }

    /// Whether the answer for this cell is still needed.
    pub(crate) fn has(&self, cell: u64) -> bool {
        self.cells.iter().any(|other| other.id == cell)
    }

    /// Takes the answer for a part. Removes the changes from it that a later answer will have, too. Returns the index of
    /// the cell, for [`Self::token`], and its position before.
    ///
    /// # Errors
    /// `WRONG_PARTITION` if the answer does not cover the beginning of the part.
    pub(crate) fn add_answer(
        &mut self,
        cell: u64,
        covered: &Coverage,
        mut position: ChangesPosition,
        changes: &mut Vec<RowChange>,
        bounds: impl Fn(&Edge) -> Option<Span>,
    ) -> Result<(usize, Option<ChangesPosition>), Error> {
        let broken =
            || Error::new(ErrorKind::WrongPartition, "the answer of a partition to a watcher does not cover its part");
        let index = self.index(cell).ok_or_else(broken)?;
        if !self.limit_to(index, covered) {
            return Err(broken());
        }
        if let Some(seen) = self.cells[index].seen.as_ref().filter(|_| self.is_ordered) {
            // The answer to the other question may have come first, and moved or limited the cell.
            changes.retain(|change| self.cells[index].lacks(change));
            if rank(seen) > rank(&position) {
                position = seen.clone();
            }
        }
        if let Some(version) = self.position_to_join(index, &position, bounds) {
            changes.retain(|change| change.version <= version);
            position = ChangesPosition { version, key: None };
        }
        Ok((index, self.cells[index].seen.replace(position)))
    }

    /// The position of a neighbour in the same partition, if the cell at `index` passes it with an answer up to
    /// `position`.
    fn position_to_join(
        &self,
        index: usize,
        position: &ChangesPosition,
        bounds: impl Fn(&Edge) -> Option<Span>,
    ) -> Option<u64> {
        let before = self.cells[index].seen.as_ref()?.version;
        let neighbours = [index.checked_sub(1), Some(index + 1).filter(|next| *next < self.cells.len())];
        neighbours.into_iter().flatten().find_map(|neighbour| {
            let seen = self.cells[neighbour].seen.as_ref().filter(|seen| seen.key.is_none())?.version;
            let passes = before < seen && seen < position.version;
            (passes && self.are_together(index.min(neighbour), &bounds)).then_some(seen)
        })
    }

    /// Notes that the question for a part has ended, with or without an answer, so that it is asked for again.
    pub(crate) fn end_question(&mut self, cell: u64) {
        if let Some(index) = self.index(cell) {
            self.cells[index].asked = false;
        }
    }

    /// The index of a cell, for [`Self::token`].
    pub(crate) fn index(&self, cell: u64) -> Option<usize> {
        self.cells.iter().position(|other| other.id == cell)
    }

    /// Limits a cell to what is covered. The rest becomes another cell, at the same position. False, and nothing changes,
    /// if the beginning of the cell is not covered.
    fn limit_to(&mut self, index: usize, covered: &Coverage) -> bool {
        let cell = self.cells[index].clone();
        let Some(tokens) = cell.tokens.intersect(&covered.tokens) else { return false };
        let begins = match self.layout {
            Layout::Ordered => cell.span.is_empty() || covered.span.contains(&cell.span.start),
            Layout::Hashed => tokens.first == cell.tokens.first,
        };
        if !begins {
            return false;
        }
        let rest = match self.layout {
            Layout::Ordered => {
                let span = cell.span.intersect(&covered.span);
                let rest = span.end.clone().filter(|_| span.end != cell.span.end);
                self.cells[index].span = span;
                rest.map(|start| (Span::new(start, cell.span.end), cell.tokens))
            }
            Layout::Hashed => {
                self.cells[index].tokens = tokens;
                let last = cell.tokens.last;
                (tokens.last < last).then(|| (cell.span, Tokens { first: tokens.last + 1, last }))
            }
        };
        if let Some((span, tokens)) = rest {
            let rest = Cell { id: self.ids, span, tokens, seen: cell.seen, asked: false };
            self.cells.insert(index + 1, rest);
            self.ids += 1;
        }
        true
    }

    fn hash(&self, has_whole_groups: bool) -> u64 {
        let mut hash = Sha256::new();
        hash.update(self.keyspace.0.to_be_bytes());
        hash.update((self.whole.start.len() as u64).to_be_bytes());
        hash.update(&self.whole.start);
        if let Some(end) = &self.whole.end {
            hash.update([1]);
            hash.update(end);
        }
        if has_whole_groups {
            hash.update("ordered");
        }
        first_u64(&hash.finalize())
    }

    /// The token for what was seen, but with another position for the cell at `index`. `None` if the watch has not begun
    /// for all keys.
    pub(crate) fn token(&self, index: usize, position: Option<&ChangesPosition>) -> Option<Bytes> {
        let mut cells: Vec<(&Cell, &ChangesPosition)> = Vec::with_capacity(self.cells.len());
        for (at, cell) in self.cells.iter().enumerate() {
            cells.push((cell, position.filter(|_| at == index).or(cell.seen.as_ref())?));
        }
        let mut token = BytesMut::new();
        token.put_u8(VERSION);
        token.put_u64(self.hash(self.has_whole_groups));
        token.put_u32(u32::try_from(cells.len()).expect("there are fewer partitions than that"));
        for (cell, seen) in cells {
            let flag = |set: bool, flag: u8| if set { flag } else { 0 };
            let has_tokens = cell.tokens != Tokens::ALL;
            token.put_u8(
                flag(cell.span.end.is_some(), HAS_END)
                    | flag(has_tokens, HAS_TOKENS)
                    | flag(seen.key.is_some(), HAS_KEY),
            );
            put_key(&mut token, &cell.span.start);
            cell.span.end.iter().for_each(|end| put_key(&mut token, end));
            if has_tokens {
                token.put_u64(cell.tokens.first);
                token.put_u64(cell.tokens.last);
            }
            token.put_u64(seen.version);
            seen.key.iter().for_each(|key| put_key(&mut token, key));
        }
        let sum = crc32fast::hash(&token);
        token.put_u32(sum);
        Some(token.freeze())
    }

    /// Continues from a token.
    ///
    /// # Errors
    /// `PAGE_TOKEN_INVALID` if it is damaged, or comes from a watch of other keys.
    pub(crate) fn resume(&mut self, token: &Bytes) -> Result<(), Error> {
        let cells = self.parse(token).map_err(|what| {
            let message = format!("the token {what}; read the rows again, and watch them without a token");
            Error::new(ErrorKind::PageTokenInvalid, message).in_field("token")
        })?;
        (self.ids, self.cells) = (cells.len() as u64, cells);
        Ok(())
    }

    fn parse(&self, token: &Bytes) -> Result<Vec<Cell>, &'static str> {
        const SHORT: &str = "is too short";
        let (body, sum) = token.split_last_chunk::<4>().ok_or(SHORT)?;
        if crc32fast::hash(body) != u32::from_be_bytes(*sum) {
            return Err("is damaged");
        }
        let mut rest = token.slice(..body.len());
        if rest.try_get_u8().map_err(|_| SHORT)? != VERSION {
            return Err("comes from another version of Meridian");
        }
        if ![self.hash(false), self.hash(true)].contains(&rest.try_get_u64().map_err(|_| SHORT)?) {
            return Err("belongs to other keys or another keyspace");
        }
        let count = rest.try_get_u32().map_err(|_| SHORT)?;
        let mut cells = Vec::new();
        for id in 0..u64::from(count) {
            let flags = rest.try_get_u8().map_err(|_| SHORT)?;
            let start = get_key(&mut rest).ok_or(SHORT)?;
            let end = if flags & HAS_END != 0 { Some(get_key(&mut rest).ok_or(SHORT)?) } else { None };
            let mut tokens = Tokens::ALL;
            if flags & HAS_TOKENS != 0 {
                tokens.first = rest.try_get_u64().map_err(|_| SHORT)?;
                tokens.last = rest.try_get_u64().map_err(|_| SHORT)?;
            }
            let version = rest.try_get_u64().map_err(|_| SHORT)?;
            let key = if flags & HAS_KEY != 0 { Some(get_key(&mut rest).ok_or(SHORT)?) } else { None };
            let seen = Some(ChangesPosition { version, key });
            cells.push(Cell { id, span: Span { start, end }, tokens, seen, asked: false });
        }
        if rest.has_remaining() || !self.is_complete(&cells) {
            return Err("does not cover the watched keys");
        }
        Ok(cells)
    }

    /// Whether these cells cover the watched keys without gap or overlap.
    fn is_complete(&self, cells: &[Cell]) -> bool {
        let (Some(first), Some(last)) = (cells.first(), cells.last()) else { return false };
        match self.layout {
            Layout::Ordered => {
                let joined = |two: &[Cell]| two[0].span.end.as_ref() == Some(&two[1].span.start);
                first.span.start == self.whole.start
                    && last.span.end == self.whole.end
                    && cells.windows(2).all(joined)
                    && cells.iter().all(|cell| cell.tokens == Tokens::ALL)
            }
            Layout::Hashed => {
                let joined = |two: &[Cell]| two[0].tokens.last.checked_add(1) == Some(two[1].tokens.first);
                first.tokens.first == 0
                    && last.tokens.last == u64::MAX
                    && cells.windows(2).all(joined)
                    && cells.iter().all(|cell| cell.span == self.whole)
            }
        }
    }
}

fn put_key(token: &mut BytesMut, key: &Bytes) {
    token.put_u32(u32::try_from(key.len()).expect("keys are far below 4 GiB"));
    token.put_slice(key);
}

fn get_key(rest: &mut Bytes) -> Option<Bytes> {
    let length = rest.try_get_u32().ok()? as usize;
    (rest.len() >= length).then(|| rest.split_to(length))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(start: &'static str, end: Option<&'static str>) -> Span {
        Span::new(start.into(), end.map(Into::into))
    }

    fn at(version: u64) -> ChangesPosition {
        ChangesPosition { version, key: None }
    }

    impl WatchProgress {
        fn ask(&mut self, bounds: impl Fn(&Edge) -> Option<Span>) -> Option<(Part, Option<ChangesPosition>)> {
            self.next_part(&at(Version::MAX), bounds)
        }
    }

    fn all_keys(span: Span) -> Coverage {
        Coverage { span, tokens: Tokens::ALL }
    }

    /// A watch of `b` to `x`, in partitions that begin at `m` and `p`.
    fn begun() -> WatchProgress {
        let mut watch = WatchProgress::new(KeyspaceId(3), Layout::Ordered, span("b", Some("x")));
        let partitions = [span("", Some("m")), span("m", Some("p")), span("p", None)];
        let bounds = |edge: &Edge| match edge {
            Edge::At(at) => partitions.iter().find(|partition| partition.contains(at)).cloned(),
            Edge::Below(_) => None,
        };
        let mut parts = Vec::new();
        while let Some((part, seen)) = watch.ask(bounds) {
            assert_eq!(seen, None);
            parts.push(part);
        }
        let spans: Vec<Span> = parts.iter().map(|part| part.span.clone()).collect();
        assert_eq!(spans, [span("b", Some("m")), span("m", Some("p")), span("p", Some("x"))]);
        assert!(!watch.has_begun() && watch.token(0, None).is_none());
        for (part, version) in parts.into_iter().zip([5, 6, 7]) {
            watch.end_question(part.cell);
            watch.add_answer(part.cell, &all_keys(part.span), at(version), &mut Vec::new(), |_| None).unwrap();
        }
        assert!(watch.has_begun());
        watch
    }

    #[test]
    fn what_an_answer_does_not_cover_is_asked_for_again_from_the_same_position() {
        let mut watch = begun();
        let next = |watch: &mut WatchProgress| watch.ask(|_| None).map(|(part, seen)| (part, seen.unwrap().version));
        let (first, seen) = next(&mut watch).unwrap();
        assert_eq!((first.span.clone(), seen), (span("b", Some("m")), 5));
        // The partition was split at `f` meanwhile.
        watch.end_question(first.cell);
        let answered = watch.add_answer(first.cell, &all_keys(span("a", Some("f"))), at(9), &mut Vec::new(), |_| None);
        assert_eq!(answered, Ok((0, Some(at(5)))));
        let rest: Vec<_> = std::iter::from_fn(|| next(&mut watch)).map(|(part, seen)| (part.span, seen)).collect();
        let expected = [
            (span("b", Some("f")), 9),
            (span("f", Some("m")), 5),
            (span("m", Some("p")), 6),
            (span("p", Some("x")), 7),
        ];
        assert_eq!(rest, expected);
    }

    #[test]
    fn cells_of_partitions_that_were_merged_become_one() {
        let mut watch = begun();
        // Everything up to `p` is one partition now. The cells have seen versions 5, 6 and 7.
        let bounds = |edge: &Edge| match edge {
            Edge::At(at) if at < &Bytes::from("p") => Some(span("", Some("p"))),
            _ => Some(span("p", None)),
        };
        let (first, _) = watch.ask(bounds).unwrap();
        let (second, _) = watch.ask(bounds).unwrap();
        let change = |version| RowChange { key: "c".into(), version, ..Default::default() };
        let mut changes = vec![change(6), change(8)];
        let covered = all_keys(first.span);
        watch.end_question(first.cell);
        watch.add_answer(first.cell, &covered, at(9), &mut changes, bounds).unwrap();
        assert_eq!(changes, [change(6)], "version 8 comes with the next answer, for both cells");
        let (joined, seen) = watch.ask(bounds).unwrap();
        assert_eq!((joined.span, seen), (span("b", Some("p")), Some(at(6))));
        assert!(watch.has(joined.cell) && !watch.has(first.cell) && !watch.has(second.cell));
        assert_eq!(watch.ask(bounds).map(|(part, _)| part.span), Some(span("p", Some("x"))));
        assert_eq!(watch.ask(bounds), None);
    }

    #[test]
    fn the_later_of_two_answers_brings_no_change_twice() {
        let mut watch = WatchProgress { is_ordered: true, ..begun() };
        let (part, _) = watch.next_part(&at(6), |_| None).unwrap();
        assert_eq!(watch.next_part(&at(6), |_| None), None, "the others have reached 6");
        assert_eq!(watch.parts_asked(&at(9)), [(part.clone(), Some(at(5)))]);
        let change = |version, key: &'static str| RowChange { key: key.into(), version, ..Default::default() };
        // The partition was split at `f` between the two answers.
        let (within, left) = (ChangesPosition { version: 8, key: Some("c".into()) }, all_keys(span("a", Some("f"))));
        watch.add_answer(part.cell, &left, within, &mut vec![change(8, "c")], |_| None).unwrap();
        let mut changes = vec![change(8, "c"), change(8, "d"), change(8, "g")];
        watch.add_answer(part.cell, &all_keys(part.span), at(9), &mut changes, |_| None).unwrap();
        assert_eq!(changes, [change(8, "d")], "g belongs to another cell now");
        watch.add_answer(part.cell, &left, at(7), &mut Vec::new(), |_| None).unwrap();
        assert_eq!(watch.positions().map(complete).collect::<Vec<_>>(), [9, 5, 6, 7]);
    }

    #[test]
    fn raising_a_watch_moves_no_cell_back() {
        let versions = |watch: WatchProgress| watch.positions().map(complete).collect::<Vec<_>>();
        assert_eq!(versions(begun().raised_to(&at(6))), [6, 6, 7]);
        assert_eq!(versions(begun().raised_to(&at(7))), [7]);
    }

    #[test]
    fn a_token_restores_what_was_seen_and_fits_only_its_own_watch() {
        let watch = begun();
        let behind = ChangesPosition { version: 8, key: Some("q".into()) };
        let token = watch.token(2, Some(&behind)).unwrap();
        let mut resumed = WatchProgress::new(KeyspaceId(3), Layout::Ordered, span("b", Some("x")));
        resumed.resume(&token).unwrap();
        let seen: Vec<_> = std::iter::from_fn(|| resumed.ask(|_| None)).map(|(_, seen)| seen.unwrap()).collect();
        assert_eq!(seen, [at(5), at(6), behind]);
        for (keyspace, keys) in [(4, span("b", Some("x"))), (3, span("b", None)), (3, span("", Some("x")))] {
            let error = WatchProgress::new(KeyspaceId(keyspace), Layout::Ordered, keys).resume(&token).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::PageTokenInvalid);
        }
        for length in 0..token.len() {
            assert!(resumed.resume(&token.slice(..length)).is_err(), "{length} bytes");
        }
    }

    #[test]
    fn a_hashed_keyspace_is_divided_by_tokens() {
        let mut watch = WatchProgress::new(KeyspaceId(1), Layout::Hashed, span("a", Some("b")));
        let middle = position_of_token(1 << 63);
        let halves = [Span::new(Bytes::new(), Some(middle.clone())), Span::new(middle, None)];
        let bounds = |edge: &Edge| match edge {
            Edge::At(at) => halves.iter().find(|half| half.contains(at)).cloned(),
            Edge::Below(_) => None,
        };
        let mut version = 0;
        while let Some((part, _)) = watch.ask(bounds) {
            version += 1;
            assert_eq!(part.span, span("a", Some("b")));
            let covered = Coverage { span: part.span, tokens: part.tokens };
            watch.add_answer(part.cell, &covered, at(version), &mut Vec::new(), |_| None).unwrap();
            if watch.has_begun() {
                break;
            }
        }
        assert_eq!(version, 2);
        let token = watch.token(0, None).unwrap();
        let mut resumed = WatchProgress::new(KeyspaceId(1), Layout::Hashed, span("a", Some("b")));
        resumed.resume(&token).unwrap();
        assert_eq!(resumed.cells.len(), 2);
    }
}
