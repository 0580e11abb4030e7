//! What a coordinator knows of busy rows, and the order in which it asks the parts of a transaction because of that.
//!
//! Without contention, all parts are asked at once. A part that meets a lock is refused, and the attempt is aborted. That part then
//! counts as *contended*, and so does each part that writes the same row in the next moments:
//!
//! 1. The contended parts are prepared one after the other, by keyspace and position. Each waits in the queue of its leader.
//! 2. The other parts are asked at once, and do not wait.
//! 3. If the anchor is the last of the contended parts, it skips step 1, and [commits last](meridian_kv::Step).
//!
//! All transactions wait in the same order, so none waits for another that waits for it. Step 3 can break that order, and therefore
//! waits only briefly. Each refusal adds a contended part, and the queues serve the oldest transaction first, so none starves.

use bytes::Bytes;
use meridian_base::key::{KeyspaceId, Version};
use meridian_kv as kv;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::time::Instant;

/// A row counts as busy for this long after a transaction has met its lock, or has written it beside another one.
const BUSY_FOR: Duration = Duration::from_millis(250);
/// The age of a write that has ended at a lock is kept for this long. Its router pauses 200 ms at most before it repeats the write.
const AGE_KEPT_FOR: Duration = Duration::from_secs(2);
/// Most busy rows, and most writes whose age is kept.
const REMEMBERED_MAX: usize = 4_096;
/// An anchor that has refused this often waits in the queue, and no longer commits last.
const ANCHOR_REFUSALS_MAX: u32 = 3;

type Row = (KeyspaceId, Bytes);
/// A client and the sequence of its write.
type Caller = (u128, u64);

/// What one transaction has met so far.
#[derive(Debug)]
pub(super) struct Contention {
    /// When it has first reached this coordinator.
    pub(super) since: Version,
    /// The heads of the parts that were refused.
    refused: BTreeSet<Row>,
    anchor_refusals: u32,
    /// The busy rows that it writes, by their positions in the request.
    busy: BTreeMap<u32, Arc<()>>,
}

/// The order in which the parts of one attempt are asked.
#[derive(PartialEq, Eq, Debug, Default)]
pub(super) struct Order {
    pub(super) queued: Vec<usize>,
    pub(super) at_once: Vec<usize>,
    /// Then the anchor is in neither list.
    pub(super) commits_last: bool,
}

impl Contention {
    const fn new(since: Version) -> Self {
        Self { since, refused: BTreeSet::new(), anchor_refusals: 0, busy: BTreeMap::new() }
    }

    /// Notes that a part was refused. Returns whether the next attempt treats it in another way.
    pub(super) fn note_refusal(&mut self, outline: &kv::Outline, part: usize) -> bool {
        let kv::Part { keyspace, head, .. } = &outline.parts[part];
        self.anchor_refusals = self.anchor_refusals.saturating_add(u32::from(part == 0));
        let is_new = self.refused.insert((*keyspace, head.clone()));
        is_new || part == 0 && self.anchor_refusals <= ANCHOR_REFUSALS_MAX
    }

    pub(super) fn is_contended(&self, part: &kv::Part) -> bool {
        let was_refused = |(keyspace, head): &Row| *keyspace == part.keyspace && part.span.contains(head);
        self.refused.iter().any(was_refused) || part.items.iter().any(|item| self.busy.contains_key(item))
    }

    pub(super) fn order(&self, parts: &[kv::Part], may_commit_last: bool) -> Order {
        let (mut queued, at_once): (Vec<usize>, _) =
            (0..parts.len()).partition(|part| self.is_contended(&parts[*part]));
        queued.sort_by_key(|part| (parts[*part].keyspace, &parts[*part].head));

        let may_commit_last = may_commit_last && parts.len() > 1 && self.anchor_refusals < ANCHOR_REFUSALS_MAX;
        let commits_last = queued.pop_if(|part| *part == 0 && may_commit_last).is_some();
        Order { queued, at_once, commits_last }
    }
}

/// What the coordinators of one node remember together.
#[derive(Debug, Default)]
pub(super) struct BusyRows {
    /// Most transactions look only at this.
    has_any: AtomicBool,
    remembered: Mutex<Remembered>,
}

#[derive(Debug, Default)]
struct Remembered {
    /// Each transaction that writes the row holds a clone of the `Arc`.
    rows: BTreeMap<Row, (Instant, Arc<()>)>,
    paused: BTreeMap<Caller, (Instant, Contention)>,
    pruned_at: Option<Instant>,
}

impl Remembered {
    fn prune(&mut self, now: Instant) {
        if self.pruned_at.is_none_or(|last| now >= last + BUSY_FOR) {
            self.pruned_at = Some(now);
            self.rows.retain(|_, (until, writers)| now < *until || Arc::strong_count(writers) > 1);
            self.paused.retain(|_, (until, _)| now < *until);
        }
    }
}

fn caller_of(write: &kv::Write) -> Option<Caller> {
    write.session.map(|session| (session.client, session.sequence))
}

