//! Detects two processes that run as the same node, for example because somebody copied a data directory. Both would
//! vote, so that an acknowledged write could be lost.
//!
//! Each time a node starts, it writes a [`Start`] into its data directory: a number that goes up and a random id. It
//! sends the start to every node that it connects to, and each node remembers the latest start of all others
//! ([`KnownStarts`]). That reveals a copy:
//!
//! * while the original runs, because its connections are open and it keeps sending;
//! * after either of them was started again, because the other's next start does not continue the latest one. For
//!   example, both directories contain start 7, and the original starts again as number 8. When the copy starts, it
//!   also has number 8, but another id. If it starts once more, it lists that other id for number 8;
//! * if the original has written more since the copy was made, because each ping says how far its log reaches.
//!
//! Each connection is checked, so it does not matter how late the copy reaches a node. One case cannot be told from a
//! directory that was moved: a copy that was made after the original's last ping, and is used after that has ended for good.

use meridian_base::{
    error::{Error, ErrorKind},
    key::NodeId,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

/// Most ids of earlier starts that a start lists. If two starts are further apart, only their numbers are compared.
const EARLIER_MAX: usize = 16;
/// When a process is killed, its connections end at once. When its machine fails, they stay open. So a new process
/// waits this long for the old one to fall silent.
const SILENT_AFTER: Duration = Duration::from_millis(1_200);
/// After that wait, the old process counts as running if it sent something within this time. It pings every 250 ms.
const RUNNING_WITHIN: Duration = Duration::from_millis(600);

/// One start of a node's process.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Start {
    /// Number of the start, from 1. 0 for a process without a data directory.
    pub count: u64,
    /// Random id of the process.
    pub process: u64,
    /// Ids of the starts before it, latest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<u64>,
    /// The process has found all frames before this one in its log. 0 if that is unknown.
    #[serde(skip)]
    pub log_next_frame: u64,
}

impl Start {
    /// A start of which only the process id is known.
    #[must_use]
    pub const fn unnumbered(process: u64) -> Self {
        Self { count: 0, process, earlier: Vec::new(), log_next_frame: 0 }
    }

    /// The start after this one.
    #[must_use]
    pub fn next(&self, process: u64) -> Self {
        let last = (self.count > 0).then_some(self.process);
        let earlier = last.into_iter().chain(self.earlier.iter().copied()).take(EARLIER_MAX).collect();
        Self { count: self.count + 1, process, earlier, log_next_frame: 0 }
    }

    /// Whether this start can have followed `known` in the same data directory, or is the same start.
    #[must_use]
    pub fn continues(&self, known: &Self) -> bool {
        if self.process == known.process || self.count == 0 || known.count == 0 {
            return true;
        }
        let Some(between) = self.count.checked_sub(known.count).and_then(|more| more.checked_sub(1)) else {
            return false;
        };
        let listed = usize::try_from(between).ok().and_then(|between| self.earlier.get(between));
        listed.is_none_or(|process| *process == known.process)
    }
}

/// Why a process may not run as the node whose identity it has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Conflict {
    /// Another process runs as this node.
    Running,
    /// Another copy of its data directory was used later.
    Outdated,
    /// Its log is shorter than it was.
    ShortLog,
}

impl Conflict {
    /// The error for the operator. `told_by` is the node that noticed the conflict.
    #[must_use]
    pub fn explain(self, node: NodeId, told_by: NodeId) -> Error {
        let seen_by = if told_by == node { "it answers at its address" } else { "other nodes are in contact with it" };
        let message = match self {
            Self::Running => format!(
                "{node} runs already, as another process ({seen_by}): this data directory is a copy of \
                 one in use; to add a node, start it with an empty data directory; to move {node}, stop the other process \
                 first"
            ),
            Self::Outdated => format!(
                "{told_by} has seen {node} run from another copy of this data directory after this copy was last used: this \
                 one lacks what {node} has promised since, and must not be used; start {node} with the latest copy; if that \
                 is lost, run `meridian node replace {node}` and start with an empty data directory"
            ),
            Self::ShortLog => format!(
                "{node} has told {told_by} of a longer log than this data directory has: it is an old copy, or its disk has \
                 lost data, and must not be used; start {node} with the latest copy; if that is lost, run \
                 `meridian node replace {node}` and start with an empty data directory"
            ),
        };
        Error::new(ErrorKind::IdentityMismatch, message).with(CONFLICT, self.as_str()).with("node", node)
    }

    const fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Outdated => "outdated",
            Self::ShortLog => "short-log",
        }
    }

    /// The conflict that [`Self::explain`] turned into this error.
    #[must_use]
    pub fn of(error: &Error) -> Option<Self> {
        let (_, fact) = error.metadata.iter().find(|(name, _)| name == CONFLICT)?;
        [Self::Running, Self::Outdated, Self::ShortLog].into_iter().find(|conflict| conflict.as_str() == fact)
    }
}

/// Key of the error's metadata that holds the conflict.
const CONFLICT: &str = "conflict";

