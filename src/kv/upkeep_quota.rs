//! How much a log entry may remove besides applying its writes: expired rows, and idle sessions.
//!
//! All replicas must remove the same rows, so the leader writes the quota into the entry.

use meridian_base::effort::{QUOTA_BYTES, ROW_BYTES_MIN};

/// The rows and bytes that an entry may still remove. A session counts as one row. The last row may exceed the bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UpkeepQuota {
    /// Number of rows.
    pub rows: u64,
    /// Bytes of their keys and values.
    pub bytes: u64,
}

impl UpkeepQuota {
    /// One step of upkeep.
    pub const STEP: Self = Self { rows: QUOTA_BYTES / ROW_BYTES_MIN, bytes: QUOTA_BYTES };
    /// Removes nothing.
    pub const NONE: Self = Self { rows: 0, bytes: 0 };
    /// The expired rows of an entry that states no quota. This is part of the format.
    pub(crate) const UNSTATED_ROWS: Self = Self { rows: 4_096, bytes: u64::MAX };
    /// The idle sessions of such an entry.
    pub(crate) const UNSTATED_SESSIONS: Self = Self { rows: u64::MAX, bytes: u64::MAX };

    pub(crate) const fn is_left(self) -> bool {
        self.rows > 0 && self.bytes > 0
    }

    /// Pays for one row.
    pub(crate) const fn take(&mut self, bytes: u64) {
        self.rows = self.rows.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(bytes);
    }
}
