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

use std::time::Duration;

const MIB: u64 = 1 << 20;
/// A node with fewer counted bytes holds little: its process consists mostly of other things, which no deletion frees.
const LITTLE_BYTES: u64 = 16 * MIB;
/// While it holds little, writes under way may take this much, whatever the limit.
const LITTLE_HEADROOM: u64 = 32 * MIB;
/// What a replica takes without any rows.
const REPLICA_BYTES: u64 = 100 << 10;
/// Writes under way may always take this much, so that a load reaches the ceiling instead of slowing down for ever.
const HEADROOM_MIN: u64 = 4 * MIB;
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
    pub(super) replicas: u64,
    /// Anonymous bytes of the process, in memory or in swap. `None`: not known.
    pub(super) resident: Option<u64>,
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
}

impl Default for Verdict {
    fn default() -> Self {
        Self { below_ceiling: u64::MAX, headroom: u64::MAX, is_at_ceiling: false }
    }
}

/// What the rule remembers from one reading to the next.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Rule {
    /// The most stored bytes since the process came near a ceiling. `None`: it is not near one.
    stored_max: Option<u64>,
    short_since: Option<Duration>,
}

impl Bounds {
    /// The ceiling that follows from the setting.
    fn of_setting(&self, replicas: u64) -> u64 {
        let besides = (self.limit / 8 + 24 * MIB).max(56 * MIB);
        self.limit.saturating_add(besides + replicas * REPLICA_BYTES)
    }

    /// The ceiling that follows from the kernel's limit. The rest is for reads, deletions, snapshots and the kernel itself.
    fn of_kernel(&self) -> Option<u64> {
        let allowed = self.process_bytes_max?;
        Some(allowed - (allowed / 10).clamp((allowed / 4).min(40 * MIB), 2_048 * MIB))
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
        let holds_little = reading.counted() < LITTLE_BYTES;
        let of_setting = bounds.is_alone.then(|| bounds.of_setting(reading.replicas));
        let of_kernel = bounds.of_kernel().filter(|_| bounds.is_alone || !holds_little);
        let ceiling = of_setting.filter(|_| !holds_little).into_iter().chain(of_kernel).min();
        let mut verdict = match ceiling.zip(reading.resident) {
            Some((ceiling, resident)) => self.below(ceiling, resident, reading.stored, now),
            None => {
                *self = Self::default();
                Verdict::default()
            }
        };
        // A fast load must not jump from little to far above the ceiling.
        if let Some((ceiling, resident)) = of_setting.filter(|_| holds_little).zip(reading.resident) {
            verdict.headroom = verdict.headroom.min(ceiling.saturating_sub(resident).max(LITTLE_HEADROOM));
        }
        verdict
    }

    fn below(&mut self, ceiling: u64, resident: u64, stored: u64, now: Duration) -> Verdict {
        let gap = ceiling / 32;
        // Without this, a few freed buffers would end a shortage, and the next write would begin a new one.
        let hysteresis = if self.stored_max.is_some() { gap / 4 } else { 0 };
        let below_ceiling = if resident + hysteresis < ceiling - gap {
            self.stored_max = None;
            ceiling - gap - resident
        } else {
            let stored_max = self.stored_max.insert(self.stored_max.unwrap_or(0).max(stored));
            let deleted = *stored_max - stored;
            if deleted < DELETED_MIN { 0 } else { deleted.min(ceiling.saturating_sub(resident)) }
        };
        if below_ceiling > 0 {
            self.short_since = None;
            return Verdict { below_ceiling, headroom: below_ceiling.max(HEADROOM_MIN), is_at_ceiling: false };
        }
        let short_since = *self.short_since.get_or_insert(now);
        let is_at_ceiling = now.saturating_sub(short_since) >= GRACE;
        Verdict { below_ceiling, headroom: 0, is_at_ceiling }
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
            assert!((limit..=limit + limit * 15 / 100 + 60 * MIB).contains(&bounds.of_setting(0)), "{limit}");
            assert!(bounds.of_kernel().unwrap() < limit / 4 * 5, "{limit}");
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
