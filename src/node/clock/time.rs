//! The clock of a node, which gives the stamps of log entries.
//!
//! Rows, leases and sessions end by these stamps, so a wall clock that is set to another time must not change them. This
//! clock is a monotonic clock plus an *offset*:
//!
//! | when | the offset |
//! |---|---|
//! | at the start | follows the wall clock, or the newest version on the disk if that is later and [was not ahead](super::ahead) |
//! | for the first ten seconds, until this node has met others, and for two seconds after a jump in that time | is set to the median of the nodes that have run for longer; if there are none, of the clocks with which all nodes have begun |
//! | later | moves towards the median of all wall clocks, by at most a twentieth of the time that passes |
//! | while a watched keyspace is [divided](super::floors) | stays |
//!
//! Nodes tell each other both of their clocks with every ping. So one wrong wall clock among three does not matter at
//! all, and if most of them are set to another time, all nodes follow together and slowly.
//!
//! A stamp that is ahead expires rows, and raises the versions of its partition for good. So a node that has started writes
//! no stamp to a log before it has *checked* its clock: it has heard the clocks of a majority, or of any node after five
//! seconds. A leader hears its quorum, so this takes one or two pings. A TTL is measured from a stamp, so a write with a TTL
//! also waits until the clock is *compared*: with a node that has run for longer, with all nodes, or for a second with two
//! others. The median of the first clocks that arrive can lie far from the median of all, and the correction would expire rows.
//!
//! No promise about reads and writes depends on this clock: `kv` raises every stamp above the last version of its
//! partition. If most clocks are wrong when all nodes start, rows with a time to live end too early or too late.

use super::{
    ahead::VersionsAhead,
    filter::LeastDelayed,
    hlc::{Hlc, first_stamp},
};
use bytes::Bytes;
use meridian_base::{
    key::{NodeId, Version},
    plant::{Bug, planted},
};
use meridian_env::Clock;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
    time::Duration,
};

/// For this long after a start, the clock is set at once.
const STARTING: Duration = Duration::from_secs(10);
/// After a jump, the clock is still set at once for this long. A node that was paused reads notices that have waited in
/// its sockets, and is set back by their age. Following slowly would take twenty times as long as the pause.
const STEADY: Duration = Duration::from_secs(2);
/// A larger correction is a jump.
const JUMP_MS: u64 = 1_000;
/// The clocks of a node that has told them longer ago do not count.
const HEARD_MAX: Duration = Duration::from_secs(5);
/// A median needs this many clocks, if the cluster has as many nodes.
const CLOCKS_MIN: usize = 3;
/// A node that has enough clocks for a median waits this long for the remaining ones.
const REST_WITHIN: Duration = Duration::from_secs(1);
/// If the others do not tell their clocks for this long, a node relies on its own.
const ALONE_AFTER: Duration = Duration::from_secs(5);
/// While a node knows too few clocks for a median, it takes the earliest one if its own is ahead by more than this.
const FAR_AHEAD_MS: i64 = 1_000;
/// How often a request that waits for the clock looks at it.
pub(crate) const CLOCK_POLL: Duration = Duration::from_millis(20);
/// The clock gains or loses at most this part of the time that passes.
const SLEW: u32 = 20;

/// The clock of a node.
pub(crate) struct NodeTime {
    clock: Arc<dyn Clock>,
    /// What this clock is ahead of [`Clock::elapsed`], in milliseconds.
    offset_ms: AtomicI64,
    /// Whether the clock was set by those of other nodes, or the cluster has no other way to tell the time.
    is_checked: AtomicBool,
    steering: Mutex<Steering>,
    pub(crate) hlc: Hlc,
    pub(crate) versions_ahead: VersionsAhead,
}

struct Steering {
    /// Until then, the clock is set at once.
    starting_until: Duration,
    steered: Duration,
    /// When this node has started.
    started: Duration,
    /// The offset with which this node has begun. While all nodes start, they take the median of these, which do not
    /// change when a node is set: otherwise each would follow what the others have just left.
    begin: i64,
    /// Whether the clock was compared with those of enough nodes.
    has_met_others: bool,
    /// Since when it knows enough clocks for a median.
    median_since: Option<Duration>,
    others: BTreeMap<NodeId, Told>,
    /// See [`NodeTime::hold_offset`].
    holds_offset: bool,
}

