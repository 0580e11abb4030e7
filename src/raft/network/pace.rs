//! How long a leader may hold back entries and news of commits, to send fewer messages.
//!
//! | a follower gets | usually | while the node is busy |
//! |---|---|---|
//! | entries, if it belongs to the [fast quorum](super::fast_quorum) | at once | at once |
//! | entries, otherwise | every 10 ms | every 50 ms |
//! | the news of a commit | with the next entries, or after 1 ms | with the next entries, or after 50 ms |
//!
//! A node is busy while it leads many groups that all have writes. Each of them then writes too seldom for the usual times,
//! and an entry would take four messages instead of little more than one.
//!
//! A follower that somebody reads or watches says so, and gets the usual times. So do learners.
//!
//! Safety does not depend on this: it decides when messages are sent, not what they say.

use meridian_base::key::ReplicaId;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{Notify, futures::Notified},
    time::Instant,
};

/// The groups and entries of a node are counted for this long.
const WINDOW: Duration = Duration::from_millis(100);
/// How often a follower that is read tells its leader.
const ANNOUNCE_EVERY: Duration = Duration::from_secs(1);
/// A follower counts as read for this long after it has said so.
const READ_FOR: Duration = Duration::from_secs(3);

/// The times for one follower.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Times {
    /// How long the news of a commit may wait for the next entries. Followers apply entries only once they have this news.
    pub(crate) commit_notice: Duration,
    /// How long entries are collected for a voter that the quorum does not need.
    pub(crate) batch: Duration,
    /// An answer that takes this much longer than usual can move a voter out of the fast quorum at once.
    pub(crate) voter_max: Duration,
}

impl Times {
    pub(crate) const USUAL: Self = Self::of_ms(1, 10, 25);
    const BUSY: Self = Self::of_ms(50, 50, 100);

    const fn of_ms(commit_notice: u64, batch: u64, voter_max: u64) -> Self {
        let ms = Duration::from_millis;
        Self { commit_notice: ms(commit_notice), batch: ms(batch), voter_max: ms(voter_max) }
    }
}

/// Counts the entries that the leaders of one node propose.
pub(crate) struct NodeLoad {
    /// See [`RaftConfig::busy_from`](crate::RaftConfig).
    busy_from: (u32, u32),
    window: Mutex<Window>,
}

struct Window {
    number: u64,
    ends: Instant,
    groups: u32,
    entries: u32,
    busy_until: Instant,
}

impl NodeLoad {
    pub(crate) fn new(busy_from: (u32, u32)) -> Arc<Self> {
        let now = Instant::now();
        let window = Window { number: 0, ends: now, groups: 0, entries: 0, busy_until: now };
        Arc::new(Self { busy_from, window: Mutex::new(window) })
    }
}

/// Chooses the times of one group.
pub(crate) struct Pace {
    load: Arc<NodeLoad>,
    /// The last window in which the group had an entry.
    counted_in: AtomicU64,
    /// On the leader: until when each follower counts as read.
    read_until: Mutex<BTreeMap<ReplicaId, Instant>>,
    /// On a follower: the leader that it has last told of a reader, and when.
    announced: Mutex<Option<(ReplicaId, Instant)>>,
    hurried: Notify,
}

impl Pace {
    pub(crate) fn new(load: Arc<NodeLoad>) -> Self {
        let (counted_in, read_until, announced, hurried) = Default::default();
        Self { load, counted_in, read_until, announced, hurried }
    }

    /// Counts an entry that this replica proposes.
    pub(crate) fn count_entry(&self) {
        let (mut window, now) = (self.load.window.lock(), Instant::now());
        if now >= window.ends {
            *window = Window { number: window.number + 1, ends: now + WINDOW, groups: 0, entries: 0, ..*window };
        }
        window.groups += u32::from(self.counted_in.swap(window.number, Ordering::Relaxed) != window.number);
        window.entries += 1;
        if window.groups >= self.load.busy_from.0 && window.entries >= self.load.busy_from.1 {
            window.busy_until = window.ends + WINDOW;
        }
    }

    /// The times for a voter.
    pub(crate) fn times(&self, to: ReplicaId, now: Instant) -> Times {
        let is_read = || self.read_until.lock().get(&to).is_some_and(|until| now < *until);
        if now < self.load.window.lock().busy_until && !is_read() { Times::BUSY } else { Times::USUAL }
    }

    /// Gives a follower the usual times for some seconds, also for what is held back now.
    pub(crate) fn note_reader(&self, follower: ReplicaId) {
        let (mut read_until, now) = (self.read_until.lock(), Instant::now());
        read_until.retain(|_, until| now < *until);
        if read_until.insert(follower, now + READ_FOR).is_none() {
            self.hurry();
        }
    }

    /// Ends the long waits.
    pub(crate) fn hurry(&self) {
        self.hurried.notify_waiters();
    }

    /// Ends at the next [`Self::hurry`].
    pub(crate) fn hurried(&self) -> Notified<'_> {
        self.hurried.notified()
    }

    /// On a follower that is read: whether to tell this leader now.
    pub(crate) fn is_announcement_due(&self, leader: ReplicaId) -> bool {
        let (mut announced, now) = (self.announced.lock(), Instant::now());
        let is_due = announced.is_none_or(|(told, at)| told != leader || now >= at + ANNOUNCE_EVERY);
        if is_due {
            *announced = Some((leader, now));
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::sleep;

    #[tokio::test(start_paused = true)]
    async fn only_unread_followers_of_a_node_with_many_busy_groups_wait_long() {
        let load = NodeLoad::new((2, 5));
        let [one, other] = [(); 2].map(|()| Pace::new(Arc::clone(&load)));
        let times = || [2, 3].map(|follower| one.times(ReplicaId(follower), Instant::now()));
        (0..100).for_each(|_| one.count_entry());
        assert_eq!(times(), [Times::USUAL; 2], "one group has all the entries");
        other.count_entry();
        assert_eq!(times(), [Times::BUSY; 2]);
        one.note_reader(ReplicaId(3));
        assert_eq!(times(), [Times::BUSY, Times::USUAL]);
        sleep(2 * WINDOW).await;
        one.count_entry();
        other.count_entry();
        assert_eq!(times(), [Times::USUAL; 2], "the groups have few entries");
    }
}
