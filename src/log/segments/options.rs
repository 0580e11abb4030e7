//! How to open a log.

use crate::{inventory::Inventory, reserve::Reserve};
use meridian_faults::Control;
use meridian_telemetry as telemetry;
use std::{io, sync::Arc, time::Duration};
use tokio::runtime::Handle;

/// A segment ends with the frame that reaches this number of bytes.
pub const SEGMENT_BYTES: u64 = 32 << 20;

/// A write that takes longer counts as failed. Otherwise a node whose disk hangs could remain leader and accept no
/// writes.
pub const WRITE_STALL_MAX: Duration = Duration::from_secs(60);

/// How often a log that does not rest looks at how much was written to it.
const TICK_EVERY: Duration = Duration::from_secs(5);

/// The same in a drill. There a log rests after each short pause, so that faults also strike while it gives back room.
pub const DRILL_TICK_EVERY: Duration = Duration::from_millis(100);

/// How to open a log.
#[derive(Clone, Debug)]
pub struct SegmentOptions {
    /// See [`SEGMENT_BYTES`].
    pub segment_bytes: u64,
    /// See [`WRITE_STALL_MAX`].
    pub write_stall_max: Duration,
    /// The unit of the times after which a quiet log gives back room.
    pub tick_every: Duration,
    /// Runs when a write or a sync has failed or hangs. Aborts the process, except in tests.
    pub on_fatal: fn(&io::Error),
    /// Lets a drill inject faults into the disk.
    pub control: Option<Arc<Control>>,
    /// Where a write gets room if the disk is full.
    pub reserve: Option<Arc<Reserve>>,
    /// Gets the list of segments. Once it has found a loss, the log answers nothing, as if its disk hung.
    pub inventory: Option<Arc<Inventory>>,
    /// Runs the callbacks of records. No thread of it may block until such a callback has run.
    pub runtime: Option<Handle>,
}

impl Default for SegmentOptions {
    fn default() -> Self {
        Self {
            segment_bytes: SEGMENT_BYTES,
            write_stall_max: WRITE_STALL_MAX,
            tick_every: TICK_EVERY,
            on_fatal: |_| telemetry::abort(),
            control: None,
            reserve: None,
            inventory: None,
            runtime: None,
        }
    }
}