impl Steering {
    /// Whether the clock is still set at once.
    fn is_starting(&self, now: Duration) -> bool {
        !self.has_met_others || now < self.starting_until
    }
}

/// What another node has told.
struct Told {
    /// What its clock and its wall clock were ahead of [`Clock::elapsed`] here.
    time: i64,
    wall: i64,
    /// The same for its wall clock, without the notices that were read late.
    filtered_wall: LeastDelayed,
    /// It has run for more than [`STARTING`], so its clock was compared with others.
    is_settled: bool,
    heard: Duration,
}

impl NodeTime {
    /// A clock that begins with the time of the wall clock.
    pub(crate) fn new(clock: Arc<dyn Clock>, versions_ahead: VersionsAhead) -> Arc<Self> {
        let now = clock.elapsed();
        let begin = signed(clock.wall_ms()) - millis(now);
        let steering = Steering {
            starting_until: now + STARTING,
            steered: now,
            started: now,
            begin,
            has_met_others: false,
            median_since: None,
            others: BTreeMap::new(),
            holds_offset: false,
        };
        let (offset_ms, is_checked) = (AtomicI64::new(begin), AtomicBool::new(false));
        Arc::new(Self {
            clock,
            offset_ms,
            is_checked,
            steering: Mutex::new(steering),
            hlc: Hlc::default(),
            versions_ahead,
        })
    }

    /// The time in milliseconds since 1970.
    pub(crate) fn now_ms(&self) -> u64 {
        if planted(Bug::ExpiresByOwnClock) || planted(Bug::VersionsGoBack) {
            return self.clock.wall_ms();
        }
        (millis(self.clock.elapsed()) + self.offset_ms.load(Ordering::Relaxed)).max(0).cast_unsigned()
    }

    /// The time of the monotonic clock, which also counts a suspension of the machine.
    pub(crate) fn elapsed(&self) -> Duration {
        self.clock.elapsed()
    }

    /// A stamp that is later than every one before. Until the clock is checked, it only tells the time.
    pub(crate) fn stamp(&self) -> Version {
        if self.is_checked() { self.hlc.stamp(self.now_ms()) } else { first_stamp(self.now_ms()) }
    }

    /// Whether stamps may go into logs.
    pub(crate) fn is_checked(&self) -> bool {
        self.is_checked.load(Ordering::Acquire) || planted(Bug::StampBeforeClockCheck)
    }

    /// The median of the wall clocks, in milliseconds since 1970. Of two in the middle, the later one.
    pub(crate) fn median_wall_ms(&self) -> u64 {
        let ahead_ms = median(self.wall_clocks().into_values().chain([0]), i64::MAX);
        self.clock.wall_ms().saturating_add_signed(ahead_ms)
    }

    /// Notes a version that is on the disk. The clock does not begin before the time that it proves: the wall clock of a
    /// machine that has just started may not be set yet.
    pub(crate) fn begin_after(&self, version: Version) {
        let mut steering = self.steering.lock();
        let now = self.clock.elapsed();
        if !steering.has_met_others {
            let at_least = signed(self.versions_ahead.passed_ms(version)) - millis(now);
            steering.begin = steering.begin.max(at_least);
            self.offset_ms.fetch_max(at_least, Ordering::Relaxed);
        }
    }

    /// Whether this clock was compared with those of others, or they have not told theirs for a while.
    pub(crate) fn is_compared(&self) -> bool {
        let steering = self.steering.lock();
        steering.has_met_others || self.clock.elapsed().saturating_sub(steering.started) >= ALONE_AFTER
    }

    /// Notes the clocks of another node.
    fn heard(&self, node: NodeId, (time_ms, wall_ms): (u64, u64), is_settled: bool) {
        let heard = self.clock.elapsed();
        let offset = |ms| signed(ms) - millis(heard);
        let wall = offset(wall_ms);

        let others = &mut self.steering.lock().others;
        let earlier = others.get(&node).map(|told| told.filtered_wall);
        let filtered_wall = earlier.map_or_else(|| LeastDelayed::new(wall), |filter| filter.with(wall, heard));
        others.insert(node, Told { time: offset(time_ms), wall, filtered_wall, is_settled, heard });
    }

