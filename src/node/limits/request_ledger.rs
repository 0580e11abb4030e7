//! Decides which connections may receive their large requests now. [`super::request_budget`] has the rules.

use super::request_shares::{RequestShares, ShareOwner};
use futures_util::task::AtomicWaker;
use meridian_base::invariant;
use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

/// A connection whose requests have no more bytes than this sends no bulk data.
pub const SMALL_CALL_BYTES: u64 = 64 << 10;
/// Further messages of other connections may overtake the first waiting one for this many heartbeats.
pub(super) const OVERTAKEN_BEATS_MAX: u32 = 4;
/// Most bytes of the small calls of all connections, beside the budget. Further ones count as large.
const SMALL_CALLS_BYTES_MAX: u64 = 16 << 20;
/// A slow sender keeps twice the bytes that it has sent, and at least this many.
const SLOW_SENDER_BYTES_MIN: u64 = 32 << 10;

/// The requests of a node.
#[derive(Debug, Default)]
pub(super) struct RequestLedger {
    pub(super) bytes_max: u64,
    pub(super) shares: RequestShares,
    /// The connections that wait or have half-received messages, by their ids.
    uploads: BTreeMap<u64, Upload>,
    /// Each connection is here once at most.
    waiting: VecDeque<u64>,
    /// The one slow sender that got the rest of its bytes although they did not fit. Slow senders could block each other otherwise.
    overdrawn: Option<u64>,
    /// Heartbeats since the waiting connections last moved up.
    stuck_beats: u32,
}

/// What a connection can read without the lock of the ledger. Its counts change only under that lock.
#[derive(Debug, Default)]
pub(super) struct ConnectionRequests {
    id: u64,
    /// The fingerprint of the user or store of its latest call. 0: it has none.
    pub(super) client: AtomicU64,
    /// The whole lengths of its half-received messages.
    bytes: AtomicU64,
    /// The bytes of its complete messages that are not answered yet.
    pub(super) unanswered_bytes: AtomicU64,
    is_waiting: AtomicBool,
    pub(super) reader: AtomicWaker,
}

impl ConnectionRequests {
    pub(super) fn new(id: u64) -> Self {
        Self { id, ..Self::default() }
    }

    fn owner(&self) -> ShareOwner {
        match self.client.load(Ordering::Relaxed) {
            0 => ShareOwner::Connection(self.id),
            name => ShareOwner::Named(name),
        }
    }

    #[inline]
    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    fn outstanding_bytes(&self) -> u64 {
        self.bytes() + self.unanswered_bytes.load(Ordering::Relaxed)
    }

    #[inline]
    pub(super) fn is_waiting(&self) -> bool {
        self.is_waiting.load(Ordering::Acquire)
    }

    fn end_wait(&self) {
        self.is_waiting.store(false, Ordering::Release);
        self.reader.wake();
    }
}

/// The half-received messages of one connection.
#[derive(Debug)]
struct Upload {
    connection: Arc<ConnectionRequests>,
    owner: ShareOwner,
    granted: u64,
    arrived: u64,
    /// Whether it was being read at the last heartbeat.
    has_seen_beat: bool,
    /// Whether it gets its bytes in steps.
    is_slow: bool,
}

impl Upload {
    /// The bytes that it should have now.
    fn needed(&self) -> u64 {
        let whole = self.connection.bytes();
        if self.is_slow { whole.min(SLOW_SENDER_BYTES_MIN.max(2 * self.arrived)) } else { whole }
    }

    fn lacking(&self) -> u64 {
        self.needed().saturating_sub(self.granted)
    }

    fn set_granted(&mut self, bytes: u64, shares: &mut RequestShares) {
        invariant!(bytes <= self.connection.bytes(), "a connection is granted no more than its messages have");
        shares.subtract(self.owner, self.granted);
        shares.add(self.owner, bytes);
        self.granted = bytes;
    }
}

impl RequestLedger {
    /// A second third is for the shares, and the last for further messages of connections that cannot wait.
    const fn pool(&self) -> u64 {
        self.bytes_max / 3
    }

    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// The owner for which a new message counts.
    fn owner_of(&self, connection: &ConnectionRequests, bytes: u64) -> ShareOwner {
        let is_small = connection.outstanding_bytes() + bytes <= SMALL_CALL_BYTES && !connection.is_waiting();
        if is_small && self.shares.small_calls() + bytes <= SMALL_CALLS_BYTES_MAX {
            return ShareOwner::SmallCalls;
        }
        connection.owner()
    }

    fn may_overtake(&self, owner: ShareOwner, bytes: u64) -> bool {
        owner == ShareOwner::SmallCalls || self.shares.fits_share(owner, bytes, self.pool())
    }

    fn admits(&self, owner: ShareOwner, bytes: u64) -> bool {
        self.may_overtake(owner, bytes) || !self.has_waiting() && self.shares.fits_pool(owner, bytes, self.pool())
    }

    /// Whether a connection with a half-received message may begin another one.
    fn admits_further(&self, connection: &ConnectionRequests, owner: ShareOwner, bytes: u64) -> bool {
        if connection.is_waiting() {
            return connection.bytes() + bytes <= self.bytes_max;
        }
        let fits = self.stuck_beats < OVERTAKEN_BEATS_MAX && self.shares.total() + bytes <= self.bytes_max;
        fits || self.may_overtake(owner, bytes)
    }

