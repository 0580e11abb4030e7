//! Asks another node for all groups at once whether its replicas still follow their leaders here.
//!
//! One message is under way to each node, or [some](super::overlap) on a long link. Questions that come meanwhile share the
//! next one. So the cost of the checks depends on the number of nodes, and not on the number of groups.
//!
//! Invariants:
//! * a question is answered only by a message that was sent after it was asked;
//! * a question is answered within [`SharedChecks::answer_time_max`]. Without an answer of the other node, the answer is no.

use crate::{
    network::messages::{self, Address, Status},
    reads::overlap::Overlap,
    types::Vote,
};
use meridian_base::{
    key::NodeId,
    plant::{Bug, planted},
};
use meridian_env as env;
use meridian_transport::{Kind, endpoint::Endpoint};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::sync::oneshot;

/// How long a voter may take to say yes, besides two round trips. Afterwards the leader sends heartbeats instead.
pub(crate) const VOTER_DEADLINE: Duration = Duration::from_millis(25);
/// Most questions that wait for the next message to one node.
const WAITING_MAX: usize = 1 << 14;
/// A message with this many questions is not held back for more of them on a busy node.
const COLLECTED_QUESTIONS: usize = 32;

/// The replica that is asked, and the vote that it should still have.
pub(crate) type Question = (Address, Vote);

type Waiter = (Vec<Question>, oneshot::Sender<Vec<bool>>);

/// The questions of all leaders on one node.
pub(crate) struct SharedChecks {
    /// The longest round trip that a message has been given time for, in microseconds.
    longest_round_trip: AtomicU64,
    endpoint: Arc<Endpoint>,
    /// A node has an entry while a task asks it.
    waiting: Mutex<BTreeMap<NodeId, NextCheckMessage>>,
}

#[derive(Default)]
struct NextCheckMessage {
    waiters: Vec<Waiter>,
    /// Of all waiters together.
    questions: usize,
}

impl SharedChecks {
    pub(crate) fn new(endpoint: Arc<Endpoint>) -> Arc<Self> {
        Arc::new(Self { endpoint, waiting: Mutex::default(), longest_round_trip: AtomicU64::new(0) })
    }

    /// The time for the message that is under way and for the next one, unless a link has just become longer.
    pub(crate) fn answer_time_max(&self) -> Duration {
        2 * (VOTER_DEADLINE + 2 * Duration::from_micros(self.longest_round_trip.load(Ordering::Relaxed)))
    }

    /// Asks with the next message to `node`. The receiver gets one answer for each question, or fails if too many questions wait.
    pub(crate) fn ask(self: &Arc<Self>, node: NodeId, questions: Vec<Question>) -> oneshot::Receiver<Vec<bool>> {
        let (answer, answered) = oneshot::channel();
        let mut is_first = false;
        let mut waiting = self.waiting.lock();
        let next = waiting.entry(node).or_insert_with(|| {
            is_first = true;
            NextCheckMessage::default()
        });
        if next.questions + questions.len() <= WAITING_MAX {
            next.questions += questions.len();
            next.waiters.push((questions, answer));
        }
        drop(waiting);
        if is_first {
            env::spawn(Arc::clone(self).keep_asking(node));
        }
        answered
    }

    async fn keep_asking(self: Arc<Self>, node: NodeId) {
        let link = self.endpoint.link(node);
        let mut overlap = Overlap::default();
        loop {
            env::collect(|| self.waiting.lock().get(&node).is_some_and(|next| next.questions >= COLLECTED_QUESTIONS))
                .await;
            let Some(waiters) = self.take(node) else { return };
            let round_trip = link.round_trip();
            overlap.run(round_trip, Arc::clone(&self).answer(node, round_trip, waiters)).await;
        }
    }

