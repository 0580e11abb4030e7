//! Sessions: remembers the answers to each client's writes, so that a write which is sent twice is applied once.
//!
//! A client numbers its writes 1, 2, 3, … (the *sequence*). When a write arrives, [`Sessions::recall`] looks for an
//! answer under its sequence. If there is one, the write is a repetition and gets the same answer. If not,
//! [`Sessions::admit`] decides whether the write is surely new. Memory is bounded, so answers and whole clients are
//! forgotten. Two numbers say which writes this can concern:
//!
//! * the *floor* of a client: answers to sequences below it may have been forgotten;
//! * the *horizon* of the table: clients that opened their session at or before it may have been forgotten.
//!
//! The parts of a deletion have one sequence in all partitions ([`WriteId::is_part`]). A merge brings several of them
//! together, so there can be an answer to each part under one sequence. Their fingerprints tell them apart. The *items* of a
//! batch that is not atomic are parts, too. One batch can have thousands, so only their bytes are limited.
//!
//! A write below the floor may have been applied already, and so may a write of an unknown client that opened its
//! session at or before the horizon. Both are refused with [`Refusal::SessionExpired`].
//!
//! Invariants:
//! * a sequence at or above its client's floor is either remembered or was never applied;
//! * if a client is not in the table and opened its session after the horizon, none of its writes has been applied
//!   here;
//! * so a write that is neither remembered nor refused is new.
//!
//! The table is part of the replicated state, and replicas must forget the same answers at the same log entry. So no
//! clock is read: the time is the partition's last version. The limits are stored with the state. A constant of this
//! file may only change together with the command format.

use super::codec::{DecodeError, Reader, mix, put_u64, put_varint};
use super::item::WriteId;
use super::reply::{self, Answer, Effect, Refusal};
use super::upkeep_quota::UpkeepQuota;
use meridian_base::plant::{Bug, planted};
use meridian_base::{
    effort, invariant,
    key::{Version, version_at},
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// How far ahead of the partition's time the opening time of a session may be. When a client is forgotten, the horizon
/// rises to its opening time. Without this limit a wrong clock could raise the horizon above the sessions of all other
/// clients.
pub const SESSION_AHEAD_MAX_MS: u64 = 5 * 60 * 1000;

/// The time of a client's last use is updated only when it is older than this. So most writes do not touch `by_use`.
const LAST_USED_GRAIN_MS: u64 = 1000;

/// Bytes that an answer counts besides its keys and values. It decides which answers are forgotten, and replicas of
/// different builds must agree on that. So it is a fixed number, and not the size of a type, which may change.
const ANSWER_BYTES: u64 = 128;

/// A client with answers to items may have this many times [`SessionLimits::session_bytes_max`]: about 20,000 items.
const ITEMS_BYTES_FACTOR: u64 = 2;

/// How much one partition remembers of its clients. Part of the replicated state: equal on every replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SessionLimits {
    /// Most clients. Beyond this the least recently used one is forgotten. At least 1.
    pub sessions_max: u64,
    /// Most answers of one client. Beyond this the one with the lowest sequence is forgotten. At least 1.
    pub replies_per_session_max: u64,
    /// Most bytes of answers of one client. Beyond this those with the lowest sequences are forgotten. A single answer
    /// can be larger if it has previous rows (`return_previous`). It is not remembered, and a repetition of that write
    /// is refused with [`Refusal::SessionExpired`].
    pub session_bytes_max: u64,
    /// Most bytes of answers of all clients. Beyond this the least recently used clients are forgotten.
    pub bytes_max: u64,
    /// A client that has not written for this many milliseconds, by the partition's time, is forgotten.
    pub idle_ms_max: u64,
}

impl Default for SessionLimits {
    fn default() -> Self {
        Self {
            sessions_max: 16_384,
            replies_per_session_max: 4_096,
            session_bytes_max: 2 << 20,
            bytes_max: 32 << 20,
            idle_ms_max: 60 * 60 * 1000,
        }
    }
}

impl SessionLimits {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.sessions_max);
        put_varint(out, self.replies_per_session_max);
        put_varint(out, self.session_bytes_max);
        put_varint(out, self.bytes_max);
        put_varint(out, self.idle_ms_max);
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            sessions_max: reader.varint()?,
            replies_per_session_max: reader.varint()?,
            session_bytes_max: reader.varint()?,
            bytes_max: reader.varint()?,
            idle_ms_max: reader.varint()?,
        })
    }
}

