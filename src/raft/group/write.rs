//! Hands a command to openraft, and says what became of it.

use crate::{
    replica::running::RunningReplica,
    storage::machine::{LogPosition, position},
    types::{self, AnyReply, BudgetShare, Cmd, OutcomeSender, runtime::detached},
};
use bytes::Bytes;
use futures_util::FutureExt as _;
use meridian_base::{
    error::Outcome,
    key::{Replica, ReplicaId},
};
use openraft::errors::{ClientWriteError, ForwardReason};

/// Why a write has no reply. [`WriteError::effect`] says whether it may have been applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum WriteError {
    /// This replica does not lead. The write was not proposed.
    #[error("not the leader")]
    NotLeader {
        /// The leader, as far as this replica knows.
        leader: Option<Replica>,
    },
    /// This replica leads, but no quorum has confirmed that during the last lease: it was elected just now, or it has
    /// lost its quorum. The write was not proposed.
    #[error("the leader has no quorum")]
    NoQuorum,
    /// The commands that are proposed and not yet applied have used up the group's budget of bytes. The write was not
    /// proposed.
    #[error("too many bytes are proposed")]
    Overloaded,
    /// The write was proposed, then another replica became the leader.
    #[error("proposed, then leadership changed")]
    Discarded,
    /// The replica is stopping or has stopped.
    #[error("stopped")]
    Stopped {
        /// Whether the write may have been proposed.
        proposed: bool,
    },
    /// The write was proposed, and was not applied before the deadline.
    #[error("proposed, but not applied in time")]
    Timeout,
}

impl WriteError {
    /// Whether the write may have been applied.
    #[must_use]
    pub const fn effect(&self) -> Outcome {
        match self {
            Self::NotLeader { .. } | Self::NoQuorum | Self::Overloaded | Self::Stopped { proposed: false } => {
                Outcome::NotApplied
            }
            Self::Discarded | Self::Stopped { proposed: true } | Self::Timeout => Outcome::Unknown,
        }
    }
}

impl RunningReplica {
    /// See [`Group::propose`](super::Group::propose).
    pub(super) fn propose(
        &self,
        command: Bytes,
        done: impl FnOnce(Result<(LogPosition, AnyReply), WriteError>) + Send + Sync + 'static,
    ) {
        if self.is_stopping() {
            return done(Err(WriteError::Stopped { proposed: false }));
        }
        if self.log.vote_times().is_core_blocked() {
            return done(Err(WriteError::NotLeader { leader: None }));
        }
        let budget = self.hub.config.proposed_bytes_max;
        let Some(share) = BudgetShare::take(&self.proposed_bytes, command.len() as u64, budget) else {
            return done(Err(WriteError::Overloaded));
        };
        self.server.pace.count_entry();
        let sender = OutcomeSender::new(
            share,
            Box::new(|outcome| {
                done(match outcome {
                    Some(Ok(response)) => Ok((position(Some(&response.log_id)), response.data)),
                    Some(Err(error)) => Err(refused(error)),
                    None => Err(WriteError::Stopped { proposed: true }),
                })
            }),
        );
        let raft = self.raft.clone();
        // If openraft's queue is full, this goes on in a task of its own. If it fails, openraft drops `sender`.
        detached(async move { raft.client_write_ff(Cmd(command), Some(sender)).await }).now_or_never();
    }
}

/// Translates openraft's error for a write. Only an error from before the entry was appended means "not applied".
/// openraft returns the last two only for changes of members.
fn refused(error: ClientWriteError<types::Types>) -> WriteError {
    match error {
        ClientWriteError::ForwardToLeader(to) if to.reason == ForwardReason::LeaseExpired => WriteError::NoQuorum,
        ClientWriteError::ForwardToLeader(to) => WriteError::NotLeader {
            leader: to.leader_id.zip(to.leader_node).map(|(id, node)| Replica { id: ReplicaId(id), node }),
        },
        ClientWriteError::LogEntryDiscarded(_)
        | ClientWriteError::ChangeMembershipError(_)
        | ClientWriteError::PreconditionFailed(_) => WriteError::Discarded,
    }
}