    /// Takes a [notice](Self::notice) of another node. Returns what follows it in the message.
    pub(crate) fn receive<'a>(&self, from: NodeId, notice: &'a [u8]) -> &'a [u8] {
        let Some((time, rest)) = notice.split_first_chunk() else { return &[] };
        let Some((wall, rest)) = rest.split_first_chunk() else { return &[] };
        self.heard(from, (u64::from_be_bytes(*time), u64::from_be_bytes(*wall)), rest.first() == Some(&1));
        rest.get(1..).unwrap_or_default()
    }

    /// How far the wall clocks of the other nodes are ahead of the one of this node, in milliseconds.
    pub(crate) fn wall_clocks(&self) -> BTreeMap<NodeId, i64> {
        let now = self.clock.elapsed();
        let own = signed(self.clock.wall_ms()) - millis(now);
        let steering = self.steering.lock();
        let heard = steering.others.iter().filter(|(_, told)| now.saturating_sub(told.heard) < HEARD_MAX);
        heard.map(|(node, told)| (*node, told.wall.saturating_sub(own))).collect()
    }

    /// The earliest time of this node and of those that it hears, in milliseconds since 1970.
    pub(crate) fn earliest_ms(&self) -> u64 {
        let (now, own_ms) = (self.clock.elapsed(), self.now_ms());
        let steering = self.steering.lock();
        let heard = steering.others.values().filter(|told| now.saturating_sub(told.heard) < HEARD_MAX);
        heard.map(|told| (millis(now) + told.time).max(0).cast_unsigned()).fold(own_ms, u64::min)
    }

    /// As [`Self::earliest_ms`], without the clocks that are still being set, and with those that a held offset has kept.
    pub(crate) fn earliest_settled_ms(&self) -> u64 {
        let steering = self.steering.lock();
        let settled = steering.others.values().filter(|told| told.is_settled).map(|told| told.time);
        let offset = settled.fold(self.offset_ms.load(Ordering::Relaxed), i64::min);
        (millis(self.clock.elapsed()) + offset).max(0).cast_unsigned()
    }

    /// Stops or resumes following the wall clocks. Meanwhile, the clocks of silent nodes are not forgotten. If those nodes do the
    /// same, each side knows the time of the other.
    pub(crate) fn hold_offset(&self, holds: bool) {
        self.steering.lock().holds_offset = holds;
    }

    /// What this node tells the others of its clocks.
    pub(crate) fn notice(&self) -> Bytes {
        let steering = self.steering.lock();
        let now = self.clock.elapsed();
        let is_settled = !steering.is_starting(now);
        let time_ms = if is_settled { self.now_ms() } else { (millis(now) + steering.begin).max(0).cast_unsigned() };
        let clocks = [time_ms, self.clock.wall_ms()];
        clocks.iter().flat_map(|ms| ms.to_be_bytes()).chain([u8::from(is_settled)]).collect()
    }

    /// Moves the clock, in a cluster with this many nodes. To be called with every ping.
    pub(crate) fn steer(&self, nodes: usize) {
        let mut steering = self.steering.lock();
        let steering = &mut *steering;
        let now = self.clock.elapsed();
        let passed = now.saturating_sub(std::mem::replace(&mut steering.steered, now));
        // A node that falls silent must not change the median while the clock is still set at once.
        if !steering.is_starting(now) && !steering.holds_offset {
            steering.others.retain(|_, told| now.saturating_sub(told.heard) < HEARD_MAX);
        }
        let before = self.offset_ms.load(Ordering::Relaxed);
        let own_wall = signed(self.clock.wall_ms()) - millis(now);
        let is_median = steering.others.len() + 1 >= CLOCKS_MIN.min(nodes);
        let times = |settled: bool| {
            steering.others.values().filter(move |told| told.is_settled || !settled).map(|told| told.time)
        };
        let is_settled_known = times(true).next().is_some();
        let after = if steering.is_starting(now) {
            // Never back: the wall clock may not be set yet.
            let begin = steering.begin.max(own_wall);
            let after = match times(false).min() {
                _ if is_settled_known => median(times(true), before),
                // All nodes take the same one of two in the middle.
                _ if is_median => median(times(false).chain([begin]), i64::MIN),
                None => before,
                // Rows and leases that are written with a clock far ahead would stay for that long.
                Some(earliest) if begin - earliest > FAR_AHEAD_MS => earliest,
                Some(_) => begin,
            };
            steering.begin = begin;
            if after.abs_diff(before) > JUMP_MS {
                steering.starting_until = steering.starting_until.max(now + STEADY);
            }
            after
        } else if steering.holds_offset {
            before
        } else {
            let walls = steering.others.values().map(|told| told.filtered_wall.offset());
            let goal = median(walls.chain([own_wall]), before);
            // A long pause allows no large step: the notices after it are old.
            let most = millis(passed.min(HEARD_MAX) / SLEW).max(1);
            goal.clamp(before.saturating_sub(most), before.saturating_add(most))
        };
        steering.median_since = is_median.then(|| steering.median_since.unwrap_or(now));
        let has_waited_for_rest = steering.median_since.is_some_and(|since| now.saturating_sub(since) >= REST_WITHIN);
        steering.has_met_others |= is_settled_known || steering.others.len() + 1 >= nodes || has_waited_for_rest;
        self.offset_ms.store(after, Ordering::Relaxed);
        if !planted(Bug::StampBeforeClockCheck) {
            self.hlc.forget_future(self.now_ms());
        }
        let (clocks, has_waited) = (steering.others.len() + 1, now.saturating_sub(steering.started) >= ALONE_AFTER);
        if steering.has_met_others || is_median || clocks > nodes / 2 || clocks > 1 && has_waited {
            self.is_checked.store(true, Ordering::Release);
        }
    }
}