/// Clients by their ids. A snapshot shares them with the session table. If a client writes while the snapshot is taken,
/// the table copies that client first.
pub(super) type Clients = BTreeMap<u128, Arc<Client>>;

/// What the partition remembers of one client.
#[derive(Clone, Debug)]
pub(super) struct Client {
    /// When it opened its session.
    opened: Version,
    /// Sequences below this are refused: they may have been applied and forgotten.
    floor: u64,
    last_used: Version,
    bytes: u64,
    /// How many of the answers are those to items.
    items: u64,
    /// In ascending order of sequences and fingerprints, all at or above `floor`. Only parts share a sequence.
    answers: VecDeque<Remembered>,
}

/// The answer to one write.
#[derive(Clone, Debug)]
struct Remembered {
    sequence: u64,
    /// Fingerprint of the operation; see [`Entry`](super::Entry).
    fingerprint: u64,
    answer: Answer,
    /// Whether it answers an item of a batch that is not atomic.
    is_item: bool,
}

impl Remembered {
    fn bytes(&self) -> u64 {
        ANSWER_BYTES + reply::heap_bytes(&self.answer)
    }

    fn is_part(&self) -> bool {
        self.is_item || matches!(&self.answer, Ok(Effect::DeleteRange(deleted)) if deleted.is_part)
    }

    /// Whether both are parts of one request.
    fn is_beside(&self, other: &Self) -> bool {
        self.is_part() && other.is_part() && self.fingerprint != other.fingerprint
    }

    fn digest(&self, client: u128) -> u64 {
        let client = mix((client >> 64) as u64) ^ client as u64;
        mix(mix(client ^ mix(self.sequence)) ^ self.fingerprint)
    }
}

/// Sums over all answers of all clients.
#[derive(Clone, Copy, Debug, Default)]
struct Totals {
    bytes: u64,
    digest: u64,
}

/// The clients of a partition and the answers to their writes.
#[derive(Clone, Debug)]
pub(super) struct Sessions {
    limits: SessionLimits,
    clients: Clients,
    /// Time of last use and id of each client, least recently used first.
    by_use: BTreeSet<(Version, u128)>,
    horizon: Version,
    totals: Totals,
}

impl Sessions {
    pub(super) fn new(limits: SessionLimits, horizon: Version) -> Self {
        Self { limits, clients: BTreeMap::new(), by_use: BTreeSet::new(), horizon, totals: Totals::default() }
    }

    pub(super) fn limits(&self) -> &SessionLimits {
        &self.limits
    }

    /// Clients that opened their session at or before this may have been forgotten.
    pub(super) fn horizon(&self) -> Version {
        self.horizon
    }

    /// Number of clients.
    pub(super) fn len(&self) -> usize {
        self.clients.len()
    }

    /// Bytes of all answers.
    pub(super) fn bytes(&self) -> u64 {
        self.totals.bytes
    }

    /// A number that almost surely differs between different tables.
    pub(super) fn digest(&self) -> u64 {
        mix(self.totals.digest ^ mix(self.horizon ^ mix(self.clients.len() as u64)))
    }

    pub(super) fn clients(&self) -> &Clients {
        &self.clients
    }

    /// Asserts that the sums and the order of use agree with the clients.
    pub(super) fn audit(&self) {
        for (id, client) in &self.clients {
            client.audit();
            invariant!(self.by_use.contains(&(client.last_used, *id)), "each client is in the order of use");
        }
        invariant!(self.by_use.len() == self.clients.len(), "only known clients are in the order of use");
        let bytes: u64 = self.clients.values().map(|client| client.bytes).sum();
        invariant!(self.totals.bytes == bytes, "the counted bytes are those of the clients");
    }

    /// Whether an answer to an item of a batch is remembered.
    pub(super) fn has_items(&self) -> bool {
        self.clients.values().any(|client| client.items > 0)
    }

    /// The answer that an earlier attempt of this write got, or a refusal if its sequence was used for another write.
    /// `None` if no answer is remembered.
    pub(super) fn recall(&mut self, session: &WriteId, fingerprint: u64, now: Version) -> Option<Answer> {
        let answer = self.clients.get(&session.client)?.recall(session, fingerprint)?;
        if matches!(answer, Err(Refusal::SequenceReused { .. })) {
            return Some(answer);
        }
        let client = Arc::make_mut(self.clients.get_mut(&session.client).expect("it was found above"));
        client.touch(session.client, now, &mut self.by_use);
        client.raise_floor(session.client, session.acknowledged_below, &mut self.totals);
        Some(answer)
    }