/// What this node knows of another node's process.
#[derive(Debug, Default)]
struct KnownNode {
    latest: Start,
    /// Goes up when a new process replaces the latest one.
    generation: u64,
    /// Open connections from the latest process.
    connections: usize,
    last_frame: Option<Instant>,
    /// The node has had all frames before this one on its disk.
    log_next_frame: u64,
}

impl KnownNode {
    fn has_had_longer_log(&self, start: &Start) -> bool {
        (1..self.log_next_frame).contains(&start.log_next_frame)
    }

    fn is_running(&self) -> bool {
        self.last_frame.is_some_and(|last_frame| last_frame.elapsed() < RUNNING_WITHIN)
    }
}

/// The latest start of every other node, as far as this node knows.
#[derive(Debug, Default)]
pub struct KnownStarts {
    nodes: Mutex<BTreeMap<NodeId, KnownNode>>,
    /// Notified when a connection has ended.
    ended: Notify,
    /// Notified when a node has a later start.
    changed: Notify,
}

impl KnownStarts {
    /// Continues with the starts that were saved before this node restarted.
    #[must_use]
    pub fn from_saved(latest: BTreeMap<NodeId, Start>) -> Arc<Self> {
        let known = |(node, latest)| (node, KnownNode { latest, ..KnownNode::default() });
        Arc::new(Self { nodes: Mutex::new(latest.into_iter().map(known).collect()), ..Self::default() })
    }

    /// The latest numbered start of every node, to be saved.
    #[must_use]
    pub fn latest(&self) -> BTreeMap<NodeId, Start> {
        let nodes = self.nodes.lock();
        let numbered = nodes.iter().filter(|(_, known)| known.latest.count > 0);
        let without_earlier = |latest: &Start| Start { earlier: Vec::new(), ..latest.clone() };
        numbered.map(|(node, known)| (*node, without_earlier(&known.latest))).collect()
    }

    /// Drops the starts of the nodes that have left the map, unless they are still connected.
    pub fn forget(&self, is_forgotten: &dyn Fn(NodeId) -> bool) {
        let mut nodes = self.nodes.lock();
        let before = nodes.len();
        nodes.retain(|node, known| known.connections > 0 || !is_forgotten(*node));
        if nodes.len() < before {
            self.changed.notify_one();
        }
    }

    /// Notes how far the log of a node reaches on its disk. This is not saved, because an idle node writes nothing.
    pub fn note_log(&self, node: NodeId, next_frame: u64) {
        if let Some(known) = self.nodes.lock().get_mut(&node) {
            known.log_next_frame = known.log_next_frame.max(next_frame);
        }
    }

    /// Waits until [`Self::latest`] has changed.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Checks whether a process may run as `node`. Waits about a second for an earlier process to end. A process
    /// without a data directory tells no id (0) when it announces itself. It may run unless one with a directory runs as `node`.
    ///
    /// # Errors
    /// The conflict.
    pub async fn check(&self, node: NodeId, start: &Start) -> Result<(), Conflict> {
        self.wait_until_allowed(node, start, |_| ()).await
    }

    /// The same check, for a process that has connected. The connection counts as open until the result is dropped.
    ///
    /// # Errors
    /// The conflict.
    pub async fn connect(self: &Arc<Self>, node: NodeId, start: &Start) -> Result<ActiveConnection, Conflict> {
        let connected = self.wait_until_allowed(node, start, |nodes| {
            let known = nodes.entry(node).or_default();
            let is_new = known.latest.process != start.process;
            if is_new {
                *known = KnownNode { latest: start.clone(), generation: known.generation + 1, ..KnownNode::default() };
            }
            known.connections += 1;
            known.last_frame = Some(Instant::now());
            (is_new, known.generation)
        });
        let (is_new, generation) = connected.await?;
        if is_new {
            self.changed.notify_one();
        }
        Ok(ActiveConnection { starts: Arc::clone(self), node, generation })
    }

    /// Waits until no other process runs as `node`, then calls `then`.
    async fn wait_until_allowed<T>(
        &self,
        node: NodeId,
        start: &Start,
        then: impl Fn(&mut BTreeMap<NodeId, KnownNode>) -> T,
    ) -> Result<T, Conflict> {
        let until = Instant::now() + SILENT_AFTER;
        loop {
            let mut ended = std::pin::pin!(self.ended.notified());
            ended.as_mut().enable();
            {
                let mut nodes = self.nodes.lock();
                let is_same =
                    |latest: &Start| latest.process == start.process || (start.process == 0 && latest.count == 0);
                let other = nodes.get(&node).filter(|known| !is_same(&known.latest));
                match other {
                    Some(known) if !start.continues(&known.latest) => return Err(Conflict::Outdated),
                    Some(known) if known.connections > 0 && Instant::now() < until => {}
                    Some(known) if known.connections > 0 && known.is_running() => return Err(Conflict::Running),
                    Some(known) if known.has_had_longer_log(start) => return Err(Conflict::ShortLog),
                    _ => return Ok(then(&mut nodes)),
                }
            }
            let _late = timeout_at(until, ended).await;
        }
    }
}

/// An open connection from the process that runs as a node.
#[derive(Debug)]
pub struct ActiveConnection {
    starts: Arc<KnownStarts>,
    node: NodeId,
    generation: u64,
}

