//! The checks of what a transaction has read, and how they are evaluated.
//!
//! A transaction reads rows at some time, and wants to write later. Nothing is locked in between. Its log entry has a
//! check for each row and each range that the writes depend on. If one of them has changed, nothing is written.
//!
//! A range is unchanged exactly if it has as many rows as when it was read, and none of them has a version above the
//! partition time of that read. A new row or a new value has a higher version, and a removal leaves fewer rows.
//!
//! Without writes, nothing is logged: [`Store::verify`](super::Store::verify) evaluates the same checks on the replica.

use super::bounds::{Bounds, NotOwned};
use super::codec::{DecodeError, Reader, index, list, put_bytes, put_span, put_tokens, put_u64, put_varint};
use super::condition::Condition;
use super::table::Table;
use bytes::Bytes;
use meridian_base::key::{Span, Tokens, Version, successor, token};

/// The rows and ranges that a transaction depends on.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Checks {
    /// Single rows.
    pub rows: Vec<RowCheck>,
    /// Ranges.
    pub ranges: Vec<RangeCheck>,
}

/// A row must be as expected.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RowCheck {
    /// Its key.
    pub key: Bytes,
    /// What must hold for it.
    pub condition: Condition,
    /// The partition time since which the condition must have held all the time, or 0. Not part of log entries; see
    /// [`Store::verify`](super::Store::verify).
    pub read_at: Version,
}

/// A range must not have changed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RangeCheck {
    /// Keys.
    pub span: Span,
    /// Hashed layout: only rows whose tokens lie here. `None`: all.
    pub tokens: Option<Tokens>,
    /// Number of rows that the range had.
    pub rows: u64,
    /// Each change of the range after the read has a higher version.
    pub read_at: Version,
}

/// The checks that do not hold, by their positions.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Failed {
    /// In [`Checks::rows`].
    pub rows: Vec<u32>,
    /// In [`Checks::ranges`].
    pub ranges: Vec<u32>,
    /// In [`Transaction::items`](super::Transaction::items), because of their conditions.
    pub items: Vec<u32>,
}

impl Failed {
    /// Whether everything holds.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.rows.is_empty() && self.ranges.is_empty() && self.items.is_empty()
    }

    /// Bytes that a session counts for these positions.
    pub(super) const fn bytes(&self) -> usize {
        4 * (self.rows.len() + self.ranges.len() + self.items.len())
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        for positions in [&self.rows, &self.ranges, &self.items] {
            put_varint(out, positions.len() as u64);
            positions.iter().for_each(|at| put_varint(out, (*at).into()));
        }
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self { rows: list(reader, index)?, ranges: list(reader, index)?, items: list(reader, index)? })
    }
}

/// The positions of the elements for which `fails` is true.
pub(super) fn positions<T>(all: &[T], mut fails: impl FnMut(&T) -> bool) -> Vec<u32> {
    (0..).zip(all).filter(|(_, one)| fails(one)).map(|(at, _)| at).collect()
}

impl Checks {
    /// Refuses the checks if the partition does not own all of their keys.
    pub(super) fn check_owned(&self, bounds: &Bounds) -> Result<(), NotOwned> {
        self.rows.iter().try_for_each(|row| bounds.check(&row.key))?;
        self.ranges.iter().try_for_each(|range| bounds.check_range(&range.span, range.tokens))
    }

    /// The checks that do not hold now.
    pub(super) fn failed(&self, bounds: &Bounds, table: &Table) -> Failed {
        self.failed_by(table, |range| range.holds(bounds, table))
    }

    fn failed_by(&self, table: &Table, holds: impl Fn(&RangeCheck) -> bool) -> Failed {
        Failed {
            rows: positions(&self.rows, |row| !row.condition.holds(table.get(&row.key).as_ref())),
            ranges: positions(&self.ranges, |range| !holds(range)),
            items: Vec::new(),
        }
    }

