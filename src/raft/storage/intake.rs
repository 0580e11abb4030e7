//! Decides which snapshots a node receives now, and which must wait.
//!
//! A snapshot is decoded beside the old rows of its replica. So a node that returns could need twice its memory, if it
//! took all its snapshots at once. Each transfer has a [`Place`] in one line, and is admitted when it fits into the free
//! memory together with those before it. If the transfers need over half of that memory, a snapshot is only stored at
//! first, and decoded after the old rows are freed.
//!
//! Invariants:
//! * One transfer is always admitted, so that a full node can catch up. A stalled one does not count as this one.
//! * No transfer takes the memory that an earlier one waits for, while the sender of that one keeps asking.
//! * A few small snapshots pass the line. They need next to no memory, and their partitions may have no quorum without them.
//! * The placement driver's snapshot never waits. It is small, and the node may need it for all else.

use super::snapshots::Decoding;
use meridian_base::key::{DRIVER, PartitionId};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

/// A transfer has stalled when it has taken no bytes for this long. On a slow link, one piece can need half of it.
pub(crate) const STALLED_AFTER: Duration = Duration::from_secs(60);
/// A waiting transfer lets later ones pass when its sender has not asked for this long.
const ABSENT_AFTER: Duration = Duration::from_secs(5);
/// A snapshot of up to this size is admitted while fewer than [`SMALL_TRANSFERS_MAX`] transfers run.
const SMALL_BYTES: u64 = if cfg!(test) { 5 } else { 16 << 10 };
const SMALL_TRANSFERS_MAX: usize = 16;
/// The size that is assumed if the first piece says none. By default, no partition grows larger.
const UNKNOWN_BYTES: u64 = 1 << 30;

/// The snapshots that a node receives or waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Incoming {
    /// Transfers that are admitted.
    pub running: u32,
    /// Transfers that wait for memory.
    pub waiting: u32,
    /// For how long the first of these has waited.
    pub waited: Duration,
    /// Bytes that have arrived since the node last had no transfer. Until then, this number only rises.
    pub done_bytes: u64,
    /// `done_bytes`, and the bytes that running and waiting transfers still lack.
    pub due_bytes: u64,
    /// About how much memory the rows take that have arrived and are not installed yet.
    pub held_bytes: u64,
    /// The memory that the running transfers will take besides.
    pub reserved_bytes: u64,
}

/// The size of a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Size {
    /// As the sender says.
    Known(u64),
    /// The sender says none. The replica has this many bytes now.
    Unknown { present: u64 },
}

/// About how much memory the rows of this many bytes of a snapshot take.
const fn memory_of(bytes: u64) -> u64 {
    bytes.saturating_add(bytes / 4)
}

struct Transfer {
    size: Size,
    decoding: Decoding,
    received: u64,
    since: Instant,
    /// When its sender last asked. Once it is admitted: when it last took bytes.
    moved_at: Instant,
}

impl Transfer {
    /// The memory that it takes at its end.
    fn need(&self) -> u64 {
        let bytes = match self.size {
            Size::Known(bytes) => bytes,
            Size::Unknown { present } => present.max(UNKNOWN_BYTES),
        };
        memory_of(bytes.max(self.received))
    }

    /// The bytes that are expected still.
    fn left(&self) -> u64 {
        let (Size::Known(bytes) | Size::Unknown { present: bytes }) = self.size;
        bytes.saturating_sub(self.received)
    }

    const fn is_small(&self) -> bool {
        matches!(self.size, Size::Known(..=SMALL_BYTES))
    }

    fn is_asked_for(&self) -> bool {
        self.moved_at.elapsed() < ABSENT_AFTER
    }
}

/// The transfers of a node, by the order of their arrival.
#[derive(Default)]
struct Line {
    running: BTreeMap<u64, Transfer>,
    waiting: BTreeMap<u64, Transfer>,
    next_number: u64,
    /// The memory for all running transfers. 0 until the node has measured it.
    budget: u64,
    done_bytes: u64,
}

impl Line {
    fn held_bytes(&self) -> u64 {
        let decoded = self.running.values().filter(|transfer| transfer.decoding == Decoding::OnArrival);
        decoded.map(|transfer| memory_of(transfer.received)).sum()
    }

    fn waiting_before(&self, number: u64) -> impl Iterator<Item = &Transfer> {
        self.waiting.range(..number).map(|(_, transfer)| transfer).filter(|transfer| transfer.is_asked_for())
    }

