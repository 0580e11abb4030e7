//! Tells the next start which versions on the disk are no evidence of the time.
//!
//! A start does not set its clock before the versions on the disk, because the wall clock may not be set yet. But a wrong clock can
//! have put versions into the future. If all nodes took those for the time, rows would expire early. So a node that has such
//! versions stores its time beside them. Other nodes store nothing.

use super::hlc::AHEAD_MS_MAX;
use meridian_base::key::{VERSION_COUNTER_BITS, Version};
use meridian_env as env;
use meridian_log::LogEngine;
use parking_lot::Mutex;
use std::sync::Arc;

/// The value in the log: the two fields of [`AheadNote`], eight little-endian bytes each.
const STORED_NAME: &str = "versions-ahead";
/// Clients and unequal clocks put versions ahead by less than this.
const USUAL_MS_MAX: u64 = 2 * AHEAD_MS_MAX;
/// The stored time is renewed this often, for a start whose wall clock is not set.
const RENEWED_AFTER_MS: u64 = 600_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct AheadNote {
    /// The time of the highest version.
    version_ms: u64,
    /// The time of the node when it had that version.
    node_ms: u64,
}

impl AheadNote {
    /// A time that had come when the node had this version.
    fn passed_ms(self, version_ms: u64) -> u64 {
        let usual = version_ms.saturating_sub(USUAL_MS_MAX);
        if usual <= self.version_ms { usual.min(self.node_ms) } else { usual }
    }

    /// Whether this note fails to describe a node with these times.
    fn is_outdated_by(self, now: Self) -> bool {
        let is_ahead = now.version_ms > now.node_ms + USUAL_MS_MAX;
        let is_new = now.version_ms > self.version_ms + AHEAD_MS_MAX;
        is_ahead && (is_new || now.node_ms.abs_diff(self.node_ms) >= RENEWED_AFTER_MS)
    }
}

/// What the node has stored about versions in the future.
#[derive(Default)]
pub(crate) struct VersionsAhead(Mutex<AheadNote>);

impl VersionsAhead {
    pub(crate) fn load(engine: &dyn LogEngine) -> Self {
        let stored = engine.get_meta(STORED_NAME).unwrap_or_default();
        let [version_ms, node_ms] = stored.as_chunks().0 else { return Self::default() };
        let note = AheadNote { version_ms: u64::from_le_bytes(*version_ms), node_ms: u64::from_le_bytes(*node_ms) };
        Self(Mutex::new(note))
    }

    /// A time that has certainly come if the disk has this version, in milliseconds since 1970.
    pub(super) fn passed_ms(&self, version: Version) -> u64 {
        self.0.lock().passed_ms(version >> VERSION_COUNTER_BITS)
    }

    /// Takes the highest version of the node, and its checked time. If these must be stored, that happens in the background.
    pub(crate) fn look(&self, engine: &Arc<dyn LogEngine>, highest: Version, node_ms: u64) {
        let mut note = self.0.lock();
        let mut now = AheadNote { version_ms: highest >> VERSION_COUNTER_BITS, node_ms };
        if !note.is_outdated_by(now) {
            return;
        }
        // The partition with the highest version may not be open yet.
        now.version_ms = now.version_ms.max(note.version_ms);
        *note = now;

        let engine = Arc::clone(engine);
        let value = [now.version_ms, now.node_ms].into_iter().flat_map(u64::to_le_bytes).collect();
        env::spawn(async move {
            if let Err(error) = env::blocking(|| engine.put_meta(STORED_NAME, value)) {
                tracing::warn!(%error, "versions are ahead, and the time of this node was not stored");
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    #[test]
    fn a_version_proves_its_time_unless_it_was_ahead() {
        assert_eq!(AheadNote::default().passed_ms(5 * HOUR_MS), 5 * HOUR_MS - USUAL_MS_MAX);

        let note = AheadNote { version_ms: 9 * HOUR_MS, node_ms: 5 * HOUR_MS };
        assert_eq!(note.passed_ms(4 * HOUR_MS), 4 * HOUR_MS - USUAL_MS_MAX);
        assert_eq!(note.passed_ms(9 * HOUR_MS + AHEAD_MS_MAX), 5 * HOUR_MS);
        assert_eq!(note.passed_ms(10 * HOUR_MS), 10 * HOUR_MS - USUAL_MS_MAX, "the clock has caught up");
    }

    #[test]
    fn only_a_node_with_versions_in_the_future_stores_its_time() {
        let at = |version_ms, node_ms| AheadNote { version_ms, node_ms };
        assert!(!AheadNote::default().is_outdated_by(at(HOUR_MS + AHEAD_MS_MAX, HOUR_MS)));

        let note = at(9 * HOUR_MS, HOUR_MS);
        assert!(AheadNote::default().is_outdated_by(note));
        assert!(!note.is_outdated_by(at(9 * HOUR_MS + 1, HOUR_MS + 1_000)));
        assert!(note.is_outdated_by(at(9 * HOUR_MS, 2 * HOUR_MS)));
        assert!(note.is_outdated_by(at(10 * HOUR_MS, HOUR_MS)));
    }
}