impl ActiveConnection {
    /// Records that a frame has arrived. False if another process has replaced this one.
    pub(super) fn record_frame(&self) -> bool {
        let mut nodes = self.starts.nodes.lock();
        let known = nodes.get_mut(&self.node).filter(|known| known.generation == self.generation);
        known.map(|known| known.last_frame = Some(Instant::now())).is_some()
    }
}

impl Drop for ActiveConnection {
    fn drop(&mut self) {
        if let Some(known) = self.starts.nodes.lock().get_mut(&self.node)
            && known.generation == self.generation
        {
            known.connections -= 1;
        }
        self.starts.ended.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::sleep;

    const NODE: NodeId = NodeId(3);

    #[test]
    fn a_copied_data_directory_does_not_continue_the_latest_start() {
        let first = Start::default().next(11);
        let second = first.next(12);
        assert_eq!((second.count, second.earlier.as_slice()), (2, [11].as_slice()));
        assert!(second.continues(&first) && second.continues(&second) && !first.continues(&second));
        // Both began with the same directory.
        let (original, copy) = (second.next(13), second.next(99));
        assert!(!original.continues(&copy) && !copy.continues(&original));
        assert!(!copy.next(100).continues(&original), "its number is higher, but it has other earlier starts");
        assert!(original.next(14).next(15).continues(&second), "a start may be unknown");
        let much_later = (100..200).fold(original, |start, process| start.next(process));
        assert!(much_later.continues(&second) && much_later.earlier.len() == EARLIER_MAX);
        let last = Start { count: u64::MAX, ..Start::unnumbered(8) };
        assert!(!second.continues(&last), "the highest number that another node can send");
        assert!(Start::unnumbered(7).continues(&second) && second.continues(&Start::unnumbered(7)));
    }

    #[test]
    fn a_conflict_can_be_read_from_its_error() {
        for conflict in [Conflict::Running, Conflict::Outdated, Conflict::ShortLog] {
            assert_eq!(Conflict::of(&conflict.explain(NODE, NodeId(1))), Some(conflict));
        }
        assert_eq!(Conflict::of(&Error::new(ErrorKind::IdentityMismatch, "another one")), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_second_process_is_refused_until_the_first_is_silent_or_has_ended() {
        let starts = KnownStarts::from_saved(BTreeMap::new());
        let (original, copy) = (Start::unnumbered(1), Start::unnumbered(2));
        let connection = starts.connect(NODE, &original).await.unwrap();
        let pings = async {
            loop {
                sleep(Duration::from_millis(250)).await;
                assert!(connection.record_frame());
            }
        };
        tokio::select! {
            biased;
            refused = starts.connect(NODE, &copy) => assert_eq!(refused.unwrap_err(), Conflict::Running),
            () = pings => {}
        }
        assert!(starts.connect(NODE, &original).await.is_ok(), "the running process may open more connections");
        // The machine fails: nothing arrives any more.
        let began = Instant::now();
        let second = starts.connect(NODE, &copy).await.unwrap();
        assert_eq!(began.elapsed(), SILENT_AFTER);
        assert!(!connection.record_frame() && second.record_frame(), "late frames of the old process do not count");
        drop(connection);
        // The process is killed: its connections end.
        let (began, third) = (Instant::now(), Start::unnumbered(3));
        let ends = async {
            sleep(Duration::from_millis(10)).await;
            drop(second);
        };
        let (connected, ()) = tokio::join!(starts.connect(NODE, &third), ends);
        assert!(connected.is_ok() && began.elapsed() == Duration::from_millis(10));
    }

    #[tokio::test(start_paused = true)]
    async fn a_later_process_needs_the_log_that_the_node_has_had() {
        let starts = KnownStarts::from_saved(BTreeMap::new());
        let original = Start { log_next_frame: 10, ..Start::default().next(1) };
        drop(starts.connect(NODE, &original).await.unwrap());
        starts.note_log(NODE, 20);
        assert!(starts.connect(NODE, &original).await.is_ok(), "its own log has grown");

        let later = |log_next_frame| Start { log_next_frame, ..original.next(2) };
        assert_eq!(starts.connect(NODE, &later(19)).await.unwrap_err(), Conflict::ShortLog);
        assert_eq!(starts.check(NODE, &later(0)).await, Ok(()), "0.8 does not tell its log");
        assert!(starts.connect(NODE, &later(20)).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn known_starts_survive_a_restart() {
        let starts = KnownStarts::from_saved(BTreeMap::new());
        let backup = Start::default().next(1);
        let latest = backup.next(2);
        drop(starts.connect(NODE, &latest).await.unwrap());
        starts.changed().await;
        let restarted = KnownStarts::from_saved(starts.latest());
        assert_eq!(restarted.check(NODE, &backup.next(3)).await, Err(Conflict::Outdated));
        assert_eq!(restarted.check(NODE, &latest.next(4)).await, Ok(()));
        assert_eq!(restarted.check(NODE, &latest.next(5)).await, Ok(()), "a check does not record the start");
    }
}
