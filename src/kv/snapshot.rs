//! Snapshots: encodes the state as it is at one moment, in chunks, while writes go on; and restores it.
//!
//! A snapshot is taken in steps, between which entries are applied:
//!
//! 1. [`RunningSnapshot::begin`] encodes the small parts of the state as the header, and freezes the table of rows (see
//!    [`table`](super::table)). It copies no rows. The clients are shared with the session table, which copies a client
//!    before it changes it.
//! 2. [`RunningSnapshot::next`] encodes the next chunk of clients or rows, until there is none left.
//!
//! # Format
//!
//! A snapshot is a sequence of frames. The body of a frame begins with its kind:
//!
//! ```text
//! frame: length of the body u32 · body · CRC-32 of length and body, begun with the CRC of the frame before
//! order: one header · extra? · records* · sessions* · rows in ascending order* · changes* · held rows* · holds? · horizons? ·
//!        one end, with the number of rows and the digest of the state
//! ```
//!
//! | format | written for |
//! |---|---|
//! | 1 | no longer written: it has neither epoch nor seal |
//! | 2 | partitions with none of the state below |
//! | 3 | partitions with rows that end by themselves or [`Extra`] state. That is in a frame of its own behind the header |
//! | 4 | partitions whose changes are remembered for watchers. The changes are in frames of their own, and so are the [`Horizons`] |
//! | 5 | partitions with [`Records`] of transactions over several partitions, each in a frame of its own |
//! | 6 | partitions whose sessions have answers to the items of a batch that is not atomic |
//! | 7 | partitions whose rows a scan [holds](super::RangeHold), with a [fence](super::Phase::Fence), or with a record that deletes ranges. Only feature level 9 has these |
//!
//! Each checksum depends on all frames before it. So [`Restore`] notices if a frame was changed, lost, repeated or
//! moved. It takes the bytes in pieces of any length.

use super::bounds::Bounds;
use super::codec::{DecodeError, Reader, put_bytes, put_span, put_u64, put_varint};
use super::extra::{Extra, put_change, put_row, read_change, read_row};
use super::lock::Keys;
use super::records::Records;
use super::session::{Clients, SessionLimits, Sessions};
use super::state::State;
use super::table::{
    HeldRanges, History, HoldId, Horizons, PackedRow, Position, Recorded, RowBefore, Table, decode_row,
};
use bytes::Bytes;
use meridian_base::key::{Layout, Span, Version};
use meridian_base::plant::{Bug, planted};
use meridian_base::words::counted;
use std::fmt;
use std::ops::Bound::{Excluded, Unbounded};

/// First bytes of the header's body, after its kind.
const MAGIC: &[u8] = b"MERIDIAN-KV";
/// The format of a state that needs none of the later formats. Format 1 has neither epoch nor seal.
const SNAPSHOT_FORMAT: u8 = 2;
/// The format of a state with rows that end by themselves, or with extra state.
const SNAPSHOT_FORMAT_EXTRA: u8 = 3;
/// The format of a state with remembered changes.
const SNAPSHOT_FORMAT_CHANGES: u8 = 4;
/// The format of a state with records of transactions.
const SNAPSHOT_FORMAT_RECORDS: u8 = 5;
/// The format of a state with answers to the items of a batch.
const SNAPSHOT_FORMAT_ITEMS: u8 = 6;
/// The format of a state with holds of ranges, a fence, or a record that deletes ranges.
const SNAPSHOT_FORMAT_HELD: u8 = 7;

const HEADER: u8 = 1;
const SESSIONS: u8 = 2;
const ROWS: u8 = 3;
const END: u8 = 4;
const EXTRA: u8 = 5;
const CHANGES: u8 = 6;
const HORIZONS: u8 = 7;
const RECORD: u8 = 8;
const HELD_ROWS: u8 = 9;
const HOLDS: u8 = 10;

