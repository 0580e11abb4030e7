//! Sends commands to the placement driver, from any node.
//!
//! The placement driver is Raft group 0. Its members are on a few of the nodes. A command goes to the node that is
//! known to lead the group, then to the other members, until one of them answers. If a member names another leader,
//! that node is asked next.

use super::{
    peers::{held, liveness::Liveness},
    replicas::Replicas,
};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use meridian_base::{
    error::{Error, Outcome},
    key::{DRIVER, NodeId, Replica},
};
use meridian_client::routing::Routing;
use meridian_env as env;
use meridian_placement::{
    self as placement, Answer, Command,
    command::{decode_answer, encode_answer},
};
use meridian_raft::WriteError;
use meridian_transport::{
    Kind,
    endpoint::{Endpoint, Reply, Service},
};
use parking_lot::Mutex;
use std::{
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// Most time for one attempt with a member that leads and is in contact.
const SLOW_ATTEMPT_DEADLINE: Duration = Duration::from_secs(6);
/// Most time for one attempt with one member, if links and disks are fast.
const ATTEMPT_DEADLINE: Duration = Duration::from_millis(1_500);
/// Pause before the members are tried again.
const ATTEMPT_PAUSE: Duration = Duration::from_millis(50);

/// First byte of an answer to [`Kind::DriverCommand`]: the driver's answer follows.
const ANSWERED: u8 = 0;
/// The other first byte: the node does not lead the driver. The id of the leader follows, 0 if it is unknown.
const NOT_LEADER: u8 = 1;

/// Why one member gave no answer.
enum AttemptError {
    /// The command was not applied. The member named the leader, if it knows it.
    NotLeader(Option<NodeId>),
    /// The command may have been applied.
    Unknown,
}

/// Sends commands to the placement driver.
pub struct DriverClient {
    endpoint: Arc<Endpoint>,
    routing: Arc<Routing>,
    liveness: Liveness,
    replicas: Arc<Replicas>,
    last_answerer: Mutex<Option<NodeId>>,
}

impl DriverClient {
    pub(super) fn new(
        endpoint: &Arc<Endpoint>,
        routing: &Arc<Routing>,
        liveness: &Liveness,
        replicas: &Arc<Replicas>,
    ) -> Self {
        Self {
            endpoint: Arc::clone(endpoint),
            routing: Arc::clone(routing),
            liveness: liveness.clone(),
            replicas: Arc::clone(replicas),
            last_answerer: Mutex::default(),
        }
    }

    /// The node that has answered the latest command. Its replica of the driver has applied that command and all earlier ones.
    pub(crate) fn last_answerer(&self) -> Option<NodeId> {
        *self.last_answerer.lock()
    }

    /// The driver's members according to the map. On a founder that has no map yet, its own replica.
    #[must_use]
    pub fn members(&self) -> Vec<Replica> {
        let map = self.routing.map();
        map.driver().map_or_else(
            || self.replicas.driver().map(|group| group.status().voters).unwrap_or_default(),
            |driver| driver.members.clone(),
        )
    }

    /// Has the driver execute a command, and returns its answer. Commands are idempotent, so an attempt without an
    /// answer is repeated until the deadline.
    ///
    /// # Errors
    /// The driver's refusal; `NO_QUORUM` or `LEADER_UNKNOWN` when it cannot be reached in time. Their outcome is unknown if
    /// any member may have taken the command.
    #[inline(never)]
    pub fn execute<'f>(
        &'f self,
        command: &'f Command,
        deadline: Instant,
    ) -> BoxFuture<'f, Result<placement::Reply, Error>> {
        Box::pin(async move {
            held::hold_command(&self.routing, command, deadline).await?;

            let body = command.encode();
            let mut leader = self.routing.leader(DRIVER).map(|leader| leader.node);
            let mut outcome = Outcome::NotApplied;
            loop {
                let mut asked = Vec::new();
                while Instant::now() < deadline
                    && let Some(to) = self.candidates(leader).into_iter().find(|node| !asked.contains(node))
                {
                    asked.push(to);
                    match self.execute_at(to, body.clone(), deadline).await {
                        Ok(answer) => {
                            *self.last_answerer.lock() = Some(to);
                            return answer.map_err(Into::into);
                        }
                        Err(AttemptError::NotLeader(named)) if named.is_some() && named != leader => {
                            leader = named;
                            // A node that has just said that it does not lead is asked again after the pause.
                            if named.is_some_and(|named| asked.contains(&named)) {
                                break;
                            }
                        }
                        Err(AttemptError::NotLeader(_)) => {}
                        Err(AttemptError::Unknown) => outcome = Outcome::Unknown,
                    }
                }
                if Instant::now() + ATTEMPT_PAUSE >= deadline {
                    return Err(self.liveness.no_leader(DRIVER, &self.members(), Some(outcome)));
                }
                sleep(ATTEMPT_PAUSE).await;
            }
        })
    }

    /// The nodes to try, in order.
    fn candidates(&self, leader: Option<NodeId>) -> Vec<NodeId> {
        let members = self.members();
        let mut candidates: Vec<NodeId> = leader.into_iter().collect();
        candidates.extend(members.iter().map(|member| member.node).filter(|node| Some(*node) != leader));
        if candidates.is_empty() {
            candidates.push(self.endpoint.me());
        }
        candidates
    }

    async fn execute_at(&self, to: NodeId, body: Bytes, deadline: Instant) -> Result<Answer, AttemptError> {
        if to == self.endpoint.me() {
            return self.execute_here(body, deadline).await;
        }
        let time_left = SLOW_ATTEMPT_DEADLINE.min(deadline.saturating_duration_since(Instant::now()));
        let mut call = std::pin::pin!(self.endpoint.call(to, Kind::DriverCommand, body, time_left));
        let answer = loop {
            match tokio::time::timeout(ATTEMPT_DEADLINE, &mut call).await {
                Ok(answer) => break answer,
                Err(_) if self.is_live_leader(to) => {}
                Err(_) => return Err(AttemptError::Unknown),
            }
        };
        let mut answer = answer.map_err(|error| match error.may_have_arrived() {
            true => AttemptError::Unknown,
            false => AttemptError::NotLeader(None),
        })?;
        match answer.try_get_u8() {
            Ok(ANSWERED) => decode_answer(&answer).map_err(|_| AttemptError::Unknown),
            Ok(NOT_LEADER) => {
                let leader = answer.try_get_u64().unwrap_or(0);
                Err(AttemptError::NotLeader((leader != 0).then_some(NodeId(leader))))
            }
            _ => Err(AttemptError::Unknown),
        }
    }

    fn is_live_leader(&self, node: NodeId) -> bool {
        self.routing.leader(DRIVER).is_some_and(|leader| leader.node == node)
            && self.endpoint.last_contact(node).is_some_and(|silence| silence < ATTEMPT_DEADLINE / 2)
    }

    /// Writes a command to this node's replica of the driver.
    async fn execute_here(&self, command: Bytes, deadline: Instant) -> Result<Answer, AttemptError> {
        let Some(group) = self.replicas.driver() else { return Err(AttemptError::NotLeader(None)) };
        let deadline = deadline.min(Instant::now() + ATTEMPT_DEADLINE + 3 * group.commit_time());
        match group.write(command, deadline).await {
            Ok((_at, answer)) => Ok(answer),
            Err(WriteError::NotLeader { leader }) => Err(AttemptError::NotLeader(leader.map(|replica| replica.node))),
            Err(error) if error.effect() == Outcome::NotApplied => Err(AttemptError::NotLeader(None)),
            Err(_) => Err(AttemptError::Unknown),
        }
    }
}