    /// Notes that a message has begun. Returns false if it is refused.
    pub(super) fn begin(&mut self, connection: &Arc<ConnectionRequests>, bytes: u64) -> bool {
        let owner = self.owner_of(connection, bytes);
        let is_first = connection.bytes() == 0;
        if !is_first && !self.admits_further(connection, owner, bytes) {
            return false;
        }
        if is_first && !self.admits(owner, bytes) {
            self.make_wait(connection);
        }

        // The messages of one connection have one owner, so an earlier one moves to that of the latest.
        connection.bytes.fetch_add(bytes, Ordering::Relaxed);
        let upload = upload_of(&mut self.uploads, connection);
        let granted = upload.granted + if connection.is_waiting() { 0 } else { bytes };
        upload.set_granted(0, &mut self.shares);
        upload.owner = owner;
        upload.set_granted(granted, &mut self.shares);
        true
    }

    /// Counts a message that has arrived in one piece, and returns its owner.
    pub(super) fn receive(&mut self, connection: &Arc<ConnectionRequests>, bytes: u64) -> ShareOwner {
        let owner = self.owner_of(connection, bytes);
        if connection.bytes() == 0 && !self.admits(owner, bytes) {
            self.make_wait(connection);
        }
        self.shares.add(owner, bytes);
        owner
    }

    /// Notes further bytes of a message. A slow sender may have used up its last step by that.
    pub(super) fn note_arrived(&mut self, connection: &Arc<ConnectionRequests>, bytes: u64) {
        let upload = upload_of(&mut self.uploads, connection);
        upload.arrived += bytes;
        if upload.arrived > upload.granted && !connection.is_waiting() {
            self.make_wait(connection);
            self.wake_admitted();
        }
    }

    /// Removes a message of which `arrived` bytes were noted. Returns its owner.
    pub(super) fn end(&mut self, connection: &Arc<ConnectionRequests>, bytes: u64, arrived: u64) -> ShareOwner {
        let left = connection.bytes.fetch_sub(bytes, Ordering::Relaxed) - bytes;
        let upload = upload_of(&mut self.uploads, connection);
        let owner = upload.owner;
        upload.arrived -= arrived;
        upload.set_granted(upload.granted.min(left), &mut self.shares);

        if left == 0 {
            self.overdrawn.take_if(|id| *id == connection.id);
            if !connection.is_waiting() {
                self.uploads.remove(&connection.id);
            }
        }
        owner
    }

    /// Ends the wait of a connection whose last message was given up.
    pub(super) fn cancel_wait(&mut self, connection: &ConnectionRequests) {
        if connection.is_waiting() && connection.bytes() == 0 {
            self.waiting.retain(|id| *id != connection.id);
            self.resume(connection.id);
        }
    }

    fn make_wait(&mut self, connection: &Arc<ConnectionRequests>) {
        upload_of(&mut self.uploads, connection);
        if !connection.is_waiting.swap(true, Ordering::AcqRel) {
            self.waiting.push_back(connection.id);
        }
    }

    /// Grants a connection what it lacks, after it has left the queue.
    fn resume(&mut self, id: u64) {
        let upload = self.uploads.get_mut(&id).expect("each waiting connection has an upload");
        upload.set_granted(upload.needed().max(upload.granted), &mut self.shares);
        upload.has_seen_beat = false;
        upload.connection.end_wait();
        if upload.connection.bytes() == 0 {
            self.uploads.remove(&id);
        }
    }

    /// Resumes the waiting connections that fit now: in their order, or within their shares.
    pub(super) fn wake_admitted(&mut self) {
        let mut position = 0;
        while let Some(&id) = self.waiting.get(position) {
            let upload = &self.uploads[&id];
            let is_in_turn = position == 0 && self.shares.fits_pool(upload.owner, upload.lacking(), self.pool());
            let fits = is_in_turn || self.may_overtake(upload.owner, upload.lacking());
            let overdraws = !fits && upload.is_slow && upload.granted > 0 && self.overdrawn.is_none();
            if !fits && !overdraws {
                position += 1;
                continue;
            }

            if overdraws {
                self.overdrawn = Some(id);
                self.uploads.entry(id).and_modify(|upload| upload.is_slow = false);
            }
            if position == 0 {
                self.stuck_beats = 0;
            }
            self.waiting.remove(position);
            self.resume(id);
        }
    }

    /// Counts a heartbeat. While connections wait, takes back the bytes that slow senders will not send soon.
    pub(super) fn beat(&mut self) {
        let is_scarce = self.has_waiting();
        for (id, upload) in self.uploads.iter_mut().filter(|(_, upload)| !upload.connection.is_waiting()) {
            let is_late = std::mem::replace(&mut upload.has_seen_beat, true);
            if is_scarce && is_late && self.overdrawn != Some(*id) {
                upload.is_slow = true;
                upload.set_granted(upload.needed().min(upload.granted), &mut self.shares);
            }
        }

        self.wake_admitted();
        self.stuck_beats = if self.has_waiting() { self.stuck_beats.saturating_add(1) } else { 0 };
    }
}

fn upload_of<'a>(uploads: &'a mut BTreeMap<u64, Upload>, connection: &Arc<ConnectionRequests>) -> &'a mut Upload {
    uploads.entry(connection.id).or_insert_with(|| Upload {
        connection: Arc::clone(connection),
        owner: connection.owner(),
        granted: 0,
        arrived: 0,
        has_seen_beat: false,
        is_slow: false,
    })
}
