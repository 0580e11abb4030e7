//! What a node knows of its link to another node: the round trip, the rate, and the bytes that have not arrived yet.
//!
//! A transport counts the bytes that it queues, and those whose arrival the other node has reported. The layers above
//! use this to tell a slow link from a dead one, to keep queues short, and to refuse what a link cannot carry in time.
//!
//! Senders of long frames wait for room in a window ([`Link::room`]), which all groups share. The window is twice what
//! the link carries in a round trip. So the rate can double in each round trip until the link is full, and from then on
//! a frame waits for about one round trip. A long message leaves in [portions](Link::portion_bytes), so that senders take turns.
//!
//! Safety does not depend on these figures: they decide when frames are sent and how long callers wait.

use crate::LaneId;
use meridian_base::key::NodeId;
use parking_lot::{Mutex, RwLock};
use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{sync::Notify, time::Instant};

/// A receiver reports its progress after this many bytes. So fewer bytes may have arrived without a report.
pub(crate) const REPORT_BYTES: u64 = 16 << 10;
/// A lane with more bytes under way is backed up: urgent frames avoid it, and its progress shows the rate of the link.
const BACKED_UP_BYTES: u64 = 2 * REPORT_BYTES;
/// Frames up to this length need no room in the window. Their senders limit their number.
pub const SHORT_FRAME_BYTES: usize = 8 << 10;
/// The smallest and the largest window. Clients' requests may use the other half of a lane's queue.
const WINDOW_BYTES: (u64, u64) = (256 << 10, 12 << 20);
/// The smallest window of a thin link has this time. Clients' requests wait behind it, and 256 KiB can take seconds.
const THIN_WINDOW_TIME: Duration = Duration::from_millis(250);
/// It leaves the lane backed up, so that the rate is still measured.
const THIN_WINDOW_BYTES_MIN: u64 = 2 * BACKED_UP_BYTES;
/// A portion has the bytes that the link carries in this time.
const PORTION_TIME: Duration = Duration::from_millis(100);
/// The smallest portion on a full link.
pub const PORTION_BYTES_MIN: usize = 32 << 10;
/// The smallest portion on other links. Their rate may be unknown, or too low after a stall.
const UNFILLED_PORTION_BYTES_MIN: usize = 128 << 10;
/// Added to the round trip for the window, because a busy node is late with its reports.
const WINDOW_SLACK: Duration = Duration::from_millis(20);
/// The window for snapshots is at least this many times the bytes of the latest round trip. A new TCP connection doubles
/// its rate in each round trip, and the mean rate would hold it back. Clients do not wait in this longer queue.
const BULK_GROWTH: u64 = 4;
/// A sample of the rate ends after this many bytes or after this time.
const SAMPLE: (u64, Duration) = (1 << 20, Duration::from_millis(250));
/// The rate is the mean of this many samples.
const SAMPLES: usize = 8;
/// A link is full while bytes wait for this long, besides their round trip.
const FULL_FROM: Duration = Duration::from_millis(100);
/// A link still counts as full during a break of this length.
const FULL_BREAK_MAX: Duration = Duration::from_secs(1);

/// The links of one node.
#[derive(Debug, Default)]
pub struct Links(RwLock<BTreeMap<NodeId, Arc<Link>>>);

impl Links {
    /// The link to a node.
    pub fn to(&self, node: NodeId) -> Arc<Link> {
        let known = self.0.read().get(&node).cloned();
        known.unwrap_or_else(|| Arc::clone(self.0.write().entry(node).or_default()))
    }

    /// Drops the links to the nodes that have left the map.
    pub(crate) fn forget(&self, is_forgotten: &dyn Fn(NodeId) -> bool) {
        self.0.write().retain(|node, _| !is_forgotten(*node));
    }

    /// The figures of all links whose round trip is known.
    pub fn figures(&self) -> BTreeMap<NodeId, LinkFigures> {
        let links = self.0.read();
        let all = links.iter().map(|(node, link)| (*node, link.figures()));
        all.filter(|(_, figures)| figures.round_trip.is_some()).collect()
    }
}