    fn has_room_for(&self, number: u64) -> bool {
        if self.waiting.get(&number).is_some_and(Transfer::is_small) && self.running.len() < SMALL_TRANSFERS_MAX {
            return true;
        }

        let is_idle = self.running.values().all(|transfer| transfer.moved_at.elapsed() >= STALLED_AFTER);
        if is_idle && self.waiting_before(number).next().is_none() {
            return true;
        }
        let mut all = self.running.values().chain(self.waiting_before(number)).chain(self.waiting.get(&number));
        all.try_fold(self.budget, |left, transfer| left.checked_sub(transfer.need())).is_some()
    }
}

/// Admits the snapshots that the replicas of one node receive.
#[derive(Default)]
pub(crate) struct Intake {
    line: Mutex<Line>,
    /// Notified when a waiting transfer may have got room.
    freed: Notify,
}

impl Intake {
    /// See [`RaftHub::set_free_memory`](crate::RaftHub::set_free_memory).
    pub(crate) fn set_free_memory(&self, bytes: u64) {
        let mut line = self.line.lock();
        line.budget = bytes.saturating_add(line.held_bytes());
        drop(line);
        self.freed.notify_waiters();
    }

    pub(crate) fn incoming(&self) -> Incoming {
        let line = self.line.lock();
        let waiting = || line.waiting.values().filter(|one| one.is_asked_for());
        let left = line.running.values().chain(waiting()).map(Transfer::left);
        Incoming {
            running: line.running.len() as u32,
            waiting: waiting().count() as u32,
            waited: waiting().next().map(|first| first.since.elapsed()).unwrap_or_default(),
            done_bytes: line.done_bytes,
            due_bytes: left.fold(line.done_bytes, u64::saturating_add),
            held_bytes: line.held_bytes(),
            reserved_bytes: memory_of(line.running.values().map(Transfer::left).fold(0, u64::saturating_add)),
        }
    }

    /// A place at the end of the line.
    pub(crate) fn join(self: &Arc<Self>, group: PartitionId, size: Size) -> Place {
        let mut line = self.line.lock();
        let number = line.next_number;
        line.next_number += 1;
        let now = Instant::now();
        let part = if group == DRIVER { &mut line.running } else { &mut line.waiting };
        part.insert(number, Transfer { size, decoding: Decoding::OnArrival, received: 0, since: now, moved_at: now });
        Place { intake: Arc::clone(self), number }
    }
}

/// The place of one transfer, while it waits and while it runs. Drop it when the rows that it replaces are freed.
pub(crate) struct Place {
    intake: Arc<Intake>,
    number: u64,
}

impl Place {
    /// Asks for the admission of a snapshot of this size, and waits for it until `deadline`.
    pub(crate) async fn admitted(&self, size: Size, deadline: Instant) -> bool {
        loop {
            let freed = self.intake.freed.notified();
            if self.ask(size) {
                return true;
            }
            if timeout_at(deadline, freed).await.is_err() {
                return false;
            }
        }
    }

    fn ask(&self, size: Size) -> bool {
        let mut line = self.intake.line.lock();
        if let Some(running) = line.running.get_mut(&self.number) {
            running.size = size;
            return true;
        }
        let waiting = line.waiting.get_mut(&self.number).expect("a transfer runs or waits");
        waiting.size = size;
        waiting.moved_at = Instant::now();
        let has_room = line.has_room_for(self.number);
        if has_room && let Some(admitted) = line.waiting.remove(&self.number) {
            line.running.insert(self.number, admitted);
        }
        has_room
    }

    /// Decides how an admitted snapshot replaces a state of `present` bytes. Half of the free memory is left to clients.
    pub(crate) fn choose_decoding(&self, present: u64) -> Decoding {
        let mut line = self.intake.line.lock();
        let need = line.running.values().map(Transfer::need).fold(0, u64::saturating_add);
        let decoding = if present > 0 && need > line.budget / 2 { Decoding::FromFile } else { Decoding::OnArrival };

        line.running.entry(self.number).and_modify(|running| running.decoding = decoding);
        decoding
    }

    /// Whether another snapshot for the same replica may take over this place: it has not taken bytes, nor stalled.
    pub(crate) fn is_unused(&self) -> bool {
        let line = self.intake.line.lock();
        line.running.get(&self.number).is_none_or(|one| one.received == 0 && one.moved_at.elapsed() < STALLED_AFTER)
    }

