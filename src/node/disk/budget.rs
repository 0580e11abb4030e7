//! How much of its disk a node needs and may use.
//!
//! A node frees room by writing a snapshot and purging the log. Until the new snapshot is complete, the old one stays.
//! So the room for the largest snapshot counts as used, and a node whose disk is full can still make room.
//!
//! Snapshots contain the history, so deleting rows only moves their bytes within a snapshot. Therefore the history gives way
//! before writes are refused ([`history_bytes_max`]).

use meridian_raft::Room;

/// Room that a node always leaves free, for the writes that arrive before all leaders know that its disk is full.
const MARGIN_BYTES: u64 = 32 << 20;

/// Each replica keeps this much history until the disk is nearly full, so that watchers who keep up miss nothing.
const WATCHERS_BYTES: u64 = 4 << 20;

/// What a node has found on its disk, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Measured {
    /// Segments of the log, snapshots and small files.
    pub kept: u64,
    /// Spare files of the log, which it can give up.
    pub spare: u64,
    /// The reserve, and snapshots that are being written.
    pub others: u64,
    /// The size that the reserve should have.
    pub reserve: u64,
    /// Free room on the disk.
    pub free: u64,
}

/// How much of its limit a node needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskBudget {
    /// Its files, its reserve and its next snapshot, in bytes.
    pub used: u64,
    /// The most that it may use.
    pub limit: u64,
    /// What follows from these two.
    pub room: Room,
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

    /// This budget, or that of a file system without snapshots if it has less room.
    pub(super) fn or_tighter(self, others: &[Measured]) -> Self {
        let all = others.iter().map(|found| Self::of(found, 0, None)).chain([self]);
        all.max_by_key(|budget| (budget.room, budget.used.saturating_mul(1_000) / budget.limit)).unwrap_or(self)
    }
}

/// What one replica takes on the disk, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplicaSize {
    /// Its snapshot on the disk.
    pub(super) stored: u64,
    /// Its next snapshot, without the history.
    pub(super) rows: u64,
    pub(super) history: u64,
}

/// How much history each replica may keep, so that a sixteenth of the limit is left when all have written their next
/// snapshots. `None` if they may keep all, and if the disk would be full without any history, too.
pub(super) fn history_bytes_max(found: &Measured, budget: &DiskBudget, replicas: &[ReplicaSize]) -> Option<u64> {
    let (limit, all) = (budget.limit, replicas.iter().map(|replica| replica.history).max()?);
    let besides = found.kept.saturating_sub(replicas.iter().map(|replica| replica.stored).sum()) + found.reserve;
    let sizes = |most: u64| replicas.iter().map(move |replica| replica.rows + replica.history.min(most));
    let largest = |most: u64| sizes(most).max().unwrap_or(0);
    // Other files may have taken the room for the next snapshot. If that does not fit, the old one stays for ever.
    let writable = (found.free + found.spare + found.others / 2).max(largest(0));
    let fits = |most: u64, within: u64| {
        besides + sizes(most).sum::<u64>() + largest(most) < within && largest(most) <= writable
    };
    if !fits(0, limit) {
        return None;
    }
    let most_within = |within: u64| {
        let (mut low, mut high) = (0, all);
        while low < high {
            let middle = high - (high - low) / 2;
            (low, high) = if fits(middle, within) { (middle, high) } else { (low, middle - 1) };
        }
        low
    };
    let most = most_within(limit - limit / 16).max(most_within(limit - limit / 32).min(WATCHERS_BYTES));
    (most < all).then_some(most)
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
    fn the_fullest_file_system_counts() {
        let disk = |kept, free| Measured { kept: kept * MIB, free: free * MIB, ..Measured::default() };
        let snapshots = DiskBudget::of(&disk(10_000, 90_000), 5_000 * MIB, None);
        let rooms = [500, 50, 20].map(|free| snapshots.or_tighter(&[disk(100, free)]).room);
        assert_eq!(rooms, [Room::Enough, Room::Scarce, Room::Full]);
    }

    /// The history that each replica may keep. Sizes are stored, rows and history, and all numbers are MiB.
    fn history(others: u64, free: u64, setting: Option<u64>, sizes: &[[u64; 3]]) -> Option<u64> {
        let size = |[stored, rows, history]: &[u64; 3]| ReplicaSize {
            stored: stored * MIB,
            rows: rows * MIB,
            history: history * MIB,
        };
        let replicas: Vec<_> = sizes.iter().map(size).collect();
        let kept = others * MIB + replicas.iter().map(|replica| replica.stored).sum::<u64>();
        let found = Measured { kept, spare: 0, others: 64 * MIB, reserve: 64 * MIB, free: free * MIB };
        let largest = replicas.iter().map(|replica| replica.rows + replica.history).max().unwrap();
        let budget = DiskBudget::of(&found, largest, setting.map(|mib| mib * MIB));
        history_bytes_max(&found, &budget, &replicas).map(|bytes| bytes.div_ceil(MIB))
    }

    #[test]
    fn the_history_gives_way_as_far_as_needed_and_only_if_that_helps() {
        let limited = |others, sizes: &[[u64; 3]]| history(others, 100_000, Some(1_024), sizes);
        assert_eq!(limited(0, &[[400, 0, 400]]), None, "there is room");
        assert_eq!(limited(0, &[[480, 0, 480]]), Some(448), "all rows were deleted on a full disk");
        assert_eq!(limited(0, &[[480, 0, 480], [10, 0, 10]]), Some(443), "the largest history goes first");
        assert_eq!(limited(0, &[[480, 480, 50]]), None, "the rows alone fill the disk");
        assert_eq!(limited(2_000, &[[50, 0, 50]]), None, "other files fill it");
        assert_eq!(limited(0, &[[450, 450, 50]]), Some(4), "watchers keep a little");
        assert_eq!(limited(0, &[[470, 470, 50]]), Some(0));
    }

    #[test]
    fn the_next_snapshot_fits_on_a_disk_without_a_free_byte() {
        assert_eq!(history(0, 0, None, &[[1_000, 0, 1_000]]), Some(32));
    }

    #[test]
    fn no_setting_allows_more_than_the_disk_has() {
        assert_eq!(budget([400, 0, 536], 0, Some(300)), (464, 300, Room::Full));
        assert_eq!(budget([400, 0, 536], 0, Some(5_000)).1, 968);
        assert_eq!(budget([400, 0, 536], 0, Some(0)).1, 968);
        assert_eq!(budget([1, 0, 0], 0, Some(5_000)).2, Room::Full, "another program has filled the disk");
    }
}