/// The offset in the middle. Of an even number, the one of the two in the middle that is nearer to `now`.
fn median(offsets: impl Iterator<Item = i64>, now: i64) -> i64 {
    let mut offsets: Vec<i64> = offsets.collect();
    offsets.sort_unstable();
    let (low, high) = (offsets[(offsets.len() - 1) / 2], offsets[offsets.len() / 2]);
    if high.abs_diff(now) < low.abs_diff(now) { high } else { low }
}

fn millis(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX / 4)
}

fn signed(ms: u64) -> i64 {
    i64::try_from(ms).unwrap_or(i64::MAX).min(i64::MAX / 4)
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_base::key::version_at;

    /// Clocks that a test sets: the wall clock and the elapsed time, in milliseconds.
    #[derive(Default)]
    struct Manual(Mutex<(u64, u64)>);

    impl Clock for Manual {
        fn wall_ms(&self) -> u64 {
            self.0.lock().0
        }

        fn elapsed(&self) -> Duration {
            Duration::from_millis(self.0.lock().1)
        }

        fn cpu(&self) -> Duration {
            Duration::ZERO
        }
    }

    impl Manual {
        fn set_wall(&self, ms: u64) {
            self.0.lock().0 = ms;
        }

        /// Lets time pass, with a ping every 250 ms. Each of the other nodes has these clocks at the time 0.
        fn pass(&self, time: &NodeTime, ms: u64, others: &[(u64, u64)]) {
            for _ in 0..ms / 250 {
                {
                    let mut now = self.0.lock();
                    now.0 += 250;
                    now.1 += 250;
                }
                let elapsed = self.0.lock().1;
                for (node, (time_ms, wall_ms)) in (2..).zip(others) {
                    time.heard(NodeId(node), (elapsed + time_ms, elapsed + wall_ms), false);
                }
                time.steer(others.len() + 1);
            }
        }
    }

    const HOUR_MS: u64 = 3_600_000;

    fn start(wall_ms: u64) -> (Arc<Manual>, Arc<NodeTime>) {
        let clock = Arc::new(Manual(Mutex::new((wall_ms, 1_000))));
        let time = NodeTime::new(Arc::clone(&clock) as _, VersionsAhead::default());
        (clock, time)
    }

    #[test]
    fn a_wall_clock_that_is_set_changes_little() {
        let (clock, time) = start(100 * HOUR_MS);
        clock.pass(&time, 20_000, &[]);
        assert_eq!(time.now_ms(), 100 * HOUR_MS + 20_000);
        clock.set_wall(0);
        clock.pass(&time, 10_000, &[]);
        let slowest = 100 * HOUR_MS + 20_000 + 10_000 - 500;
        assert!((slowest..slowest + 500).contains(&time.now_ms()), "{}", time.now_ms());
        clock.set_wall(200 * HOUR_MS);
        let before = time.now_ms();
        clock.pass(&time, 10_000, &[]);
        assert!((before + 10_000..=before + 10_500).contains(&time.now_ms()), "{}", time.now_ms());
    }

    #[test]
    fn a_start_takes_the_time_of_the_others_at_once_and_follows_their_wall_clocks_slowly() {
        let (clock, time) = start(HOUR_MS);
        let others = [(100 * HOUR_MS, 300 * HOUR_MS); 2];
        clock.pass(&time, 9_000, &others);
        assert_eq!(time.now_ms(), 100 * HOUR_MS + 10_000);
        clock.pass(&time, 10_000, &others);
        let right = 100 * HOUR_MS + 20_000;
        assert!((right + 400..=right + 600).contains(&time.now_ms()), "{}", time.now_ms());
    }

    #[test]
    fn a_node_that_has_stood_still_is_not_set_back_by_the_notices_that_have_waited() {
        let right = 100 * HOUR_MS;
        let (clock, time) = start(right);
        clock.pass(&time, 20_000, &[(right - 1_000, right - 1_000); 2]);

        let sent = clock.wall_ms();
        clock.set_wall(sent + 600);
        clock.0.lock().1 += 600;
        [2, 3].into_iter().for_each(|node| time.heard(NodeId(node), (sent, sent), true));
        time.steer(3);
        assert_eq!(time.now_ms(), sent + 600);
    }

    #[test]
    fn a_node_that_was_alone_at_its_start_still_takes_the_time_of_the_others() {
        let (clock, time) = start(HOUR_MS);
        for _ in 0..80 {
            clock.0.lock().1 += 250;
            time.steer(3);
        }
        clock.pass(&time, 250, &[(100 * HOUR_MS, 100 * HOUR_MS); 2]);
        assert_eq!(time.now_ms(), 100 * HOUR_MS + 21_250);
    }

    #[test]
    fn a_start_with_a_wrong_wall_clock_trusts_a_node_that_has_run_for_longer() {
        let right = 100 * HOUR_MS;
        for wrong in [right - HOUR_MS, right + HOUR_MS] {
            let (_clock, time) = start(wrong);
            time.heard(NodeId(2), (right, right), true);
            // Another one that has just started is as wrong.
            time.heard(NodeId(3), (wrong, wrong), false);
            time.steer(3);
            assert_eq!(time.now_ms(), right);
        }
    }

    #[test]
    fn a_stamp_of_a_wrong_clock_does_not_outlast_its_correction() {
        let right = 100 * HOUR_MS;
        let (clock, time) = start(right + 24 * HOUR_MS);
        clock.0.lock().1 += 60_000;
        time.steer(3);
        assert!(!time.is_checked(), "it has heard nobody");
        assert!(time.stamp() >= version_at(right + 24 * HOUR_MS));
        time.heard(NodeId(2), (right, right), true);
        time.steer(3);
        assert_eq!((time.is_checked(), time.stamp()), (true, version_at(right)));
    }

    #[test]
    fn of_two_clocks_at_the_start_the_earlier_one_counts() {
        let (_clock, time) = start(101 * HOUR_MS);
        time.heard(NodeId(2), (100 * HOUR_MS, 100 * HOUR_MS), false);
        time.steer(3);
        assert_eq!(time.now_ms(), 100 * HOUR_MS);
        time.steer(3);
        assert_eq!(time.now_ms(), 100 * HOUR_MS);
    }

    #[test]
    fn nodes_that_start_together_agree_on_one_clock_and_keep_it() {
        for nodes in 2..=6 {
            let walls = [107, 101, 104, 102, 109, 103];
            let times: Vec<_> = walls.iter().take(nodes).map(|hours| start(hours * HOUR_MS)).collect();
            let agreed = [0, 0, 101, 104, 102, 104, 103][nodes] * HOUR_MS;
            for round in 1..20 {
                let told: Vec<_> = times.iter().map(|(_, time)| time.notice()).collect();
                for (n, (clock, time)) in times.iter().enumerate() {
                    for (other, told) in told.iter().enumerate().filter(|(other, _)| *other != n) {
                        time.receive(NodeId(other as u64 + 1), told);
                    }
                    assert!(round > 1 || !time.is_compared());
                    time.steer(nodes);
                    assert!(time.is_compared());
                    assert_eq!(time.now_ms(), agreed + (round - 1) * 250, "{nodes} nodes");
                    let mut now = clock.0.lock();
                    *now = (now.0 + 250, now.1 + 250);
                }
            }
        }
    }

    #[test]
    fn the_median_of_the_first_clocks_measures_no_ttl() {
        let told = |hours: u64| (hours * HOUR_MS, hours * HOUR_MS);
        let (clock, time) = start(100 * HOUR_MS);
        time.heard(NodeId(2), told(101), false);
        time.heard(NodeId(3), told(102), false);
        time.steer(5);
        assert!(time.is_checked() && !time.is_compared());
        time.heard(NodeId(4), told(103), false);
        time.heard(NodeId(5), told(104), false);
        time.steer(5);
        assert_eq!((time.is_compared(), time.now_ms()), (true, 102 * HOUR_MS));
        clock.0.lock().1 += 6_000;
        time.heard(NodeId(5), (104 * HOUR_MS + 6_000, 104 * HOUR_MS + 6_000), false);
        time.heard(NodeId(4), (103 * HOUR_MS + 6_000, 103 * HOUR_MS + 6_000), false);
        time.steer(5);
        assert_eq!(time.now_ms(), 102 * HOUR_MS + 6_000, "nodes that fall silent move nothing");

        let (clock, time) = start(100 * HOUR_MS);
        for waited_ms in [0, 999, 1_000] {
            clock.0.lock().1 = 1_000 + waited_ms;
            (2..=3).for_each(|node| time.heard(NodeId(node), told(100), false));
            time.steer(5);
            assert_eq!(time.is_compared(), waited_ms == 1_000, "two nodes stay away");
        }
    }

    #[test]
    fn notices_that_waited_during_a_pause_leave_the_clock_behind_only_briefly() {
        const PAUSE_MS: u64 = 60_000;
        let others = [(HOUR_MS - 1_000, HOUR_MS - 1_000); 2];
        for ran_ms in [0, 20_000] {
            let (clock, time) = start(HOUR_MS);
            clock.pass(&time, ran_ms, &others);
            *clock.0.lock() = (HOUR_MS + ran_ms + PAUSE_MS, 1_000 + ran_ms + PAUSE_MS);
            (2..=3).for_each(|node| time.heard(NodeId(node), (HOUR_MS + ran_ms, HOUR_MS + ran_ms), false));
            time.steer(3);
            clock.pass(&time, 250, &others);
            let behind_ms = clock.wall_ms() - time.now_ms();
            assert!(behind_ms <= 250, "{behind_ms} ms behind, after a pause at {ran_ms} ms");
        }
    }

    #[test]
    fn what_follows_the_clocks_in_a_message_is_left_to_others() {
        let ((_, here), (_, there)) = (start(HOUR_MS), start(2 * HOUR_MS));
        let notice = there.notice();
        assert_eq!(here.receive(NodeId(2), &notice), b"");
        assert_eq!(here.receive(NodeId(2), &[&notice, &b"more"[..]].concat()), b"more");
        assert_eq!(here.wall_clocks(), BTreeMap::from([(NodeId(2), HOUR_MS as i64)]));
    }

    #[test]
    fn a_node_that_hears_no_clocks_relies_on_its_own_after_a_while() {
        let (clock, time) = start(100 * HOUR_MS);
        clock.0.lock().1 += 4_999;
        time.steer(3);
        assert!(!time.is_compared());
        clock.0.lock().1 += 1;
        assert!(time.is_compared());
    }

    #[test]
    fn one_wrong_wall_clock_of_three_does_not_matter() {
        let (clock, time) = start(100 * HOUR_MS);
        let right = 100 * HOUR_MS - 1_000;
        clock.pass(&time, 20_000, &[(right, right); 2]);
        clock.set_wall(0);
        clock.pass(&time, 100_000, &[(right, right); 2]);
        assert_eq!(time.now_ms(), 100 * HOUR_MS + 120_000);
    }

    #[test]
    fn a_machine_whose_clock_is_not_set_begins_after_what_is_on_its_disk() {
        let (clock, time) = start(0);
        time.begin_after(version_at(100 * HOUR_MS + 2_000));
        clock.pass(&time, 1_000, &[]);
        assert_eq!(time.now_ms(), 100 * HOUR_MS + 1_000);
        assert_eq!(time.stamp(), version_at(100 * HOUR_MS + 1_000));
        let before = time.now_ms();
        time.begin_after(version_at(300 * HOUR_MS));
        assert_eq!(time.now_ms(), before, "only a start looks at versions");
    }
}