    /// Refuses a write for which [`Self::recall`] found no answer, unless it is surely new.
    pub(super) fn admit(&self, session: &WriteId, now: Version) -> Result<(), Refusal> {
        let known = self.clients.get(&session.client);
        let floor = known.map_or(1, |client| client.floor).max(session.acknowledged_below);
        let below = session.sequence < floor && !planted(Bug::LateDuplicateApplied);
        if below || (known.is_none() && session.opened <= self.horizon) {
            return Err(Refusal::SessionExpired { horizon: self.horizon });
        }
        if known.is_none() && session.opened > now.saturating_add(version_at(SESSION_AHEAD_MAX_MS)) {
            return Err(Refusal::SessionAhead { opened: session.opened });
        }
        Ok(())
    }

    /// Remembers the answer to an admitted write, then forgets answers and clients beyond the limits.
    pub(super) fn record(&mut self, session: &WriteId, fingerprint: u64, answer: Answer, now: Version) {
        let id = session.client;
        if planted(Bug::LateDuplicateApplied) && self.clients.get(&id).is_some_and(|c| session.sequence < c.floor) {
            return; // A snapshot with an answer below the floor could not be restored.
        }
        let client = Arc::make_mut(self.clients.entry(id).or_insert_with(|| {
            self.by_use.insert((now, id));
            let answers = VecDeque::with_capacity(1);
            Arc::new(Client { opened: session.opened, floor: 1, last_used: now, bytes: 0, items: 0, answers })
        }));
        let is_item = session.is_part && !matches!(answer, Ok(Effect::DeleteRange(_)));
        let (bytes, bytes_max) = (reply::heap_bytes(&answer), self.limits.session_bytes_max.min(self.limits.bytes_max));
        // Otherwise the previous rows of one batch would push out the answers to batches that are still under way.
        let too_large =
            bytes > bytes_max || is_item && reply::has_previous(&answer) && client.bytes + bytes > bytes_max;
        let answer = if too_large { Err(Refusal::SessionExpired { horizon: self.horizon }) } else { answer };
        client.remember(id, Remembered { sequence: session.sequence, fingerprint, answer, is_item }, &mut self.totals);
        client.touch(id, now, &mut self.by_use);
        client.raise_floor(id, session.acknowledged_below, &mut self.totals);
        client.trim(id, &self.limits, is_item.then_some(session.sequence), &mut self.totals);
        self.evict_beyond_limits(id);
    }

    /// When the least recently used client last wrote. `None` if there is no client.
    pub(super) fn oldest_use(&self) -> Option<Version> {
        self.by_use.first().map(|(last_used, _)| *last_used)
    }

    /// Forgets clients that have not written for too long. Returns whether the quota was too small for all of them.
    pub(super) fn expire(&mut self, now: Version, mut quota: UpkeepQuota) -> bool {
        while let Some((last_used, id)) = self.by_use.first().copied() {
            if last_used.saturating_add(version_at(self.limits.idle_ms_max)) >= now {
                return false;
            }
            if !quota.is_left() {
                return true;
            }
            quota.take(self.clients[&id].bytes);
            self.evict(id);
        }
        false
    }

    /// Adds the clients of a neighbouring partition that is merged into this one. Afterwards no write that either side
    /// may have applied counts as new.
    pub(super) fn merge(&mut self, other: Self) {
        // Suppose that one side knows a client and the other does not, and that the client opened its session at or
        // before the other side's horizon. Then the other side may have applied writes of this client, and forgotten
        // them with the client. If the merged table knew the client, it would take repetitions of those writes for new
        // writes. So it must not know the client. The merged horizon is that of both sides, so writes of the client are
        // refused.
        let maybe_forgotten = |known_by: &Self, other: &Self| -> BTreeSet<u128> {
            let unknown = |id: &&u128| !other.clients.contains_key(id);
            let before_horizon = |id: &u128| known_by.clients[id].opened <= other.horizon;
            known_by.clients.keys().filter(unknown).copied().filter(before_horizon).collect()
        };
        let (evicted, skipped) = (maybe_forgotten(self, &other), maybe_forgotten(&other, self));
        self.horizon = self.horizon.max(other.horizon);
        for id in evicted {
            self.evict(id);
        }
        for (id, client) in other.clients {
            if !skipped.contains(&id) {
                self.merge_client(id, Arc::unwrap_or_clone(client));
            }
        }
        self.evict_beyond_limits(0);
    }