const LENGTH_BYTES: usize = 4;
const CRC_BYTES: usize = 4;
/// A frame that claims to be longer is damaged. The limits of keys, values and remembered answers are far below this.
const FRAME_BYTES_MAX: usize = 256 << 20;

/// Upper limit of the chunk size that a caller may ask for.
const CHUNK_BYTES_MAX: usize = 64 << 20;

/// Planted bugs that make wrong snapshots. While one of them is planted, the digest is not checked, because the check
/// would find the bug at once.
const BUGS_WITHOUT_DIGEST_CHECK: [Bug; 5] = [
    Bug::SnapshotWithoutRecords,
    Bug::SnapshotWithoutSessions,
    Bug::SnapshotWithoutLastRow,
    Bug::SnapshotAhead,
    Bug::ChecksumIgnored,
];

/// Most rows that are looked at for one chunk. Rows that were added after the snapshot began are not part of it, but
/// looking at them takes time.
pub const FREEZE_EXAMINED_MAX: usize = 65_536;

/// Why a snapshot cannot be restored.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotError {
    /// Offset of the damaged frame in the snapshot.
    pub frame_at: u64,
    /// What is wrong.
    pub what: String,
}

impl fmt::Display for SnapshotError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "snapshot of a partition damaged in the frame at byte {}: {}", self.frame_at, self.what)
    }
}

impl std::error::Error for SnapshotError {}

/// Which part of a snapshot comes next.
#[derive(Clone, Debug)]
enum Stage {
    Header,
    Extra,
    /// Clients after this id.
    Sessions(Option<u128>),
    Rows,
    /// Changes after this position.
    Changes(Position),
    /// Held rows after this one.
    HeldRows(Option<(HoldId, Bytes)>),
    Horizons,
    End,
    Done,
}

/// A snapshot that is being taken.
#[derive(Debug)]
pub(super) struct RunningSnapshot {
    stage: Stage,
    /// Checksum of the last frame.
    crc: u32,
    header: Vec<u8>,
    /// Empty if there is none.
    extra: Vec<u8>,
    /// The encoded records that the snapshot does not contain yet.
    records: std::vec::IntoIter<Vec<u8>>,
    clients: Clients,
    /// Rows encoded so far.
    rows: u64,
    digest: u64,
    /// The changes up to this version belong to the snapshot. `None`: it has no changes.
    changes_until: Option<Version>,
    /// Whether its format can have holds of ranges.
    has_holds: bool,
    layout: Layout,
}

impl RunningSnapshot {
    /// Begins a snapshot of the state as it is now, and freezes its table. `with_changes`: the snapshot has what the table
    /// remembers of changes.
    pub(super) fn begin(state: &mut State, with_changes: bool) -> Self {
        let State { bounds, sessions, .. } = state;
        let mut header = Vec::new();
        header.extend_from_slice(MAGIC);
        let changes_until = state.table.history().filter(|_| with_changes).map(|_| state.last_version);
        let has_holds = with_changes && state.table.history().is_some_and(|history| !history.held.is_empty());
        let has_ceiling = state.extra.as_ref().is_some_and(|extra| extra.ceiling.is_some());
        let format = match changes_until {
            _ if has_holds || state.records.needs_level_9() || has_ceiling => SNAPSHOT_FORMAT_HELD,
            _ if sessions.has_items() => SNAPSHOT_FORMAT_ITEMS,
            _ if !state.records.is_empty() => SNAPSHOT_FORMAT_RECORDS,
            Some(_) => SNAPSHOT_FORMAT_CHANGES,
            None if state.table.ending() > 0 || state.extra.is_some() => SNAPSHOT_FORMAT_EXTRA,
            None => SNAPSHOT_FORMAT,
        };
        header.extend_from_slice(&[format, 0]);
        header.extend_from_slice(&[match bounds.layout() {
            Layout::Ordered => 0,
            Layout::Hashed => 1,
        }]);
        put_span(&mut header, bounds.span());
        put_u64(&mut header, bounds.epoch());
        // 0 means not sealed: versions of maps begin at 1.
        put_u64(&mut header, bounds.sealed().unwrap_or(0));
        put_u64(&mut header, state.applied);
        put_u64(&mut header, state.last_version);
        put_u64(&mut header, sessions.horizon());
        sessions.limits().encode(&mut header);
        let mut extra = Vec::new();
        if let Some(state) = &state.extra {
            state.encode(&mut extra);
        }
        let (clients, digest) = (sessions.clients().clone(), state.digest());
        let records = state.records.encode().into_iter();
        state.table.freeze();
        Self {
            stage: Stage::Header,
            crc: 0,
            header,
            extra,
            records,
            clients,
            rows: 0,
            digest,
            changes_until,
            has_holds,
            layout: state.bounds.layout(),
        }
    }