/// What was measured on the link to one node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LinkFigures {
    /// The latest round trip. It stays when the node no longer answers.
    pub round_trip: Option<Duration>,
    /// Bytes per second that the link carries, if it is full; otherwise 0.
    pub bytes_per_s: u64,
    /// Bytes that are under way or wait for room.
    pub backlog_bytes: u64,
    /// For how long the node has had more to send than the link carries; zero if the link is not full.
    pub full_for: Duration,
}

/// The link from this node to one other node.
#[derive(Debug, Default)]
pub struct Link {
    lanes: [LaneMeter; LaneId::ALL.len()],
    /// The last two measurements.
    round_trips: Mutex<[Option<Duration>; 2]>,
    /// The call whose long answer is arriving, and when the last part of it came.
    arriving: Mutex<Option<(u64, Instant)>>,
    part_arrived_at: Mutex<Option<Instant>>,
}

#[derive(Debug, Default)]
struct LaneMeter {
    /// Bytes since the start of the node.
    queued: AtomicU64,
    /// Those of them that have arrived, or were lost with their connection.
    delivered: AtomicU64,
    /// Bytes of the senders that wait for room.
    waiting: AtomicU64,
    /// Those of them that leave when each sender has had one turn.
    round: AtomicU64,
    progress: Mutex<Progress>,
    moved: Notify,
    /// Senders get room in the order in which they asked for it.
    turn: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct Progress {
    moved_at: Option<Instant>,
    /// Whether the lane was still backed up then. Only then does the time until the next report show the rate.
    was_backed_up: bool,
    samples: VecDeque<(u64, Duration)>,
    /// Since when the lane is full, and the newest report that shows it.
    full: Option<(Instant, Instant)>,
    /// Counted only on the lane for snapshots.
    latest: LatestRoundTrips,
}

/// The bytes that have arrived in the current round trip, and in the one before.
#[derive(Debug, Default)]
struct LatestRoundTrips {
    ends: Option<Instant>,
    current: u64,
    previous: u64,
}

impl LatestRoundTrips {
    fn add(&mut self, bytes: u64, now: Instant, round_trip: Duration) {
        if self.ends.is_none_or(|ends| now >= ends) {
            *self = Self { ends: Some(now + round_trip), current: 0, previous: self.current };
        }
        self.current += bytes;
    }

    fn bytes_max(&self) -> u64 {
        self.current.max(self.previous)
    }
}

impl Progress {
    fn add_sample(&mut self, bytes: u64, time: Duration) {
        match self.samples.back_mut().filter(|last| last.0 < SAMPLE.0 && last.1 < SAMPLE.1) {
            Some(last) => *last = (last.0 + bytes, last.1 + time),
            None => self.samples.push_back((bytes, time)),
        }
        if self.samples.len() > SAMPLES {
            self.samples.pop_front();
        }
    }

    fn bytes_per_s(&self) -> Option<u64> {
        let bytes: u64 = self.samples.iter().map(|sample| sample.0).sum();
        let time: Duration = self.samples.iter().map(|sample| sample.1).sum();
        (bytes > 0 && !time.is_zero()).then(|| (bytes as f64 / time.as_secs_f64()).ceil() as u64)
    }

    fn full_since(&self) -> Option<Instant> {
        self.full.filter(|(_, last)| last.elapsed() <= FULL_BREAK_MAX).map(|(first, _)| first)
    }
}

impl LaneMeter {
    /// The bytes before `position` that have not been reported.
    fn under_way_before(&self, position: u64) -> u64 {
        position.saturating_sub(self.delivered.load(Ordering::Acquire))
    }

    fn under_way(&self) -> u64 {
        self.under_way_before(self.queued.load(Ordering::Acquire))
    }

    fn backlog(&self) -> u64 {
        self.under_way() + self.waiting.load(Ordering::Relaxed)
    }
}

/// Counts bytes as waiting until it is dropped.
struct Waiting<'a>(&'a AtomicU64, u64);