impl BusyRows {
    /// Returns what is known of a write that has just arrived. `stamp` is the time of this node.
    pub(super) fn begin(&self, write: &kv::Write, homes: &kv::Homes, stamp: Version) -> Contention {
        if !self.has_any.load(Ordering::Relaxed) {
            return Contention::new(stamp);
        }

        let now = Instant::now();
        let mut remembered = self.remembered.lock();
        remembered.prune(now);
        let paused = caller_of(write).and_then(|caller| remembered.paused.remove(&caller));
        let mut contention = paused.map_or_else(|| Contention::new(stamp), |(_, contention)| contention);

        // A row that commits last is never locked. So only concurrent writers show that it is still busy.
        for ((at, item), home) in (0..).zip(write.op.items()).zip(&homes.items) {
            if let Some((until, writers)) = remembered.rows.get_mut(&(home.keyspace, item.key.clone())) {
                if Arc::strong_count(writers) > 1 {
                    *until = now + BUSY_FOR;
                }
                if now < *until {
                    contention.busy.insert(at, Arc::clone(writers));
                }
            }
        }
        self.has_any.store(!remembered.rows.is_empty() || !remembered.paused.is_empty(), Ordering::Relaxed);
        contention
    }

    /// Notes that a transaction has met a lock on this row.
    pub(super) fn note_lock(&self, keyspace: KeyspaceId, key: &[u8]) {
        let until = Instant::now() + BUSY_FOR;
        let mut remembered = self.remembered.lock();
        if remembered.rows.len() < REMEMBERED_MAX {
            let row = (keyspace, Bytes::copy_from_slice(key));
            remembered.rows.entry(row).or_insert_with(|| (until, Arc::default())).0 = until;
            self.has_any.store(true, Ordering::Relaxed);
        }
    }

    /// Keeps the age of a write that its router will send again.
    pub(super) fn pause(&self, write: &kv::Write, contention: &Contention) {
        let Some(caller) = caller_of(write) else { return };
        // Copies, because a slice would keep the whole request in memory.
        let refused =
            contention.refused.iter().map(|(keyspace, head)| (*keyspace, Bytes::copy_from_slice(head))).collect();
        let kept = Contention { refused, busy: BTreeMap::new(), ..*contention };

        let mut remembered = self.remembered.lock();
        if remembered.paused.len() < REMEMBERED_MAX {
            remembered.paused.insert(caller, (Instant::now() + AGE_KEPT_FOR, kept));
            self.has_any.store(true, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_base::key::{Layout, PartitionId, Span};
    use tokio::time::sleep;

    const KEYSPACE: KeyspaceId = KeyspaceId(1);

    /// A batch that writes these keys, each in a partition of its own.
    fn batch(keys: &str, sequence: u64) -> (kv::Write, kv::Homes, kv::Outline) {
        let item = |key: u8| kv::Item {
            key: vec![key].into(),
            condition: kv::Condition::Any,
            action: kv::Action::Put { value: Bytes::new() },
            return_previous: false,
        };
        let session = kv::WriteId { client: 1, opened: 1, sequence, acknowledged_below: 0, is_part: false };
        let write = kv::Write { session: Some(session), op: kv::Op::Batch(keys.bytes().map(item).collect()) };
        let home = kv::Home { keyspace: KEYSPACE, layout: Layout::Ordered };
        let homes = kv::Homes { items: vec![home; keys.len()], ..Default::default() };
        let plan = kv::Plan::new(&write, &homes, 1, |_, at| Some((PartitionId(at[0].into()), Span::all()))).unwrap();
        (write, homes, plan.outline)
    }

    fn order(keys: &str, refused: &[usize]) -> (Vec<usize>, Vec<usize>, bool) {
        let (_, _, outline) = batch(keys, 1);
        let mut contention = Contention::new(1);
        refused.iter().for_each(|part| _ = contention.note_refusal(&outline, *part));
        let Order { queued, at_once, commits_last } = contention.order(&outline.parts, true);
        (queued, at_once, commits_last)
    }

    #[test]
    fn contended_parts_wait_in_the_order_of_their_keys() {
        assert_eq!(order("mza", &[]), (vec![], vec![0, 1, 2], false));
        assert_eq!(order("mza", &[1, 2]), (vec![2, 1], vec![0], false));
        assert_eq!(order("mza", &[0]), (vec![], vec![1, 2], true));
        assert_eq!(order("mza", &[0, 2]), (vec![2], vec![1], true));
        assert_eq!(order("mza", &[0, 1]), (vec![0, 1], vec![2], false), "it would wait for m while it holds z");
        assert_eq!(order("mza", &[0, 0, 0]), (vec![0], vec![1, 2], false));
    }

    #[tokio::test(start_paused = true)]
    async fn a_row_stays_busy_only_while_its_writers_overlap() {
        let rows = BusyRows::default();
        let (write, homes, outline) = batch("ab", 1);
        let is_busy = |contention: &Contention| contention.is_contended(&outline.parts[0]);
        rows.note_lock(KEYSPACE, b"a");

        let mut earlier = rows.begin(&write, &homes, 1);
        for _ in 0..10 {
            sleep(BUSY_FOR / 2).await;
            earlier = rows.begin(&write, &homes, 1);
            assert!(is_busy(&earlier) && !earlier.is_contended(&outline.parts[1]));
        }
        drop(earlier);

        for expected in [true, false, false] {
            sleep(BUSY_FOR * 2 / 3).await;
            assert_eq!(is_busy(&rows.begin(&write, &homes, 1)), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_repeated_write_keeps_its_age_and_its_contended_parts() {
        let rows = BusyRows::default();
        let (write, homes, outline) = batch("ab", 1);
        let mut first = rows.begin(&write, &homes, 10);
        first.note_refusal(&outline, 1);
        rows.pause(&write, &first);

        assert_eq!(rows.begin(&batch("ab", 2).0, &homes, 20).since, 20);
        let again = rows.begin(&write, &homes, 30);
        assert!(again.since == 10 && again.is_contended(&outline.parts[1]));
    }
}
