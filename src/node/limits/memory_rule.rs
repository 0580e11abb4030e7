//! Decides whether the memory of a node is full.
//!
//! A node is full when it reaches one of these:
//!
//! | what | reaches | unless |
//! |---|---|---|
//! | the counted bytes of rows, sessions and logs | `memory.bytes_max` | |
//! | the resident bytes of the process | an eighth and 24 MiB more than that | the node holds little, or shares its process |
//! | the resident bytes of the process | nine tenths of what the kernel allows | the node holds little and shares its process |
//!
//! The last two are *ceilings*. Writes stop a thirty-second below a ceiling. Deleted rows leave holes that stay resident, so
//! from there up to the ceiling the node accepts as many bytes as were deleted.
//!
//! Resident bytes also rise for a moment, until buffers are freed and the allocator returns them. So a node that reaches a
//! ceiling is only *short* at first: clients are told to retry. It is full after [`GRACE`].
//!
//! The buffers of clients may use the reserve above a ceiling, as [`super::memory_table`] says. So they make no node full. A *peak*
//! of clients or transfers also takes memory that no budget counts: connections, and blocks that the allocator keeps. A node that
//! reaches a ceiling during one goes on with small writes, and one large one at a time, until rows have taken half of the gap.
//! While the node catches up, its rows may grow further. Both exceptions end at the last eighth of the reserve.

use super::memory_table::FreeMemory;
use std::time::Duration;

const MIB: u64 = 1 << 20;
/// A node with fewer counted bytes holds little: its process consists mostly of other things, which no deletion frees.
const LITTLE_BYTES: u64 = 16 * MIB;
/// A byte of a write takes about this many until it is applied: in the log, on its way to other nodes, and in its row.
pub(super) const COPIES: u64 = 3;
/// While a node holds little, writes under way may take up to this much, whatever the limit.
const LITTLE_HEADROOM: u64 = 32 * MIB;
/// What a replica takes without any rows.
const REPLICA_BYTES: u64 = 100 << 10;
/// Writes under way may always take this much, so that a load reaches the ceiling instead of slowing down for ever.
const HEADROOM_MIN: u64 = 4 * MIB;
/// Writes stop this part below a ceiling.
const GAP_PART: u64 = 32;
/// Buffers that take this part of the reserve are a peak.
const PEAK_PART: u64 = 16;
/// No write is accepted in this last part of the reserve.
const LAST_RESERVE_PART: u64 = 8;
/// Buffers can always count on this part of the reserve, so that reads go on.
const SURE_RESERVE_PART: u64 = 4;
/// What writes under way may take during a peak above the ceiling.
const PEAK_HEADROOM: u64 = MIB;
/// Fewer deleted bytes make no room. Otherwise each session that ends would interrupt a shortage.
const DELETED_MIN: u64 = 256 << 10;
/// For how long a node is short of memory before it is full. The allocator returns freed memory within two seconds.
const GRACE: Duration = Duration::from_secs(3);

/// What limits the memory of a node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bounds {
    /// The setting `memory.bytes_max`.
    pub(super) limit: u64,
    /// What the kernel allows the process, if that is known.
    pub(super) process_bytes_max: Option<u64>,
    /// Whether the memory of the process is that of this node alone.
    pub(super) is_alone: bool,
}

/// What a node holds at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Reading {
    /// Bytes of rows and sessions.
    pub(super) stored: u64,
    /// Bytes of log entries in memory.
    pub(super) log: u64,
    /// Bytes of the writes that were admitted since those two were counted.
    pub(super) written: u64,
    pub(super) replicas: u64,
    /// Anonymous bytes of the process, in memory or in swap. `None`: not known.
    pub(super) resident: Option<u64>,
    /// The part of them that requests and answers take, or have just freed.
    pub(super) buffers: u64,
    /// Whether clients wait for memory, or this node or a partner catches up, or that has just ended.
    pub(super) is_strained: bool,
    /// Whether some of this node's replicas are members of their groups, and still lack rows.
    pub(super) is_catching_up: bool,
    /// Bytes of files on tmpfs. The kernel counts them for its limit.
    pub(super) files: u64,
}

/// How much room a node has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Verdict {
    /// Bytes that the process may still grow by. 0: the node is short of memory. `u64::MAX`: no ceiling applies.
    pub(super) below_ceiling: u64,
    /// Bytes that writes under way may take until the next reading.
    pub(super) headroom: u64,
    /// Whether the resident bytes make the node full.
    pub(super) is_at_ceiling: bool,
    /// What would be free without the buffers of clients.
    pub(super) free: FreeMemory,
    /// Whether clients or transfers take memory that will return.
    pub(super) is_peak: bool,
}

