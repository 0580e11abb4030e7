//! The bodies of frames of the kind [`Step`](meridian_transport::Kind::Step).

use bytes::Bytes;
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::{NodeId, PartitionId},
};
use meridian_kv::{TransactionId, Vote};
use meridian_node::Node;
use meridian_proto::v1;
use meridian_raft::LogPosition;
use meridian_transport::Kind;
use prost::Message as _;
use tokio::time::Instant;

/// The answer of a partition to a step.
#[derive(Clone, Debug)]
pub(super) struct Voted {
    pub(super) vote: Vote,
    pub(super) partition: PartitionId,
    pub(super) node: NodeId,
    /// The log entry. Zero if the vote needed none.
    pub(super) at: LogPosition,
    /// Whether something may wait for the end of the prepared part: transactions in the queue, or watchers, if the partition keeps a
    /// history.
    pub(super) is_awaited: bool,
    /// The epoch of the partition's bounds. 0 if the vote needed no entry.
    pub(super) bounds: u64,
}

impl Voted {
    pub(super) const fn is_prepared(&self) -> bool {
        matches!(self.vote, Vote::Prepared { .. })
    }
}

/// Asks the leader of a partition to log a step.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct StepRequest {
    #[prost(uint64, tag = "1")]
    pub(super) partition: u64,
    /// An encoded [`meridian_kv::Step`]. A request without steps and without `hurried` asks for [`StepReply::findings`].
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) step: Bytes,
    #[prost(uint32, tag = "3")]
    pub(super) patience_ms: u32,
    /// Whether findings may name keys.
    #[prost(bool, tag = "4")]
    pub(super) shows_keys: bool,
    /// A bundle, instead of `step`.
    #[prost(bytes = "bytes", repeated, tag = "5")]
    pub(super) steps: Vec<Bytes>,
    /// Whether the steps may wait for the next log entry.
    #[prost(bool, tag = "6")]
    pub(super) is_deferred: bool,
    /// Instead of steps: a request waits for this transaction. There is no reply.
    #[prost(message, optional, tag = "7")]
    pub(super) hurried: Option<Hurried>,
    /// If not 0, `step` waits in the queue, with this [age](super::waiting::Queueing::since).
    #[prost(fixed64, tag = "8")]
    pub(super) waits_since: u64,
    /// The longest time of that wait.
    #[prost(uint32, tag = "9")]
    pub(super) wait_ms: u32,
}

/// A [`TransactionId`].
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(super) struct Hurried {
    #[prost(fixed64, tag = "1")]
    session_high: u64,
    #[prost(fixed64, tag = "2")]
    session_low: u64,
    #[prost(fixed64, tag = "3")]
    opened: u64,
    #[prost(uint64, tag = "4")]
    sequence: u64,
}

impl From<TransactionId> for Hurried {
    fn from(TransactionId { session, opened, sequence }: TransactionId) -> Self {
        Self { session_high: (session >> 64) as u64, session_low: session as u64, opened, sequence }
    }
}

impl From<Hurried> for TransactionId {
    fn from(Hurried { session_high, session_low, opened, sequence }: Hurried) -> Self {
        Self { session: u128::from(session_high) << 64 | u128::from(session_low), opened, sequence }
    }
}

/// The vote, or an error.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct StepReply {
    #[prost(message, optional, boxed, tag = "1")]
    pub(super) error: Option<Box<v1::Error>>,
    /// An encoded [`meridian_kv::Vote`].
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) vote: Bytes,
    /// The term and the index of the log entry.
    #[prost(uint64, tag = "3")]
    pub(super) term: u64,
    #[prost(uint64, tag = "4")]
    pub(super) index: u64,
    /// Lines about the locks of the partition.
    #[prost(string, repeated, tag = "5")]
    pub(super) findings: Vec<String>,
    /// One for each step of a bundle.
    #[prost(message, repeated, tag = "6")]
    pub(super) replies: Vec<StepReply>,
    /// As [`Voted::is_awaited`].
    #[prost(bool, tag = "7")]
    pub(super) is_awaited: bool,
    /// As [`Voted::bounds`].
    #[prost(uint64, tag = "8")]
    pub(super) bounds: u64,
}

impl StepReply {
    pub(super) fn of(voted: Result<Voted, Error>) -> Self {
        match voted {
            Ok(Voted { vote, at: LogPosition { term, index }, is_awaited, bounds, .. }) => {
                Self { vote: vote.encode().into(), term, index, is_awaited, bounds, ..Self::default() }
            }
            Err(error) => Self { error: Some(Box::new((&error).into())), ..Self::default() },
        }
    }

    pub(super) fn into_result(mut self) -> Result<Self, Error> {
        self.error.take().map_or(Ok(self), |error| Err((*error).into()))
    }

    pub(super) fn into_voted(self, node: NodeId, partition: PartitionId) -> Result<Voted, Error> {
        let vote = Vote::decode(&self.vote).map_err(|error| unanswered(node, &error))?;
        let at = LogPosition { term: self.term, index: self.index };
        Ok(Voted { vote, partition, node, at, is_awaited: self.is_awaited, bounds: self.bounds })
    }
}

impl StepRequest {
    /// Sends the request to a node, once.
    pub(super) async fn send(mut self, node: &Node, to: NodeId, deadline: Instant) -> Result<StepReply, Error> {
        let patience = deadline.saturating_duration_since(Instant::now());
        self.patience_ms = u32::try_from(patience.as_millis()).unwrap_or(u32::MAX);
        let answer = node.endpoint().call(to, Kind::Step, self.encode_to_vec().into(), patience).await;
        let body = answer.map_err(|error| unanswered(to, &error))?;
        StepReply::decode(body).map_err(|error| unanswered(to, &error))?.into_result()
    }
}

/// The error for a request without a readable answer.
pub(super) fn unanswered(to: NodeId, why: &dyn std::fmt::Display) -> Error {
    Error::new(ErrorKind::Unreachable, format!("node {to}: {why}")).outcome(Outcome::Unknown)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recorded::is_unchanged;
    use meridian_kv::Step;

    #[test]
    fn steps_and_votes_of_the_releases_are_unchanged() {
        is_unchanged(Kind::Step, false, |body| {
            let mut request = StepRequest::decode(body).unwrap();
            if !request.step.is_empty() {
                request.step = Step::decode(&request.step).unwrap().encode();
            }
            for step in &mut request.steps {
                *step = Step::decode(step).unwrap().encode();
            }
            request.encode_to_vec().into()
        });
        is_unchanged(Kind::Step, true, |body| {
            let mut reply = StepReply::decode(body).unwrap();
            if !reply.vote.is_empty() {
                reply.vote = Vote::decode(&reply.vote).unwrap().encode().into();
            }
            for one in reply.replies.iter_mut().filter(|one| !one.vote.is_empty()) {
                one.vote = Vote::decode(&one.vote).unwrap().encode().into();
            }
            reply.encode_to_vec().into()
        });
    }
}