    /// The next frame, of about `bytes_max` bytes; `None` after the last. `table` is the table that [`Self::begin`] has
    /// frozen.
    pub(super) fn next(&mut self, table: &mut Table, bytes_max: usize) -> Option<Bytes> {
        let bytes_max = bytes_max.min(CHUNK_BYTES_MAX);
        if let Stage::Header = self.stage {
            self.stage = Stage::Extra;
            let mut frame = begin_frame(HEADER);
            frame.append(&mut self.header);
            return Some(self.end_frame(frame));
        }
        if let Stage::Extra = self.stage {
            self.stage = Stage::Sessions(None);
            if !self.extra.is_empty() {
                let mut frame = begin_frame(EXTRA);
                frame.append(&mut self.extra);
                return Some(self.end_frame(frame));
            }
        }
        if let Some(record) = self.records.next() {
            return Some(self.end_frame([begin_frame(RECORD), record].concat()));
        }
        if let Stage::Sessions(after) = self.stage {
            if let Some(frame) = self.next_sessions(after, bytes_max) {
                return Some(self.end_frame(frame));
            }
            self.clients = Clients::new();
            self.stage = Stage::Rows;
        }
        if let Stage::Rows = self.stage {
            let mut frame = begin_frame(ROWS);
            if let Some(rows) = table.next_frozen(bytes_max, FREEZE_EXAMINED_MAX, &mut frame) {
                self.rows += rows;
                return Some(self.end_frame(frame));
            }
            self.stage = Stage::Changes(Position::after(0));
        }
        if let Stage::Changes(after) = &self.stage {
            if let Some((last, frame)) = self.next_changes(table, after, bytes_max) {
                self.stage = Stage::Changes(last);
                return Some(self.end_frame(frame));
            }
            self.stage = Stage::HeldRows(None);
        }
        if let Some(frame) = self.next_of_holds(table, bytes_max) {
            return Some(self.end_frame(frame));
        }
        if let Stage::Horizons = self.stage {
            self.stage = Stage::End;
            // They come after the changes, because some of these may have been forgotten meanwhile.
            if let Some((history, until)) = table.history().zip(self.changes_until) {
                let mut frame = begin_frame(HORIZONS);
                for (from, horizon) in &history.horizons(self.layout) {
                    put_bytes(&mut frame, from);
                    // The later changes are in the log, which the replica applies after the snapshot.
                    put_u64(&mut frame, until.min(*horizon));
                }
                return Some(self.end_frame(frame));
            }
        }
        if let Stage::End = self.stage {
            self.stage = Stage::Done;
            let mut frame = begin_frame(END);
            put_varint(&mut frame, self.rows);
            put_u64(&mut frame, self.digest);
            return Some(self.end_frame(frame));
        }
        None
    }

    /// The next frame of held rows or of their holds. They come after the changes, so that a change that is forgotten meanwhile is
    /// in one of the two.
    fn next_of_holds(&mut self, table: &Table, bytes_max: usize) -> Option<Vec<u8>> {
        let Stage::HeldRows(after) = &self.stage else { return None };
        let held = table.history().filter(|_| self.has_holds).map(|history| &history.held);
        if let Some((last, frame)) = held.and_then(|held| next_held_rows(held, after.as_ref(), bytes_max)) {
            self.stage = Stage::HeldRows(Some(last));
            return Some(frame);
        }

        // The holds come after their rows, because they may have been narrowed meanwhile.
        self.stage = Stage::Horizons;
        let mut frame = begin_frame(HOLDS);
        held?.encode(&mut frame);
        Some(frame)
    }