impl Default for Verdict {
    fn default() -> Self {
        Self {
            below_ceiling: u64::MAX,
            headroom: u64::MAX,
            is_at_ceiling: false,
            free: FreeMemory::UNLIMITED,
            is_peak: false,
        }
    }
}

/// What the rule remembers from one reading to the next.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Rule {
    /// The most stored bytes since the process came near a ceiling. `None`: it is not near one.
    stored_max: Option<u64>,
    /// The stored bytes when it came near.
    stored_first: Option<u64>,
    short_since: Option<Duration>,
}

/// The resident bytes at which a node is full, and those that its process must never reach.
#[derive(Clone, Copy, Debug)]
struct Ceiling {
    full: u64,
    top: u64,
}

impl Ceiling {
    fn lower(self, other: Self) -> Self {
        Self { full: self.full.min(other.full), top: self.top.min(other.top) }
    }
}

impl Bounds {
    /// The ceiling that follows from the setting.
    fn of_setting(&self, replicas: u64) -> Ceiling {
        let base = self.limit.saturating_add(replicas * REPLICA_BYTES);
        Ceiling {
            full: base.saturating_add((self.limit / 8 + 24 * MIB).max(56 * MIB)),
            top: base.saturating_add(self.limit / 100 * 15 + 60 * MIB),
        }
    }

    /// The ceiling that follows from the kernel's limit. The rest is for reads, deletions, snapshots and the kernel itself.
    fn of_kernel(&self, files: u64) -> Option<Ceiling> {
        let allowed = self.process_bytes_max?;
        let reserve = (allowed / 10).clamp((allowed / 4).min(40 * MIB), 2_048 * MIB);
        let full = (allowed - reserve).saturating_sub(files);
        Some(Ceiling { full, top: full + reserve })
    }
}

impl Reading {
    pub(super) const fn counted(&self) -> u64 {
        self.stored + self.log
    }
}

impl Rule {
    /// Judges the resident bytes. `now` is the time since any fixed moment.
    pub(super) fn judge(&mut self, bounds: &Bounds, reading: &Reading, now: Duration) -> Verdict {
        let below_little = LITTLE_BYTES.saturating_sub(reading.counted() + reading.written);
        let holds_little = below_little > 0;
        let of_setting = bounds.is_alone.then(|| bounds.of_setting(reading.replicas));
        let of_kernel = bounds.of_kernel(reading.files).filter(|_| bounds.is_alone || !holds_little);
        let ceiling = of_setting.filter(|_| !holds_little).into_iter().chain(of_kernel).reduce(Ceiling::lower);

        let mut verdict = match ceiling.zip(reading.resident) {
            Some((ceiling, resident)) => self.below(ceiling, resident, reading, now),
            None => {
                *self = Self::default();
                Verdict::default()
            }
        };

        // A fast load must not jump from little to far above the ceiling.
        if let Some((ceiling, resident)) = of_setting.filter(|_| holds_little).zip(reading.resident) {
            let sure = (below_little * COPIES).clamp(HEADROOM_MIN, LITTLE_HEADROOM);
            verdict.headroom = verdict.headroom.min(ceiling.full.saturating_sub(resident).max(sure));
        }
        verdict
    }

    fn below(&mut self, ceiling: Ceiling, resident: u64, reading: &Reading, now: Duration) -> Verdict {
        let reserve = ceiling.top - ceiling.full;
        let excused = reading.buffers.min(reserve / 2);
        let below_ceiling = self.bytes_below(ceiling.full, resident.saturating_sub(excused), reading.stored);

        let lasting = resident.saturating_sub(reading.buffers);
        let spare = (ceiling.full - ceiling.full / GAP_PART).saturating_sub(lasting).max(below_ceiling);
        let unused_reserve = ceiling.top.saturating_sub(lasting).clamp(reserve / SURE_RESERVE_PART, reserve);
        let free = FreeMemory { spare, reserve: unused_reserve };
        let is_peak = reading.is_strained || reading.buffers >= reserve / PEAK_PART;
        let open = Verdict { free, is_peak, ..Verdict::default() };

        if below_ceiling > 0 {
            self.short_since = None;
            let headroom = below_ceiling.saturating_sub(excused).max(HEADROOM_MIN);
            return Verdict { below_ceiling, headroom, ..open };
        }

        let is_at_ceiling = self.short_since.is_some_and(|since| now.saturating_sub(since) >= GRACE);
        let has_grown = self.stored_first.is_some_and(|first| reading.stored > first + ceiling.full / GAP_PART / 2);
        let is_passing = reading.is_catching_up || is_peak && !has_grown && !is_at_ceiling;
        if is_passing && resident < ceiling.top - reserve / LAST_RESERVE_PART {
            self.short_since = None;
            return Verdict { below_ceiling: PEAK_HEADROOM, headroom: PEAK_HEADROOM, ..open };
        }

        self.short_since.get_or_insert(now);
        Verdict { below_ceiling, headroom: 0, is_at_ceiling, ..open }
    }