    /// As [`Self::failed`]. Also fails the checks that may not have held at some time since their reads; see
    /// [`Store::verify`](super::Store::verify). `now` is the time of the partition.
    pub(super) fn failed_since_read(&self, bounds: &Bounds, table: &Table, now: Version) -> Failed {
        let holds =
            |range: &RangeCheck| range.holds_by_count(bounds, table, now).unwrap_or_else(|| range.holds(bounds, table));
        let mut failed = self.failed_by(table, holds);

        let lost = |span: &Span, tokens: Option<Tokens>, read_at: Version| {
            let is_meant = |key: &[u8]| tokens.is_none_or(|tokens| tokens.contains(token(key)));
            read_at != 0 && table.may_have_lost(span, read_at, is_meant)
        };
        let rows = positions(&self.rows, |row| {
            let at = Span::new(row.key.clone(), Some(successor(&row.key)));
            match row.condition {
                Condition::Absent | Condition::Lacking | Condition::Present => lost(&at, None, row.read_at),
                Condition::Value(_) => {
                    row.read_at != 0 && table.get(&row.key).is_some_and(|now| now.version > row.read_at)
                }
                Condition::Any | Condition::Version(_) | Condition::Ends(_) => false,
            }
        });
        let ranges =
            positions(&self.ranges, |range| !range.span.is_empty() && lost(&range.span, range.tokens, range.read_at));
        for (all, more) in [(&mut failed.rows, rows), (&mut failed.ranges, ranges)] {
            all.extend(more);
            all.sort_unstable();
            all.dedup();
        }
        failed
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.rows.len() as u64);
        for row in &self.rows {
            out.push(row.condition.tag());
            put_bytes(out, &row.key);
            row.condition.encode_content(out);
        }
        put_varint(out, self.ranges.len() as u64);
        for range in &self.ranges {
            put_span(out, &range.span);
            put_tokens(out, range.tokens);
            put_varint(out, range.rows);
            put_u64(out, range.read_at);
        }
    }

    /// Decodes checks. Their keys are slices of `buffer`.
    pub(super) fn decode(reader: &mut Reader<'_>, buffer: &Bytes) -> Result<Self, DecodeError> {
        let mut checks = Self::default();
        for _ in 0..reader.count()? {
            let tag = reader.u8()?;
            let key = buffer.slice_ref(reader.bytes()?);
            checks.rows.push(RowCheck { key, condition: Condition::decode(tag, reader, buffer)?, read_at: 0 });
        }
        for _ in 0..reader.count()? {
            checks.ranges.push(RangeCheck {
                span: reader.span(|slice| buffer.slice_ref(slice))?,
                tokens: reader.tokens()?,
                rows: reader.varint()?,
                read_at: reader.u64()?,
            });
        }
        Ok(checks)
    }

    /// Bytes of the keys and values in the checks.
    pub(super) fn bytes(&self) -> usize {
        let row = |row: &RowCheck| row.key.len() + row.condition.bytes();
        let range = |range: &RangeCheck| range.span.start.len() + range.span.end.as_ref().map_or(0, Bytes::len);
        self.rows.iter().map(row).sum::<usize>() + self.ranges.iter().map(range).sum::<usize>()
    }
}

impl RangeCheck {
    /// Needs no look at the rows, because none is newer than the partition. `None` if the partition has gone on since the read,
    /// or if the check has only some of its tokens.
    fn holds_by_count(&self, bounds: &Bounds, table: &Table, now: Version) -> Option<bool> {
        if self.span.is_empty() || now > self.read_at {
            return None;
        }
        let part = bounds.part(&self.span, self.tokens, false).ok()?;
        part.filter.is_none().then(|| table.count(&self.span) == self.rows)
    }

    /// Looks at one row more than the range had, at most.
    fn holds(&self, bounds: &Bounds, table: &Table) -> bool {
        if self.span.is_empty() {
            return self.rows == 0;
        }
        let Ok(part) = bounds.part(&self.span, self.tokens, false) else { return false };
        let mut left = self.rows;
        for row in table.range(&self.span).filter(|row| part.contains(row.key())) {
            if left == 0 || row.row().version > self.read_at {
                return false;
            }
            left -= 1;
        }
        left == 0
    }
}