    /// Counts bytes that have arrived.
    pub(crate) fn count(&self, bytes: u64) {
        let mut line = self.intake.line.lock();
        line.done_bytes += bytes;
        if let Some(running) = line.running.get_mut(&self.number).filter(|_| bytes > 0) {
            running.received += bytes;
            running.moved_at = Instant::now();
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut line = self.intake.line.lock();
        line.waiting.remove(&self.number);
        if let Some(ended) = line.running.remove(&self.number) {
            // Its rows may have replaced none. The next measurement tells.
            line.budget = line.budget.saturating_sub(memory_of(ended.received));
        }
        if line.running.is_empty() && line.waiting.is_empty() {
            line.done_bytes = 0;
        }
        drop(line);
        self.intake.freed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::sleep;

    fn with_free(bytes: u64) -> Arc<Intake> {
        let intake = Arc::new(Intake::default());
        intake.set_free_memory(bytes);
        intake
    }

    /// A transfer that has asked once, and whether it was admitted.
    fn offer(intake: &Arc<Intake>, bytes: u64) -> (Place, bool) {
        let place = intake.join(PartitionId(7), Size::Known(bytes));
        let is_admitted = place.ask(Size::Known(bytes));
        (place, is_admitted)
    }

    #[tokio::test(start_paused = true)]
    async fn transfers_are_admitted_in_order_as_far_as_they_fit() {
        let intake = with_free(1_100);
        let [first, second, large, small] = [400, 400, 4_000, 40].map(|bytes| offer(&intake, bytes));
        assert_eq!([first.1, second.1, large.1, small.1], [true, true, false, false]);
        assert!(intake.join(DRIVER, Size::Known(9_000)).ask(Size::Known(9_000)));
        first.0.count(100);
        sleep(Duration::from_secs(1)).await;
        let expected = Incoming {
            running: 2,
            waiting: 2,
            waited: Duration::from_secs(1),
            done_bytes: 100,
            due_bytes: 4_840,
            held_bytes: 125,
            reserved_bytes: 875,
        };
        assert_eq!(intake.incoming(), expected);
        drop((first, second));
        assert!(!small.0.ask(Size::Known(40)), "small ones would starve the large one");
        assert!(large.0.ask(Size::Known(4_000)), "one is always admitted");
        drop((large, small));
        assert_eq!(intake.incoming(), Incoming::default());
    }

    #[tokio::test(start_paused = true)]
    async fn rows_that_have_arrived_count_once_and_until_the_next_measurement() {
        let intake = with_free(1_000);
        let [first, _second] = [400, 400].map(|bytes| offer(&intake, bytes).0);
        first.count(400);
        intake.set_free_memory(500);
        drop(first);
        let (third, is_admitted) = offer(&intake, 400);
        assert!(!is_admitted, "the rows of the first are still in memory");
        intake.set_free_memory(1_000);
        assert!(third.ask(Size::Known(400)));
    }

    #[tokio::test(start_paused = true)]
    async fn neither_a_stalled_transfer_nor_an_absent_sender_holds_up_the_line() {
        let intake = with_free(0);
        let [stalled, absent, last] = [9, 9, 9].map(|bytes| offer(&intake, bytes).0);
        assert!(!last.admitted(Size::Known(9), Instant::now() + STALLED_AFTER).await);
        assert!(last.ask(Size::Known(9)));
        assert!(!stalled.is_unused() && absent.is_unused());
        assert!(!absent.ask(Size::Known(9)));
    }

    #[tokio::test(start_paused = true)]
    async fn old_rows_are_freed_first_if_transfers_need_half_of_the_free_memory() {
        let intake = with_free(1_000);
        let (first, _) = offer(&intake, 400);
        assert_eq!(first.choose_decoding(400), Decoding::OnArrival);

        let (second, _) = offer(&intake, 100);
        assert_eq!([0, 100].map(|present| second.choose_decoding(present)), [Decoding::OnArrival, Decoding::FromFile]);
        second.count(100);
        assert_eq!(intake.incoming().held_bytes, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_few_small_snapshots_wait_for_no_other() {
        let intake = with_free(0);
        let _large = [900, 900].map(|bytes| offer(&intake, bytes));
        let _small = [SMALL_BYTES; 20].map(|bytes| offer(&intake, bytes));
        assert_eq!(intake.incoming().running as usize, SMALL_TRANSFERS_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_of_unknown_size_counts_as_the_largest() {
        let size = Size::Unknown { present: 10 };
        let intake = with_free(3 * UNKNOWN_BYTES);
        let places = [1, 2, 3].map(|group| intake.join(PartitionId(group), size));
        assert_eq!(places.each_ref().map(|place| place.ask(size)), [true, true, false]);
        assert_eq!(intake.incoming().due_bytes, 30);
    }
}