    fn merge_client(&mut self, id: u128, theirs: Client) {
        let Some(mine) = self.clients.get(&id).cloned() else {
            let mut client = Client { bytes: 0, items: 0, answers: VecDeque::new(), ..theirs.clone() };
            for remembered in theirs.answers {
                client.remember(id, remembered, &mut self.totals);
            }
            self.by_use.insert((client.last_used, id));
            self.clients.insert(id, Arc::new(client));
            return;
        };
        if mine.opened != theirs.opened {
            // Ids are random, so this is one client that has opened two sessions under one id. Both are forgotten.
            self.horizon = self.horizon.max(theirs.opened);
            self.evict(id);
            return;
        }
        let client = Arc::make_mut(self.clients.get_mut(&id).expect("it was found above"));
        client.raise_floor(id, theirs.floor, &mut self.totals);
        // If the two sides were one partition before a split, both have the answers from that time.
        let new = |remembered: &Remembered| {
            remembered.sequence >= client.floor
                && client
                    .answer_like(remembered.sequence, remembered.fingerprint)
                    .is_none_or(|known| known.is_beside(remembered))
        };
        for remembered in theirs.answers.into_iter().filter(new).collect::<Vec<_>>() {
            client.remember(id, remembered, &mut self.totals);
        }
        if theirs.last_used > client.last_used {
            self.by_use.remove(&(client.last_used, id));
            self.by_use.insert((theirs.last_used, id));
            client.last_used = theirs.last_used;
        }
        client.trim(id, &self.limits, None, &mut self.totals);
    }

    /// Forgets the least recently used clients until the table is within the limits, but never the client `current`.
    /// A merge has no such client and passes 0, which is nobody's id, as ids are random.
    fn evict_beyond_limits(&mut self, current: u128) {
        while self.clients.len() as u64 > self.limits.sessions_max || self.totals.bytes > self.limits.bytes_max {
            match self.by_use.iter().find(|(_, id)| *id != current) {
                Some((_, id)) => self.evict(*id),
                None => return,
            }
        }
    }

    /// Forgets a client, and raises the horizon so that its writes are refused from now on.
    fn evict(&mut self, id: u128) {
        let client = self.clients.remove(&id).expect("every client in the order of use is known");
        self.by_use.remove(&(client.last_used, id));
        self.horizon = self.horizon.max(client.opened);
        self.totals.bytes -= client.bytes;
        effort::spend(client.bytes.max(effort::ROW_BYTES_MIN));
        for remembered in &client.answers {
            self.totals.digest = self.totals.digest.wrapping_sub(remembered.digest(id));
        }
    }

    /// Reads a client from a snapshot, in the encoding of [`Client::encode`], and adds it.
    pub(super) fn restore(&mut self, reader: &mut Reader<'_>) -> Result<(), DecodeError> {
        let id = u128::from_be_bytes(reader.array()?);
        let (opened, floor, last_used) = (reader.u64()?, reader.varint()?, reader.u64()?);
        let count = reader.count()?;
        let mut client = Client { opened, floor, last_used, bytes: 0, items: 0, answers: VecDeque::new() };
        for _ in 0..count {
            let (sequence, fingerprint) = (reader.varint()?, reader.u64()?);
            let (answer, is_item) = reply::decode_remembered(reader)?;
            let remembered = Remembered { sequence, fingerprint, answer, is_item };
            let follows = |before: &Remembered| {
                before.sequence < sequence
                    || (before.sequence == sequence
                        && before.fingerprint < fingerprint
                        && before.is_beside(&remembered))
            };
            if sequence < floor || !client.answers.back().is_none_or(follows) {
                return reader.fail("answers of a session out of order");
            }
            client.remember(id, remembered, &mut self.totals);
        }
        self.by_use.insert((last_used, id));
        if self.clients.insert(id, Arc::new(client)).is_some() {
            return reader.fail("a session comes twice");
        }
        Ok(())
    }
}

impl Client {
    fn audit(&self) {
        let answers = || self.answers.iter();
        let order = answers().map(|answer| (answer.sequence, answer.fingerprint));
        invariant!(order.is_sorted_by(|one, next| one < next), "answers are in order, and each write has one");
        invariant!(answers().all(|answer| answer.sequence >= self.floor), "no answer lies below the floor");
        invariant!(self.bytes == answers().map(Remembered::bytes).sum::<u64>(), "the bytes of answers are counted");
        invariant!(self.items == answers().filter(|answer| answer.is_item).count() as u64, "items are counted");
    }