    /// The next changes after a position, with the position of the last one.
    fn next_changes(&self, table: &Table, after: &Position, bytes_max: usize) -> Option<(Position, Vec<u8>)> {
        let until = self.changes_until?;
        let (mut frame, mut last) = (begin_frame(CHANGES), None);
        for (version, key, before) in table.history()?.after(after).take_while(|(version, ..)| *version <= until) {
            if last.is_some() && frame.len() >= bytes_max {
                break;
            }
            put_change(&mut frame, version, key, before.map(RowBefore::row));
            last = Some((version, key));
        }
        let (version, key) = last?;
        Some((Position { version, key: Some(Bytes::copy_from_slice(key)) }, frame))
    }

    fn next_sessions(&mut self, after: Option<u128>, bytes_max: usize) -> Option<Vec<u8>> {
        let mut frame = begin_frame(SESSIONS);
        let mut last = None;
        for (id, client) in self.clients.range((after.map_or(Unbounded, Excluded), Unbounded)) {
            if last.is_some() && frame.len() >= bytes_max {
                break;
            }
            client.encode(*id, &mut frame);
            last = Some(*id);
        }
        last?;
        self.stage = Stage::Sessions(last);
        Some(frame)
    }

    fn end_frame(&mut self, mut frame: Vec<u8>) -> Bytes {
        let length = frame.len() - LENGTH_BYTES;
        let length = u32::try_from(length).expect("a frame is bounded by the limits of keys, values and answers");
        frame[..LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
        self.crc = chained_crc(self.crc, &frame);
        frame.extend_from_slice(&self.crc.to_le_bytes());
        frame.into()
    }
}

/// The next held rows, with the place of the last one.
fn next_held_rows(
    held: &HeldRanges,
    after: Option<&(HoldId, Bytes)>,
    bytes_max: usize,
) -> Option<((HoldId, Bytes), Vec<u8>)> {
    let mut frame = begin_frame(HELD_ROWS);
    let mut last = None;
    for (id, key, row) in held.rows_after(after) {
        if last.is_some() && frame.len() >= bytes_max {
            break;
        }
        id.encode(&mut frame);
        put_bytes(&mut frame, key);
        put_row(&mut frame, row.row());
        last = Some((id, key));
    }
    last.map(|(id, key)| ((id.clone(), Bytes::copy_from_slice(key)), frame))
}

/// The beginning of a frame. [`RunningSnapshot::end_frame`] fills in its length.
fn begin_frame(kind: u8) -> Vec<u8> {
    vec![0, 0, 0, 0, kind]
}

fn chained_crc(before: u32, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(before);
    hasher.update(bytes);
    hasher.finalize()
}

/// Restores a partition from the bytes of a snapshot. Damage of any kind is an error, of [`Restore::feed`] or of
/// [`Restore::finish`].
#[derive(Debug, Default)]
pub struct Restore {
    /// Bytes of a frame that is not complete yet.
    pending: Vec<u8>,
    /// Offset of `pending` in the whole snapshot.
    frame_at: u64,
    /// Checksum of the last frame.
    crc: u32,
    /// Kind of the last frame; 0 before the first.
    kind: u8,
    header: Option<Header>,
    extra: Option<Box<Extra>>,
    records: Records,
    /// Each row goes to its place at once, while its frame is in the cache.
    table: Table,
    changes: Vec<Recorded>,
    held_rows: Vec<(HoldId, Box<[u8]>, PackedRow)>,
    held: HeldRanges,
    horizons: Option<Horizons>,
    /// Number of rows and digest, from the last frame.
    end: Option<(u64, u64)>,
    /// Whether each frame's rows and changes are dropped once they are checked.
    is_check: bool,
    dropped: DroppedRows,
}

/// What a check remembers of the rows of earlier frames.
#[derive(Debug, Default)]
struct DroppedRows {
    count: u64,
    digest: u64,
    last_key: Option<Vec<u8>>,
}

impl DroppedRows {
    fn add(&mut self, table: &Table) {
        self.count += table.len();
        self.digest = self.digest.wrapping_add(table.digest());
        if let Some(key) = table.last_key() {
            self.last_key = Some(key.to_vec());
        }
    }
}

#[derive(Debug)]
struct Header {
    format: u8,
    bounds: Bounds,
    applied: u64,
    last_version: Version,
    sessions: Sessions,
}

impl Restore {
    /// A restore that has not been fed anything.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// A restore that makes all checks and keeps no rows. Its result owns no keys, and so refuses every request.
    #[must_use]
    pub fn checking() -> Self {
        Self { is_check: true, ..Self::default() }
    }

