//! Decides when a log has been quiet for long enough to give back the room that only a busy log needs. Pure.
//!
//! A busy log keeps spare files, and up to as many dead bytes as live ones, so that it seldom copies an entry. A log *rests*
//! when it has had no purge for a tick, and hardly a write for [`QUIET_TICKS`]. In that time its replicas take their last
//! snapshots, so the entries that a resting log copies will stay. Nothing ticks while it rests.
//!
//! A tick comes every five seconds. A log that is written to slowly does not rest, but it keeps only the spare files that it would fill in [`SPARE_TICKS`].

use super::super::files::SPARES_MAX;

/// A log rests after this many ticks without writes.
pub(super) const QUIET_TICKS: u32 = 6;

/// Writes do not count until they add up to this part of a segment: 32 KiB.
const WRITTEN_PART: u64 = 1_024;

/// A log keeps spare files for this many ticks.
const SPARE_TICKS: u64 = 24;

/// How busy a log is.
#[derive(Debug)]
pub(super) struct Activity {
    segment_bytes: u64,
    /// Bytes of records since the last tick, without copies.
    bytes: u64,
    /// Ticks until the log rests. Zero while it does.
    ticks_left: u32,
    spares_max: usize,
}

impl Activity {
    /// A log that was just opened counts as busy.
    pub(super) const fn new(segment_bytes: u64) -> Self {
        Self { segment_bytes, bytes: 0, ticks_left: QUIET_TICKS, spares_max: SPARES_MAX }
    }

    pub(super) const fn is_resting(&self) -> bool {
        self.ticks_left == 0
    }

    /// Most spare files that the log should have now.
    pub(super) const fn spares_max(&self) -> usize {
        self.spares_max
    }

    pub(super) fn note_written(&mut self, bytes: u64) {
        self.bytes += bytes;
        if self.is_written_to() {
            // One more, for the tick that has begun.
            self.ticks_left = QUIET_TICKS + 1;
            self.spares_max = self.spares_max.max(self.spares_needed());
        }
    }

    /// Notes that entries were removed.
    pub(super) fn note_removal(&mut self) {
        self.ticks_left = self.ticks_left.max(2);
    }

    pub(super) fn tick(&mut self) {
        self.ticks_left = self.ticks_left.saturating_sub(1);
        // One at a time, so that a short pause costs few of them. The last one stays until the log rests.
        self.spares_max = self.spares_max.saturating_sub(1).max(self.spares_needed()).max(self.spares_max.min(1));
        self.bytes = 0;
        if self.is_resting() {
            self.spares_max = 0;
        }
    }

    const fn is_written_to(&self) -> bool {
        self.bytes > self.segment_bytes / WRITTEN_PART
    }

    /// A log that is written to needs one at least, so that its next segment need not grow.
    fn spares_needed(&self) -> usize {
        let needed = (SPARE_TICKS * self.bytes).div_ceil(self.segment_bytes).min(SPARES_MAX as u64);
        if self.is_written_to() { needed as usize } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT: u64 = 32 << 20;

    fn ticks_until_rest(activity: &mut Activity, bytes_per_tick: u64) -> Option<u32> {
        (1..100).find(|_| {
            activity.note_written(bytes_per_tick);
            activity.tick();
            activity.is_resting()
        })
    }

    #[test]
    fn a_log_rests_long_after_writes_and_soon_after_a_purge() {
        let mut activity = Activity::new(SEGMENT);
        assert_eq!(ticks_until_rest(&mut activity, 0), Some(QUIET_TICKS));
        activity.note_removal();
        assert_eq!((activity.is_resting(), activity.spares_max()), (false, 0));
        assert_eq!(ticks_until_rest(&mut activity, 0), Some(2));
        activity.note_written(SEGMENT);
        assert_eq!(activity.spares_max(), SPARES_MAX);
        assert_eq!(ticks_until_rest(&mut activity, 1_000), Some(QUIET_TICKS + 1), "a trickle does not count");
        assert_eq!(activity.spares_max(), 0);
    }

    #[test]
    fn a_log_that_is_written_to_slowly_keeps_few_spare_files() {
        for (bytes_per_tick, spares) in [(100 << 10, 1), (5 << 20, 4), (100 << 20, SPARES_MAX)] {
            let mut activity = Activity::new(SEGMENT);
            assert_eq!(ticks_until_rest(&mut activity, bytes_per_tick), None);
            assert_eq!(activity.spares_max(), spares);
        }
    }
}