    /// The bytes that writes may still add.
    fn bytes_below(&mut self, ceiling: u64, resident: u64, stored: u64) -> u64 {
        let gap = ceiling / GAP_PART;
        // Without this, a few freed buffers would end a shortage, and the next write would begin a new one.
        let hysteresis = if self.stored_max.is_some() { gap / 4 } else { 0 };
        if resident + hysteresis < ceiling - gap {
            self.stored_max = None;
            self.stored_first = None;
            ceiling - gap - resident
        } else {
            self.stored_first.get_or_insert(stored);
            let stored_max = self.stored_max.insert(self.stored_max.unwrap_or(0).max(stored));
            let deleted = *stored_max - stored;
            if deleted < DELETED_MIN { 0 } else { deleted.min(ceiling.saturating_sub(resident)) }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    enum State {
        Open,
        Short,
        Full,
    }
    use State::{Full, Open, Short};

    fn bounds(limit_mib: u64, process_mib: u64, is_alone: bool) -> Bounds {
        Bounds { limit: limit_mib * MIB, process_bytes_max: Some(process_mib * MIB), is_alone }
    }

    fn reading(stored_mib: u64, resident_mib: u64) -> Reading {
        Reading { stored: stored_mib * MIB, resident: Some(resident_mib * MIB), ..Reading::default() }
    }

    fn state(verdict: Verdict) -> State {
        match verdict {
            Verdict { is_at_ceiling: true, .. } => Full,
            Verdict { headroom: 0, .. } => Short,
            _ => Open,
        }
    }

    #[test]
    fn each_ceiling_applies_where_it_should() {
        let cases = [
            // why, limit, what the kernel allows, is alone, stored, resident
            ("below the setting's ceiling", 256, 9_000, true, 100, 300, Open),
            ("near it", 256, 9_000, true, 100, 305, Full),
            ("at it", 256, 9_000, true, 100, 312, Full),
            ("a large limit", 1_024, 9_000, true, 900, 1_130, Open),
            ("a large limit, at its ceiling", 1_024, 9_000, true, 900, 1_176, Full),
            ("a small limit in a large process", 4, 9_000, true, 3, 500, Open),
            ("nodes that share a process", 256, 9_000, false, 250, 900, Open),
            ("they share the kernel's limit", 800, 1_000, false, 290, 900, Full),
            ("a small node in a large program", 800, 1_000, false, 1, 950, Open),
            ("a small container", 204, 256, true, 150, 205, Open),
            ("a small container, at its ceiling", 204, 256, true, 150, 216, Full),
            ("a container that other things fill", 204, 256, true, 1, 216, Full),
            ("a tiny container", 51, 64, true, 10, 40, Open),
            ("a setting above the container", 4_096, 2_048, true, 1_500, 1_844, Full),
            ("a huge machine keeps only 2 GiB", 62_000, 65_536, true, 60_000, 61_000, Open),
        ];
        for (why, limit, allowed, is_alone, stored, resident, expected) in cases {
            let bounds = bounds(limit, allowed, is_alone);
            let mut rule = Rule::default();
            let [first, later] =
                [Duration::ZERO, GRACE].map(|now| rule.judge(&bounds, &reading(stored, resident), now));
            assert_eq!(state(first), if expected == Full { Short } else { Open }, "{why}");
            assert_eq!(state(later), expected, "{why}");
        }
    }

    #[test]
    fn no_ceiling_is_more_than_the_manual_says() {
        for limit in (0..24).map(|power| MIB << power) {
            let bounds = Bounds { limit, process_bytes_max: Some(limit / 4 * 5), is_alone: true };
            assert!((limit..=limit + limit * 15 / 100 + 60 * MIB).contains(&bounds.of_setting(0).full), "{limit}");
            assert!(bounds.of_kernel(0).unwrap().full < limit / 4 * 5, "{limit}");
        }
    }

    #[test]
    fn a_shortage_becomes_full_and_deletions_end_it() {
        let steps = [
            // why, second, stored, resident
            ("there is room", 0, 200, 290, Open),
            ("buffers are not freed yet", 1, 205, 304, Short),
            ("they were freed in time", 3, 205, 280, Open),
            ("rows take the rest", 4, 225, 303, Short),
            ("writes under way arrive", 6, 226, 304, Short),
            ("it lasts", 7, 226, 304, Full),
            ("a little is freed", 8, 226, 301, Full),
            ("deleted rows leave holes", 9, 150, 304, Open),
            ("new rows fill them", 10, 220, 304, Open),
            ("all holes are filled", 11, 226, 304, Short),
            ("more rows are deleted", 12, 100, 304, Open),
            ("new rows do not fit into the holes", 13, 108, 312, Short),
            ("the holes are returned", 14, 108, 140, Open),
        ];
        let mut rule = Rule::default();
        for (why, second, stored, resident, expected) in steps {
            let now = Duration::from_secs(second);
            let verdict = rule.judge(&bounds(256, 9_000, true), &reading(stored, resident), now);
            assert_eq!(state(verdict), expected, "{why}");
        }
    }

    #[test]
    fn buffers_fit_beside_any_rows_and_make_no_node_full() {
        for allowed_mib in (7..=20).map(|power| 1 << power) {
            let bounds = bounds(allowed_mib / 5 * 4, allowed_mib, true);
            let judge = |reading: Reading| Rule::default().judge(&bounds, &reading, Duration::ZERO);
            let readings = (15..100).map(|percent| reading(16, allowed_mib * percent / 100));

            for quiet in readings.filter(|quiet| state(judge(*quiet)) == Open) {
                let free = judge(quiet).free;
                let buffers = free.for_requests(0) + free.for_answers(u64::MAX);
                let resident = quiet.resident.unwrap() + buffers;
                let busy = judge(Reading { resident: Some(resident), buffers, ..quiet });

                assert_eq!((state(busy), busy.free), (Open, free), "{quiet:?}");
                assert!(resident + busy.headroom + free.reserve / 2 <= allowed_mib * MIB, "{quiet:?}");
                assert!(free.for_requests(0) >= 4 * MIB && free.for_answers(u64::MAX) >= 4 * MIB);
            }
        }
    }

    #[test]
    fn a_peak_above_the_ceiling_stops_writes_only_when_rows_have_grown() {
        let crowd = Reading { buffers: 5 * MIB, ..reading(140, 235) };
        let transfer = Reading { is_strained: true, ..reading(140, 235) };
        for peak in [crowd, transfer] {
            let mut rule = Rule::default();
            let states = [(0, 140), (60, 142), (61, 144), (64, 144)].map(|(second, stored_mib)| {
                let reading = Reading { stored: stored_mib * MIB, ..peak };
                state(rule.judge(&bounds(204, 256, true), &reading, Duration::from_secs(second)))
            });
            assert_eq!(states, [Open, Open, Short, Full]);
        }
    }

    #[test]
    fn a_node_that_catches_up_takes_writes_until_its_reserve_is_nearly_used() {
        let mut rule = Rule::default();
        let verdicts = [(140, 216), (170, 240), (170, 252)].map(|(stored_mib, resident_mib)| {
            let reading = Reading { is_strained: true, is_catching_up: true, ..reading(stored_mib, resident_mib) };
            rule.judge(&bounds(204, 256, true), &reading, Duration::ZERO)
        });
        assert_eq!(verdicts.map(state), [Open, Open, Short]);
        assert_eq!(verdicts.map(|verdict| verdict.free.reserve / MIB), [40, 16, 10]);
    }

    #[test]
    fn files_in_memory_count_only_for_the_limit_of_the_kernel() {
        let with_files = Reading { files: 120 * MIB, ..reading(60, 100) };
        let judge = |bounds| state(Rule::default().judge(&bounds, &with_files, Duration::ZERO));
        assert_eq!([bounds(204, 256, true), bounds(100, 9_000, true)].map(judge), [Short, Open]);
    }

    #[test]
    fn a_few_freed_bytes_make_no_room() {
        let mut rule = Rule::default();
        rule.judge(&bounds(256, 9_000, true), &reading(226, 304), Duration::ZERO);
        let less = Reading { stored: 226 * MIB - 1_000, ..reading(226, 304) };
        assert_eq!(state(rule.judge(&bounds(256, 9_000, true), &less, GRACE)), Full);
    }

    #[test]
    fn replicas_raise_the_ceiling_and_a_node_that_holds_little_limits_its_load() {
        let judge = |reading: Reading| Rule::default().judge(&bounds(64, 9_000, true), &reading, Duration::ZERO);
        assert_eq!(state(judge(reading(50, 200))), Short);
        assert_eq!(state(judge(Reading { replicas: 1_000, ..reading(50, 200) })), Open);
        assert_eq!(judge(reading(1, 20)).headroom, 100 * MIB);
        assert_eq!(judge(reading(1, 200)).headroom, LITTLE_HEADROOM);
        assert_eq!(judge(Reading { resident: None, ..reading(50, 0) }), Verdict::default());
    }
}