    /// Takes the next bytes of the snapshot, in pieces of any length. Rows are copied out of them.
    ///
    /// # Errors
    /// At the first frame that is damaged, out of place, or of a format that this release does not know. The restore
    /// cannot go on after an error.
    pub fn feed(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        if self.pending.is_empty() {
            // The usual case: the pieces are whole frames, and need no copy.
            let taken = self.take_frames(bytes)?;
            self.pending.extend_from_slice(&bytes[taken..]);
            return Ok(());
        }
        let mut pending = std::mem::take(&mut self.pending);
        pending.extend_from_slice(bytes);
        let taken = self.take_frames(&pending)?;
        pending.drain(..taken);
        self.pending = pending;
        Ok(())
    }

    /// Takes the complete frames at the start of `bytes`, and returns their length.
    fn take_frames(&mut self, bytes: &[u8]) -> Result<usize, SnapshotError> {
        let mut taken = 0;
        while let Some(length) = self.next_frame(&bytes[taken..])? {
            self.take_frame(&bytes[taken..taken + length])?;
            self.frame_at += length as u64;
            taken += length;
            if self.is_check {
                self.dropped.add(&std::mem::take(&mut self.table));
                self.changes.clear();
                self.held_rows.clear();
            }
        }
        Ok(taken)
    }

    /// The restored state, once all bytes have been fed.
    pub(super) fn into_state(mut self) -> Result<State, SnapshotError> {
        let frame_at = self.frame_at;
        let fail = |what: String| Err(SnapshotError { frame_at, what });
        let (Some(mut header), Some((rows, digest)), true) = (self.header, self.end, self.pending.is_empty()) else {
            return fail("the snapshot ends too early".to_owned());
        };
        let found = self.table.len() + self.dropped.count;
        if rows != found {
            return fail(format!("it should have {} and has {found}", counted(rows, "row")));
        }
        if planted(Bug::SnapshotWithoutLastRow)
            && let Some(last) = self.table.last_key().map(<[u8]>::to_vec)
        {
            self.table.remove(&last, header.last_version);
        }
        if planted(Bug::SnapshotWithoutSessions) {
            header.sessions = Sessions::new(*header.sessions.limits(), header.sessions.horizon());
        }
        // A transaction that ended while the snapshot was taken can have a version below the time of the snapshot. The log
        // makes its changes again.
        self.changes.retain(|(version, key, _)| self.records.writer(Keys::One(key), *version).is_none());
        let records = if planted(Bug::SnapshotWithoutRecords) { Records::default() } else { self.records };
        let Header { bounds, applied, last_version, sessions, .. } = header;
        let Self { mut table, mut extra, .. } = self;
        table.forget_removals(last_version);
        if let Some(extra) = extra.as_mut().filter(|extra| !extra.is_empty()) {
            let all_from = |horizon| Horizons::from([(Bytes::new(), horizon)]);
            let (horizons, changes) = match (self.horizons, extra.history.take()) {
                (Some(horizons), _) => (horizons, self.changes),
                (None, Some(exported)) => (all_from(exported.horizon), exported.changes),
                // This replica knows no changes from before the snapshot.
                (None, None) => (all_from(extra.last_change), Vec::new()),
            };
            let mut history = History::restored(extra.last_change, horizons, changes);
            history.held = self.held;
            table.set_history(Some(history));
        }
        let state = State { bounds, table, sessions, applied, last_version, extra, records };

        let found = state.digest_with(state.table.digest().wrapping_add(self.dropped.digest));
        if found != digest && !BUGS_WITHOUT_DIGEST_CHECK.iter().any(|bug| planted(*bug)) {
            return fail(format!("the digest is {found:016x} and should be {digest:016x}"));
        }
        Ok(if self.is_check { placeholder_for(state) } else { state })
    }