    /// Answers these questions with one message.
    async fn answer(self: Arc<Self>, node: NodeId, round_trip: Duration, mut waiters: Vec<Waiter>) {
        let mut questions: Vec<Question> = waiters.iter().flat_map(|(asked, _)| asked).copied().collect();
        questions.sort_unstable_by_key(order);
        questions.dedup();
        let answers = self.send(node, round_trip, &questions).await;
        if planted(Bug::ReadJoinsRoundUnderWay) {
            waiters.extend(self.waiting.lock().get_mut(&node).map(std::mem::take).unwrap_or_default().waiters);
        }

        let is_yes = |question: &Question| {
            let place = questions.binary_search_by_key(&order(question), order);
            place.is_ok_and(|place| answers.get(place) == Some(&true))
        };
        for (asked, answer) in waiters {
            // The reads may have given up.
            let _ = answer.send(asked.iter().map(is_yes).collect());
        }
    }

    /// The questions for the message that is sent now. Without any, the task must end.
    fn take(&self, node: NodeId) -> Option<Vec<Waiter>> {
        let mut waiting = self.waiting.lock();
        let waiters =
            waiting.get_mut(&node).map(|next| std::mem::take(next).waiters).filter(|waiters| !waiters.is_empty());
        if waiters.is_none() {
            waiting.remove(&node);
        }
        waiters
    }

    /// One answer for each question, or none at all.
    async fn send(&self, node: NodeId, round_trip: Duration, questions: &[Question]) -> Vec<bool> {
        let is_yes = |status: &u8| *status == Status::Ok as u8;
        self.longest_round_trip.fetch_max(round_trip.as_micros() as u64, Ordering::Relaxed);
        let body = messages::encode_checks(questions);
        let answer = self.endpoint.call(node, Kind::LeadershipChecks, body, VOTER_DEADLINE + 2 * round_trip);
        let statuses = answer.await.unwrap_or_default();
        if statuses.len() == questions.len() { statuses.iter().map(is_yes).collect() } else { Vec::new() }
    }
}

/// Equal for equal questions only.
fn order((address, vote): &Question) -> [u64; 6] {
    [address.group.0, address.from.0, address.to.0, vote.leader_id.term, vote.leader_id.node_id, vote.committed.into()]
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use futures_util::future::join_all;
    use meridian_base::key::{PartitionId, ReplicaId};
    use meridian_transport::{
        endpoint::{Reply, Service},
        memory::MemoryNetwork,
    };
    use tokio::time::sleep;

    const VOTER: NodeId = NodeId(2);

    /// Keeps the messages, so that the test answers them.
    #[derive(Default)]
    struct Asked(Mutex<Vec<(Bytes, Reply)>>);

    impl Service for Asked {
        fn handle(&self, _from: NodeId, body: Bytes, reply: Reply) {
            self.0.lock().push((body, reply));
        }
    }

    impl Asked {
        /// Waits for a message. Returns its groups.
        async fn next(&self) -> (Vec<u64>, Reply) {
            sleep(VOTER_DEADLINE / 4).await;
            let (body, reply) = self.0.lock().pop().expect("a message has arrived");
            (messages::decode_checks(body).unwrap().iter().map(|(address, _)| address.group.0).collect(), reply)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn groups_share_a_message_and_later_questions_wait_for_the_next_one() {
        let network = MemoryNetwork::new(1);
        let [leader, voter] = [NodeId(1), VOTER].map(|node| {
            let endpoint = Endpoint::new(node, network.port(node));
            network.attach(node, endpoint.clone());
            endpoint
        });
        let (checks, asked) = (SharedChecks::new(leader), Arc::new(Asked::default()));
        voter.register(Kind::LeadershipChecks, asked.clone());
        let question = |group: &u64| {
            let address = Address { group: PartitionId(*group), from: ReplicaId(1), to: ReplicaId(2) };
            (address, Vote::new_committed(1, 1))
        };
        let ask = |groups: &[u64]| checks.ask(VOTER, groups.iter().map(question).collect());
        let first = [ask(&[8, 7]), ask(&[8])];
        let (groups, reply) = asked.next().await;
        assert_eq!(groups, [7, 8]);
        let later = ask(&[8]);
        reply.send(vec![Status::NotLeader as u8, Status::Ok as u8].into());
        assert_eq!(join_all(first).await, [Ok(vec![true, false]), Ok(vec![true])]);
        assert_eq!(asked.next().await.0, [8]);
        assert_eq!(later.await, Ok(vec![false]), "its own message got no answer");
    }
}