    /// See [`Sessions::recall`].
    fn recall(&self, session: &WriteId, fingerprint: u64) -> Option<Answer> {
        let reused = Some(Err(Refusal::SequenceReused { sequence: session.sequence }));
        if self.opened != session.opened {
            return reused;
        }
        match self.answer_like(session.sequence, fingerprint)? {
            same if same.fingerprint == fingerprint => Some(same.answer.clone()),
            other if session.is_part && other.is_part() => None,
            _ => reused,
        }
    }

    fn remember(&mut self, id: u128, remembered: Remembered, totals: &mut Totals) {
        self.bytes += remembered.bytes();
        self.items += u64::from(remembered.is_item);
        totals.bytes += remembered.bytes();
        totals.digest = totals.digest.wrapping_add(remembered.digest(id));
        let index = self.index_of(remembered.sequence, remembered.fingerprint);
        self.answers.insert(index, remembered);
    }

    /// Index of the first answer that does not come before one with this sequence and fingerprint.
    fn index_of(&self, sequence: u64, fingerprint: u64) -> usize {
        // Sequences arrive nearly in order, so most are higher than all before. Checking that first avoids a search
        // that waits for memory.
        match self.answers.back() {
            Some(last) if last.sequence < sequence => self.answers.len(),
            _ => self.answers.partition_point(|other| (other.sequence, other.fingerprint) < (sequence, fingerprint)),
        }
    }

    /// An answer with this sequence: the one with this fingerprint, if there is one.
    fn answer_like(&self, sequence: u64, fingerprint: u64) -> Option<&Remembered> {
        let index = self.index_of(sequence, fingerprint);
        let at = |index: usize| self.answers.get(index).filter(|remembered| remembered.sequence == sequence);
        at(index).or_else(|| at(index.checked_sub(1)?))
    }

    /// Notes that the client was used at `now`.
    fn touch(&mut self, id: u128, now: Version, by_use: &mut BTreeSet<(Version, u128)>) {
        if now.saturating_sub(self.last_used) >= version_at(LAST_USED_GRAIN_MS) {
            by_use.remove(&(self.last_used, id));
            by_use.insert((now, id));
            self.last_used = now;
        }
    }

    /// Forgets the answers to sequences below `floor`, which are refused from now on.
    fn raise_floor(&mut self, id: u128, floor: u64, totals: &mut Totals) {
        if floor <= self.floor {
            return;
        }
        self.floor = floor;
        while self.answers.front().is_some_and(|lowest| lowest.sequence < floor) {
            let lowest = self.answers.pop_front().expect("there is a front");
            self.bytes -= lowest.bytes();
            self.items -= u64::from(lowest.is_item);
            totals.bytes -= lowest.bytes();
            totals.digest = totals.digest.wrapping_sub(lowest.digest(id));
        }
        // Gives memory back once the client has acknowledged a burst of writes.
        if self.answers.len() < self.answers.capacity() / 4 {
            self.answers.shrink_to(self.answers.len() * 2);
        }
    }

    /// Forgets the answers with the lowest sequences until the client is within the limits. The batch with the sequence
    /// `under_way` stays as long as it fits into the table, because its other items would be refused otherwise.
    fn trim(&mut self, id: u128, limits: &SessionLimits, under_way: Option<u64>, totals: &mut Totals) {
        let bytes_max = |items| {
            let factor = if items > 0 { ITEMS_BYTES_FACTOR } else { 1 };
            limits.session_bytes_max.saturating_mul(factor).min(limits.bytes_max)
        };
        while self.answers.len() as u64 - self.items > limits.replies_per_session_max.max(1)
            || (self.bytes > bytes_max(self.items) && self.answers.len() > 1)
        {
            let lowest = self.answers.front().expect("there are several").sequence;
            if Some(lowest) == under_way && self.bytes <= limits.bytes_max {
                return;
            }
            self.raise_floor(id, lowest + 1, totals);
        }
    }

    pub(super) fn encode(&self, id: u128, out: &mut Vec<u8>) {
        out.extend_from_slice(&id.to_be_bytes());
        put_u64(out, self.opened);
        put_varint(out, self.floor);
        put_u64(out, self.last_used);
        put_varint(out, self.answers.len() as u64);
        for remembered in &self.answers {
            put_varint(out, remembered.sequence);
            put_u64(out, remembered.fingerprint);
            reply::encode_remembered(&remembered.answer, remembered.is_item, out);
        }
    }
}