    /// Length of the complete frame at the start of `bytes`, if there is one.
    fn next_frame(&self, bytes: &[u8]) -> Result<Option<usize>, SnapshotError> {
        let Some(length) = bytes.first_chunk::<LENGTH_BYTES>() else { return Ok(None) };
        let length = u32::from_le_bytes(*length) as usize;
        if length == 0 || length > FRAME_BYTES_MAX {
            return Err(self.fail(format!("a frame of {length} bytes")));
        }
        let frame = LENGTH_BYTES + length + CRC_BYTES;
        Ok((bytes.len() >= frame).then_some(frame))
    }

    fn take_frame(&mut self, frame: &[u8]) -> Result<(), SnapshotError> {
        let (covered, crc) = frame.split_at(frame.len() - CRC_BYTES);
        self.crc = chained_crc(self.crc, covered);
        if self.crc.to_le_bytes() != crc && !planted(Bug::ChecksumIgnored) {
            return Err(self.fail("the checksum does not match".to_owned()));
        }
        let mut reader = Reader::new(&covered[LENGTH_BYTES..]);
        self.take_body(&mut reader).map_err(|error| self.fail(error.to_string()))
    }

    /// Whether a frame of this kind can come next.
    fn may_follow(&self, kind: u8) -> bool {
        let has_format = |format| self.header.as_ref().is_some_and(|header| header.format >= format);
        match (self.kind, kind) {
            (before, HEADER) => before == 0,
            (before, EXTRA) => before == HEADER && has_format(SNAPSHOT_FORMAT_EXTRA),
            (before, RECORD) => matches!(before, HEADER | EXTRA | RECORD) && has_format(SNAPSHOT_FORMAT_RECORDS),
            (before, SESSIONS) => matches!(before, HEADER | EXTRA | RECORD | SESSIONS),
            (before, ROWS) => matches!(before, HEADER | EXTRA | RECORD | SESSIONS | ROWS),
            (before, CHANGES) => {
                !matches!(before, 0 | HELD_ROWS | HOLDS | HORIZONS | END) && has_format(SNAPSHOT_FORMAT_CHANGES)
            }
            (before, HELD_ROWS | HOLDS) => {
                !matches!(before, 0 | HOLDS | HORIZONS | END) && has_format(SNAPSHOT_FORMAT_HELD)
            }
            (before, HORIZONS) => !matches!(before, 0 | HORIZONS | END) && has_format(SNAPSHOT_FORMAT_CHANGES),
            (before, END) => before != 0 && before != END,
            _ => false,
        }
    }

