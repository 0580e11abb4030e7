//! Reads the whole store at one moment as a [`SnapshotFile`], in steps between which entries are applied.
//!
//! The file has the keys in the order of their revisions, for which the table has no index. So a *pass* over all keys selects the
//! oldest ones that are left, as many as fit into a *window* of memory. Their values are then read one by one. The first pass also
//! finds the size of the file.

use super::view::EtcdView;
use crate::{etcd::value::Value, store::past::merged, table::Position};
use bytes::Bytes;
use meridian_base::key::{Span, Version};
use meridian_etcd::{Fault, Logins, SnapshotFile, SnapshotOutline, pb};
use std::sync::{Arc, Weak};

/// Most keys or changes that one step looks at.
const STEP_KEYS: usize = if cfg!(test) { 3 } else { 2_048 };
/// What a key in the window takes besides its bytes, with spare capacity and the allocator's rounding.
const KEY_OVERHEAD_BYTES: u64 = 48;

/// A `mod_revision` and a key.
type KeyByAge = (i64, Box<[u8]>);

/// A snapshot that is being read.
#[derive(Debug)]
pub struct EtcdExport {
    at: Version,
    /// Keeps compactions from forgetting the rows of that moment.
    _running: Weak<()>,
    lease_bytes: u64,
    outline: SnapshotOutline,
    /// `None` during the first pass.
    file: Option<SnapshotFile>,
    window: OldestKeys,
    stage: ExportStage,
}

#[derive(Debug)]
enum ExportStage {
    /// These keys are left of the pass.
    Select(Span),
    Sort,
    Write,
}

/// The keys from `start` on and before `end`.
#[derive(Debug, Default)]
struct OldestKeys {
    keys: Vec<KeyByAge>,
    bytes: u64,
    bytes_max: u64,
    start: KeyByAge,
    end: Option<KeyByAge>,
}

impl OldestKeys {
    fn offer(&mut self, revision: i64, key: &[u8]) {
        let is_before = |bound: &KeyByAge| (revision, key) < (bound.0, &*bound.1);
        if !is_before(&self.start) && self.end.as_ref().is_none_or(is_before) {
            self.bytes += key.len() as u64 + KEY_OVERHEAD_BYTES;
            self.keys.push((revision, key.into()));
        }
    }

    const fn is_overfull(&self) -> bool {
        self.bytes > self.bytes_max && self.keys.len() > 1
    }

    /// Leaves the newest quarter to a later pass.
    fn shrink(&mut self) {
        let kept = self.keys.len() * 3 / 4;
        self.end = Some(self.keys.select_nth_unstable(kept).1.clone());
        self.bytes -= self.keys.drain(kept..).map(|(_, key)| key.len() as u64 + KEY_OVERHEAD_BYTES).sum::<u64>();
    }
}

impl EtcdView<'_> {
    /// Begins a snapshot of this moment, whose window has this many bytes.
    #[must_use]
    pub fn export(self, window_bytes: u64, logins: Option<Logins>) -> EtcdExport {
        let leases: Vec<_> = self.etcd.leases().iter().map(|(id, lease)| (*id, lease.ttl_s)).collect();
        // etcd lets a watch begin at the compacted revision. If the file lacks events of it, an empty revision follows.
        let revision = self.revision() + i64::from(!self.has_only_puts());
        EtcdExport {
            at: self.history.last_change().max(self.history.horizon(&[], None)),
            _running: Arc::downgrade(&self.etcd.exports),
            lease_bytes: size_of_val(leases.as_slice()) as u64,
            outline: SnapshotOutline::new(revision, leases, logins),
            file: None,
            window: OldestKeys { bytes_max: window_bytes, ..OldestKeys::default() },
            stage: ExportStage::Select(Span::all()),
        }
    }

    /// Whether the current revision has certainly deleted no key.
    fn has_only_puts(self) -> bool {
        let version = self.etcd.revisions.version_of(self.revision());
        let mut changes = self.history.after(&Position::after(version.saturating_sub(1))).enumerate();
        self.first_watchable() <= self.revision()
            && changes.all(|(examined, (_, key, _))| examined < STEP_KEYS && self.get(key).is_some())
    }
}

impl EtcdExport {
    /// The memory that it takes besides its window and the current piece.
    #[must_use]
    pub const fn lease_bytes(&self) -> u64 {
        self.lease_bytes
    }

    /// Whether [`Self::sort`] must come before the next step.
    #[must_use]
    pub const fn needs_sorting(&self) -> bool {
        matches!(self.stage, ExportStage::Sort) || self.window.is_overfull()
    }

    /// Does the work that takes milliseconds, and needs no store.
    pub fn sort(&mut self) {
        while self.window.is_overfull() {
            self.window.shrink();
        }
        if let ExportStage::Sort = self.stage {
            self.window.keys.sort_unstable_by(|one, other| other.cmp(one));
            self.file.get_or_insert_with(|| SnapshotFile::new(std::mem::take(&mut self.outline)));
            self.stage = ExportStage::Write;
        }
    }

    /// Does a part of the work, which may complete a piece of the file. The last piece has no remaining bytes.
    ///
    /// # Errors
    /// When the replica has forgotten the moment.
    pub fn step(&mut self, view: EtcdView<'_>) -> Result<Option<pb::SnapshotResponse>, Fault> {
        if view.history.horizon(&[], None) > self.at {
            return Err(forgotten());
        }

        match &self.stage {
            ExportStage::Select(span) => self.stage = self.select(view, &span.clone()),
            ExportStage::Sort => {}
            ExportStage::Write => self.write(view)?,
        }
        Ok(self.file.as_mut().and_then(SnapshotFile::take_piece))
    }

    fn select(&mut self, view: EtcdView<'_>, span: &Span) -> ExportStage {
        let is_past = self.at < view.history.last_change();
        let changed = is_past.then(|| view.history.keys_at(span, self.at, false)).into_iter().flatten();
        for (examined, (key, row)) in merged(view.table.scan(span, true), changed, false).enumerate() {
            if examined == STEP_KEYS || self.window.is_overfull() {
                return ExportStage::Select(Span { start: Bytes::copy_from_slice(key), end: None });
            }

            let Some(value) = row.map(|row| Value::of(row.row())) else { continue };
            self.window.offer(value.modified, key);
            if self.file.is_none() {
                self.outline.count_key(key, value.bytes, &numbers_of(value));
            }
        }
        ExportStage::Sort
    }

    fn write(&mut self, view: EtcdView<'_>) -> Result<(), Fault> {
        let file = self.file.as_mut().expect("sorting begins the file");
        let is_past = self.at < view.history.last_change();
        while !file.has_piece() {
            let Some((_, key)) = self.window.keys.pop() else { break };
            let row = if is_past { view.table.row_after(&key, self.at) } else { view.table.get(&key) };
            let value = Value::of(row.ok_or_else(forgotten)?);
            file.add_key(&key, value.bytes, &numbers_of(value));
        }
        if !self.window.keys.is_empty() {
            return Ok(());
        }

        self.window.bytes = 0;
        match self.window.end.take() {
            Some(next) => {
                self.window.start = next;
                self.stage = ExportStage::Select(Span::all());
            }
            None => file.write_rest(),
        }
        Ok(())
    }
}

fn numbers_of(Value { created, modified, version, lease, .. }: Value<'_>) -> pb::KeyValue {
    pb::KeyValue { create_revision: created, mod_revision: modified, version, lease, ..Default::default() }
}

fn forgotten() -> Fault {
    Fault::exhausted(
        "more has changed during the snapshot than the replica remembers; try again, or raise `history.bytes_max`",
    )
}