impl<'a> Waiting<'a> {
    fn count(counter: &'a AtomicU64, bytes: usize) -> Self {
        counter.fetch_add(bytes as u64, Ordering::Relaxed);
        Self(counter, bytes as u64)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

fn carried_in(time: Duration, bytes_per_s: u64) -> u64 {
    (bytes_per_s as f64 * time.as_secs_f64()) as u64
}

/// What a transport reports.
impl Link {
    fn meter(&self, lane: LaneId) -> &LaneMeter {
        &self.lanes[lane as usize]
    }

    pub(crate) fn count_queued(&self, lane: LaneId, bytes: usize) {
        self.meter(lane).queued.fetch_add(bytes as u64, Ordering::AcqRel);
    }

    pub(crate) fn count_delivered(&self, lane: LaneId, bytes: u64) {
        let meter = self.meter(lane);
        let now = Instant::now();
        let mut progress = meter.progress.lock();
        let bytes = bytes.min(meter.under_way());
        meter.delivered.fetch_add(bytes, Ordering::AcqRel);
        if let Some(before) = progress.moved_at.replace(now).filter(|_| progress.was_backed_up) {
            progress.add_sample(bytes, now - before);
        }
        if lane == LaneId::Bulk {
            progress.latest.add(bytes, now, self.round_trip());
        }
        progress.was_backed_up = self.is_backed_up(lane);
        let is_full = |rate| meter.backlog() > carried_in(self.round_trip() + FULL_FROM, rate);
        if progress.was_backed_up && progress.bytes_per_s().is_some_and(is_full) {
            progress.full = Some((progress.full_since().unwrap_or(now), now));
        }
        drop(progress);
        meter.moved.notify_waiters();
    }

    /// The connection of a lane has ended, so nothing is under way any more.
    pub(crate) fn reset(&self, lane: LaneId) {
        let meter = self.meter(lane);
        let mut progress = meter.progress.lock();
        *progress = Progress::default();
        meter.delivered.store(meter.queued.load(Ordering::Acquire), Ordering::Release);
        drop(progress);
        meter.moved.notify_waiters();
    }

    pub(crate) fn record_round_trip(&self, time: Duration) {
        let mut times = self.round_trips.lock();
        *times = [times[1], Some(time)];
    }

    /// A part of any frame has arrived from the other node.
    pub(crate) fn note_part(&self) {
        *self.part_arrived_at.lock() = Some(Instant::now());
    }

    /// A part of the answer to a call has arrived from the other node.
    pub(crate) fn note_arriving(&self, call: u64) {
        *self.arriving.lock() = Some((call, Instant::now()));
    }
}

/// What senders ask.
impl Link {
    /// The shorter of the last two round trips, because a busy node delays single ones. Zero until one was measured.
    pub fn round_trip(&self) -> Duration {
        self.measured_round_trip().unwrap_or_default()
    }

    fn measured_round_trip(&self) -> Option<Duration> {
        self.round_trips.lock().iter().flatten().min().copied()
    }

    /// Whether a frame on this lane would wait behind others.
    pub fn is_backed_up(&self, lane: LaneId) -> bool {
        self.meter(lane).under_way() > BACKED_UP_BYTES
    }

    /// Bytes per second that the lane carried when it was last backed up.
    pub fn bytes_per_s(&self, lane: LaneId) -> Option<u64> {
        self.meter(lane).progress.lock().bytes_per_s()
    }

    /// When bytes of the lane last arrived.
    pub fn moved_at(&self, lane: LaneId) -> Option<Instant> {
        self.meter(lane).progress.lock().moved_at
    }

    /// The end of what has been queued on a lane, for [`Self::has_delivered`].
    pub(crate) fn position(&self, lane: LaneId) -> u64 {
        self.meter(lane).queued.load(Ordering::Acquire)
    }

    /// The bytes before a position whose arrival has not been reported.
    pub(crate) fn under_way_before(&self, lane: LaneId, position: u64) -> u64 {
        self.meter(lane).under_way_before(position)
    }

    /// Whether the bytes up to a position have arrived, except for fewer than a receiver reports.
    pub(crate) fn has_delivered(&self, lane: LaneId, position: u64) -> bool {
        self.under_way_before(lane, position) < REPORT_BYTES
    }

    /// When a part of the answer to this call last arrived.
    pub(crate) fn answer_moved_at(&self, call: u64) -> Option<Instant> {
        self.arriving.lock().filter(|(of, _)| *of == call).map(|(_, at)| at)
    }

    /// When a part of a frame last came from the other node. On a thin link, whole frames can be seconds apart.
    pub fn part_arrived_at(&self) -> Option<Instant> {
        *self.part_arrived_at.lock()
    }

    fn window(&self, lane: LaneId) -> u64 {
        let known_rate = self.figures_of(lane).known_rate().filter(|_| lane == LaneId::Normal);
        let thin = known_rate.map(|rate| carried_in(THIN_WINDOW_TIME, rate));
        let smallest = thin.map_or(WINDOW_BYTES.0, |bytes| bytes.clamp(THIN_WINDOW_BYTES_MIN, WINDOW_BYTES.0));

        let progress = self.meter(lane).progress.lock();
        let by_rate = carried_in(2 * (self.round_trip() + WINDOW_SLACK), progress.bytes_per_s().unwrap_or(0));
        by_rate.max(BULK_GROWTH * progress.latest.bytes_max()).clamp(smallest, WINDOW_BYTES.1)
    }

    /// How much of a long message a sender should put into one frame of the normal lane.
    pub fn portion_bytes(&self) -> usize {
        let progress = self.meter(LaneId::Normal).progress.lock();
        let smallest = if progress.full_since().is_some() { PORTION_BYTES_MIN } else { UNFILLED_PORTION_BYTES_MIN };
        smallest.max(carried_in(PORTION_TIME, progress.bytes_per_s().unwrap_or(0)) as usize)
    }

    /// The bytes that the normal lane has to carry until a sender is through with its own `bytes`.
    ///
    /// Senders take turns. So a short message waits for one frame of each other sender, and not for all that they have.
    pub fn backlog_for(&self, bytes: u64) -> u64 {
        let meter = self.meter(LaneId::Normal);
        let turns = 1 + bytes / self.portion_bytes() as u64;
        let in_turns = meter.under_way() + turns * meter.round.load(Ordering::Relaxed);
        in_turns.min(meter.backlog()).max(bytes)
    }

    /// Waits until a frame of this length may be sent: until all that was queued before fits into the window. The wait
    /// also ends with the connection, and a connection ends when nothing moves.
    ///
    /// The sender has `later_bytes` more for later frames. They count as backlog meanwhile.
    pub async fn room(&self, lane: LaneId, bytes: usize, later_bytes: usize) {
        let meter = self.meter(lane);
        if bytes <= SHORT_FRAME_BYTES || meter.backlog() < THIN_WINDOW_BYTES_MIN {
            return;
        }

        let _waiting = Waiting::count(&meter.waiting, bytes + later_bytes);
        let _in_round = Waiting::count(&meter.round, bytes);
        let _turn = meter.turn.lock().await;
        // Frames that are queued from now on do not count, so that they cannot starve this one.
        let position = self.position(lane);
        loop {
            let moved = meter.moved.notified();
            if meter.under_way_before(position) < self.window(lane) {
                return;
            }
            moved.await;
        }
    }

    /// The figures of one lane.
    pub fn figures_of(&self, lane: LaneId) -> LinkFigures {
        let meter = self.meter(lane);
        let progress = meter.progress.lock();
        let full_since = progress.full_since();
        LinkFigures {
            round_trip: self.measured_round_trip(),
            bytes_per_s: full_since.and_then(|_| progress.bytes_per_s()).unwrap_or(0),
            backlog_bytes: meter.backlog(),
            full_for: full_since.map(|since| since.elapsed()).unwrap_or_default(),
        }
    }

    /// The figures of all lanes together.
    pub fn figures(&self) -> LinkFigures {
        let lanes = LaneId::ALL.map(|lane| self.figures_of(lane));
        LinkFigures {
            round_trip: lanes[0].round_trip,
            bytes_per_s: lanes.iter().map(|lane| lane.bytes_per_s).sum(),
            backlog_bytes: lanes.iter().map(|lane| lane.backlog_bytes).sum(),
            full_for: lanes.iter().map(|lane| lane.full_for).max().unwrap_or_default(),
        }
    }
}

impl LinkFigures {
    /// `None` until the link has been full for long enough: a new TCP connection needs some round trips to reach its rate.
    fn known_rate(&self) -> Option<u64> {
        let is_known = self.full_for >= 2 * SAMPLE.1 + 8 * self.round_trip.unwrap_or_default() && self.bytes_per_s > 0;
        is_known.then_some(self.bytes_per_s)
    }

    /// The time in which the link carries this many bytes. `None` unless it is full, and its rate is known.
    pub fn time_for(&self, bytes: u64) -> Option<Duration> {
        self.known_rate().map(|rate| Duration::from_secs_f64(bytes as f64 / rate as f64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Kind,
        endpoint::{CallError, Endpoint, tests::Recorder},
        memory::{MemoryNetwork, Shape},
    };
    use bytes::Bytes;
    use tokio::time::sleep;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const SECOND: Duration = Duration::from_secs(1);

    /// Node A, whose calls B answers with the same body. The round trip is 100 ms.
    fn caller(bytes_per_s: u64) -> (MemoryNetwork, Arc<Endpoint>) {
        let network = MemoryNetwork::new(1);
        network.shape_all(Shape { bytes_per_s, ..Shape::delay(SECOND / 20) });
        let [a, _] = [A, B].map(|node| {
            let endpoint = Endpoint::new(node, network.port(node));
            network.attach(node, endpoint.clone());
            for kind in [Kind::MergeState, Kind::RaftVote, Kind::ClientRequest] {
                endpoint.register(kind, Arc::new(Recorder::default()));
            }
            endpoint
        });
        (network, a)
    }

    fn zeros(bytes: usize) -> Bytes {
        vec![0; bytes].into()
    }

    #[tokio::test(start_paused = true)]
    async fn the_window_fills_a_link_and_keeps_its_queue_short() {
        for rate in [1 << 20, 30 << 20] {
            let (_network, a) = caller(rate);
            let link = a.link(B);
            let body = zeros(128 << 10);
            let began = Instant::now();
            for _ in 0..10 * rate / body.len() as u64 {
                link.room(LaneId::Normal, body.len(), 0).await;
                a.cast(B, Kind::RaftAppend, body.clone()).unwrap();
                assert!(link.figures().backlog_bytes < rate / 2);
            }
            assert!(began.elapsed() < 11 * SECOND, "{:?}", began.elapsed());
            let figures = link.figures();
            assert!(figures.bytes_per_s.abs_diff(rate) < rate / 10 && figures.full_for > 5 * SECOND, "{figures:?}");
            assert_eq!(figures.round_trip, Some(SECOND / 10));
            sleep(2 * SECOND).await;
            assert_eq!(link.figures().full_for, Duration::ZERO);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_window_for_snapshots_stays_ahead_of_a_new_tcp_connection() {
        let link = Link::default();
        link.record_round_trip(SECOND / 10);
        link.count_queued(LaneId::Bulk, 50 << 20);
        for bytes in (14..=22).map(|doublings| 1 << doublings) {
            assert!(link.window(LaneId::Bulk) >= bytes, "{bytes}");
            sleep(SECOND / 10).await;
            link.count_delivered(LaneId::Bulk, bytes);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_vote_does_not_wait_behind_data_and_a_hopeless_request_is_refused() {
        let (_network, a) = caller(100_000);
        a.cast(B, Kind::RaftAppend, zeros(1_000_000)).unwrap();
        assert!(a.call(B, Kind::RaftVote, zeros(50), SECOND / 4).await.is_ok());
        sleep(2 * SECOND).await;
        assert_eq!(a.call(B, Kind::ClientRequest, zeros(50_000), SECOND).await, Err(CallError::QueueFull));
    }

    #[tokio::test(start_paused = true)]
    async fn entries_that_wait_for_the_window_make_no_request_hopeless() {
        let (_network, a) = caller(100_000);
        let link = a.link(B);
        a.cast(B, Kind::RaftAppend, zeros(600_000)).unwrap();

        let request = async {
            sleep(2 * SECOND).await;
            assert!(link.figures().backlog_bytes > 1_000_000);
            a.call(B, Kind::ClientRequest, zeros(50_000), 6 * SECOND).await
        };
        let ((), answer) = tokio::join!(biased; link.room(LaneId::Normal, 1_000_000, 0), request);
        assert!(answer.is_ok(), "{answer:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_goes_on_while_its_request_or_its_answer_moves() {
        let (network, a) = caller(100_000);
        assert!(a.call_while_moving(B, Kind::MergeState, zeros(1_000_000), SECOND).await.is_ok());
        network.block(B, A);
        let began = Instant::now();
        assert_eq!(a.call_while_moving(B, Kind::MergeState, zeros(500_000), SECOND).await, Err(CallError::Timeout));
        assert!((5 * SECOND..8 * SECOND).contains(&began.elapsed()), "{:?}", began.elapsed());
    }
}