    fn take_body(&mut self, reader: &mut Reader<'_>) -> Result<(), DecodeError> {
        let kind = reader.u8()?;
        if !self.may_follow(kind) {
            return reader.fail("a frame of an unknown kind or out of place");
        }
        self.kind = kind;
        match (kind, &mut self.header) {
            (SESSIONS, Some(header)) => {
                while reader.left() > 0 {
                    header.sessions.restore(reader)?;
                }
            }
            (ROWS, Some(header)) => {
                take_rows(reader, &header.bounds, self.dropped.last_key.as_deref(), &mut self.table)?
            }
            (CHANGES, Some(header)) => {
                while reader.left() > 0 {
                    let change = read_change(reader)?;
                    // A merge during the snapshot has added changes of other keys.
                    if header.bounds.holds(&change.1) {
                        self.changes.push(change);
                    }
                }
            }
            (HELD_ROWS, Some(header)) => {
                while reader.left() > 0 {
                    let id = HoldId::decode(reader)?;
                    let key = reader.bytes()?;
                    let row = read_row(reader, key)?;
                    if header.bounds.holds(key) {
                        self.held_rows.push((id, key.into(), row));
                    }
                }
            }
            (HOLDS, Some(header)) => {
                self.held = HeldRanges::decode(reader, header.bounds.span())?;
                for (id, key, row) in std::mem::take(&mut self.held_rows) {
                    self.held.restore_row(&id, &key, row);
                }
            }
            (HORIZONS, _) => {
                let mut horizons = Horizons::new();
                while reader.left() > 0 {
                    horizons.insert(Bytes::copy_from_slice(reader.bytes()?), reader.u64()?);
                }
                if horizons.first_key_value().is_none_or(|(from, _)| !from.is_empty()) {
                    return reader.fail("no horizon for the first positions");
                }
                self.horizons = Some(horizons);
            }
            (EXTRA, _) => self.extra = Some(Box::new(Extra::decode(reader)?)),
            (RECORD, _) => self.records.restore(reader)?,
            (END, _) => self.end = Some((reader.varint()?, reader.u64()?)),
            (_, header) => *header = Some(Header::decode(reader)?),
        }
        reader.end()
    }

    fn fail(&self, what: String) -> SnapshotError {
        SnapshotError { frame_at: self.frame_at, what }
    }
}

impl Header {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        if reader.take(MAGIC.len())? != MAGIC {
            return reader.fail("this is not a snapshot of a partition");
        }
        let format = reader.u8()?;
        if !(1..=SNAPSHOT_FORMAT_HELD).contains(&format) {
            return reader.fail("a snapshot of an unknown format");
        }
        if reader.u8()? != 0 {
            return reader.fail("a snapshot with unknown flags");
        }
        let layout = if reader.flag()? { Layout::Hashed } else { Layout::Ordered };
        let span: Span = reader.span(Bytes::copy_from_slice)?;
        let (epoch, sealed) = if format == 1 { (1, 0) } else { (reader.u64()?, reader.u64()?) };
        let (applied, last_version, horizon) = (reader.u64()?, reader.u64()?, reader.u64()?);
        let limits = SessionLimits::decode(reader)?;
        let sessions = Sessions::new(limits, horizon);
        let bounds = Bounds::at(layout, span, epoch, (sealed > 0).then_some(sealed));
        Ok(Self { format, bounds, applied, last_version, sessions })
    }
}

/// An empty state that is sealed for ever.
fn placeholder_for(State { mut bounds, sessions, .. }: State) -> State {
    bounds.set_sealed(Some(u64::MAX));
    let sessions = Sessions::new(*sessions.limits(), 0);
    State {
        bounds,
        table: Table::default(),
        sessions,
        applied: 0,
        last_version: 0,
        extra: None,
        records: Records::default(),
    }
}

/// `after` is the key before these rows, if the table does not have it.
fn take_rows(
    reader: &mut Reader<'_>,
    bounds: &Bounds,
    after: Option<&[u8]>,
    table: &mut Table,
) -> Result<(), DecodeError> {
    let mut last = after;
    while reader.left() > 0 {
        let (key, row) = decode_row(reader)?;
        if last.or_else(|| table.last_key()) >= Some(key) {
            return reader.fail("rows out of order");
        }
        if !bounds.holds(key) {
            return reader.fail("a row that lies outside of the partition");
        }
        table.push(key, row);
        last = Some(key);
    }
    Ok(())
}
