//! How much of its disk a node needs and may use.
//!
//! A node frees room by writing a snapshot and purging the log. Until the new snapshot is complete, the old one stays.
//! So the room for the largest snapshot counts as used, and a node whose disk is full can still make room.

use meridian_raft::Room;

/// Room that a node always leaves free, for the writes that arrive before all leaders know that its disk is full.
const MARGIN_BYTES: u64 = 32 << 20;

/// What a node has found on its disk, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Measured {
    /// Segments of the log, snapshots and small files.
    pub(super) kept: u64,
    /// Spare files of the log, which it can give up.
    pub(super) spare: u64,
    /// The reserve, and snapshots that are being written.
    pub(super) others: u64,
    /// The size that the reserve should have.
    pub(super) reserve: u64,
    /// Free room on the disk.
    pub(super) free: u64,
}

/// How much of its limit a node needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct DiskBudget {
    pub(super) used: u64,
    pub(super) limit: u64,
    pub(super) room: Room,
}

impl DiskBudget {
    /// `snapshot` is the size of the largest snapshot that the node would write now, and `setting` is `disk.bytes_max`.
    pub(super) fn of(found: &Measured, snapshot: u64, setting: Option<u64>) -> Self {
        let possible = found.kept + found.spare + found.others + found.free;
        let most = possible.saturating_sub(MARGIN_BYTES);
        let limit = match setting {
            None => most.min(possible - possible / 10),
            Some(0) => most,
            Some(bytes) => most.min(bytes),
        };
        let used = found.kept + found.reserve + snapshot;
        let room = match used {
            _ if used >= limit => Room::Full,
            _ if used + found.spare >= limit - limit / 4 => Room::Scarce,
            _ => Room::Enough,
        };
        // In the metrics, 0 would mean that there is no limit.
        Self { used, limit: limit.max(1), room }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn budget([kept, spare, free]: [u64; 3], snapshot: u64, setting: Option<u64>) -> (u64, u64, Room) {
        let found =
            Measured { kept: kept * MIB, spare: spare * MIB, others: 64 * MIB, reserve: 64 * MIB, free: free * MIB };
        let budget = DiskBudget::of(&found, snapshot * MIB, setting.map(|mib| mib * MIB));
        (budget.used / MIB, budget.limit / MIB, budget.room)
    }

    #[test]
    fn logs_shrink_before_writes_are_refused() {
        assert_eq!(budget([400, 0, 536], 200, None), (664, 900, Room::Enough));
        assert_eq!(budget([400, 32, 504], 200, None), (664, 900, Room::Scarce), "spare files go first");
        assert_eq!(budget([500, 0, 436], 335, None), (899, 900, Room::Scarce));
        assert_eq!(budget([500, 0, 436], 336, None), (900, 900, Room::Full), "the next snapshot must fit");
    }

    #[test]
    fn no_setting_allows_more_than_the_disk_has() {
        assert_eq!(budget([400, 0, 536], 0, Some(300)), (464, 300, Room::Full));
        assert_eq!(budget([400, 0, 536], 0, Some(5_000)).1, 968);
        assert_eq!(budget([400, 0, 536], 0, Some(0)).1, 968);
        assert_eq!(budget([1, 0, 0], 0, Some(5_000)).2, Room::Full, "another program has filled the disk");
    }
}