impl std::fmt::Debug for DriverClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DriverClient").field("members", &self.members()).finish_non_exhaustive()
    }
}

/// Executes the commands that other nodes send to this one.
pub(super) struct DriverService(pub(super) Weak<DriverClient>);

impl Service for DriverService {
    fn handle(&self, _from: NodeId, body: Bytes, reply: Reply) {
        let Some(driver) = self.0.upgrade() else { return };
        env::spawn(async move {
            let mut out = BytesMut::new();
            match driver.execute_here(body, Instant::now() + SLOW_ATTEMPT_DEADLINE).await {
                Ok(answer) => {
                    out.put_u8(ANSWERED);
                    out.put(encode_answer(&answer));
                }
                Err(AttemptError::NotLeader(leader)) => {
                    out.put_u8(NOT_LEADER);
                    out.put_u64(leader.map_or(0, |node| node.0));
                }
                // Without an answer, the caller's deadline passes, and it knows that the outcome is unknown.
                Err(AttemptError::Unknown) => return,
            }
            reply.send(out.freeze());
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FailingSnapshots, start_in};
    use meridian_base::error::{ErrorKind, Hint};
    use meridian_env::Scope;
    use meridian_log::{memory::MemoryLog, snapshots::MemorySnapshots};
    use meridian_placement::{Map, Reply as DriverReply};
    use meridian_transport::memory::MemoryNetwork;

    /// What another node answers to every command. `None`: nothing.
    struct FakeMember(Option<Vec<u8>>);

    impl Service for FakeMember {
        fn handle(&self, _from: NodeId, _body: Bytes, reply: Reply) {
            if let Some(answer) = &self.0 {
                reply.send(answer.clone().into());
            }
        }
    }

    fn not_leader(leader: u64) -> Option<Vec<u8>> {
        Some([&[NOT_LEADER][..], &leader.to_be_bytes()].concat())
    }

    /// Sends a command when less time is left than the pause between attempts. Node 2 led the driver when this node
    /// last heard of a leader. The arguments are what nodes 2 and 3 answer.
    async fn execute(second: Option<Vec<u8>>, third: Option<Vec<u8>>) -> Result<DriverReply, Error> {
        let hurried = async move {
            let network = MemoryNetwork::new(1);
            for (id, answer) in [(2, second), (3, third)] {
                let endpoint = Endpoint::new(NodeId(id), network.port(NodeId(id)));
                endpoint.register(Kind::DriverCommand, Arc::new(FakeMember(answer)));
                network.attach(NodeId(id), endpoint as _);
            }
            let snapshots = FailingSnapshots::new(MemorySnapshots::default(), 0);
            let node = start_in(&network, &Arc::new(MemoryLog::immediate()), snapshots, Map::default());
            node.routing().learn(&Hint { partition: DRIVER, leader: Some(NodeId(2)), term: 1, map_version: 0 });
            let command = Command::DropKeyspace { name: "rows".into() };
            node.driver().execute(&command, Instant::now() + ATTEMPT_PAUSE / 2).await
        };
        Scope::seeded(1).run(hurried).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_that_a_member_names_is_asked_at_once() {
        let dropped = DriverReply::KeyspaceDropped { dropped: true };
        let answered = [&[ANSWERED][..], &encode_answer(&Ok(dropped.clone()))[..]].concat();
        assert_eq!(execute(not_leader(3), Some(answered)).await.unwrap(), dropped);
    }

    #[tokio::test(start_paused = true)]
    async fn the_outcome_is_unknown_only_if_a_member_may_have_taken_the_command() {
        let refused = execute(not_leader(3), not_leader(0)).await.unwrap_err();
        assert_eq!((refused.kind(), refused.outcome), (ErrorKind::LeaderUnknown, Some(Outcome::NotApplied)));
        let silent = execute(not_leader(3), None).await.unwrap_err();
        assert_eq!((silent.kind(), silent.outcome), (ErrorKind::LeaderUnknown, Some(Outcome::Unknown)));
    }
}
