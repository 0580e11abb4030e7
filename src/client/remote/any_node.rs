//! Chooses the node for a call that any node can answer, such as an administrative one or the renewal of a lease.

use super::{RemoteCaller, survey::Reached};
use crate::{
    channel::{
        Channel, ConnectLimit,
        attempts::{ConnectionErrors, race},
    },
    pipeline::is_denied,
};
use futures_util::{FutureExt as _, future::FusedFuture as _};
use meridian_base::error::{Error, ErrorKind, Outcome};
use meridian_proto as proto;
use std::{pin::pin, time::Duration};
use tokio::{
    sync::Notify,
    time::{Instant, timeout, timeout_at},
};

/// When a call has had no answer for this long, the client checks whether its node is in contact with the others.
const CHECK_CONTACT_AFTER: Duration = Duration::from_millis(300);

/// Whether a call may be made at another node after the connection to the first one was lost. The first node may have
/// executed it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Repeat {
    /// Yes: a second execution does no harm.
    Always,
    /// Only if the first node has certainly not executed it.
    IfNotExecuted,
    /// As `Always`, for a call that is meant for a node without contact with the others.
    OnlyIfLost,
    /// As `Always`, for a call whose answer says whether it was the first. It is sent only after its node has shown contact.
    Reluctantly,
}

/// The time that a call at any node has.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// The call is not sent, or sent again, from this time on.
    pub(super) send_by: Instant,
    /// The end of the wait for its answer.
    pub(super) deadline: Instant,
}

impl RemoteCaller {
    /// Makes a call that any node can answer, at the first node that can be reached. If that node is lost during the
    /// call, or has not joined the cluster yet, the call is made again at another node, as far as `repeat` allows that.
    ///
    /// # Errors
    /// The error of the node; `DEADLINE_EXCEEDED` if it did not finish in time; `UNREACHABLE` with all causes if no
    /// node could be reached; `OUTCOME_UNKNOWN` if the call may have been executed and must not be repeated.
    pub(crate) async fn call_any<T, F>(
        &self,
        repeat: Repeat,
        limits: Limits,
        call: impl Fn(Channel) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let token_changes = self.nodes.token_changes();
        match self.call_with_token(repeat, limits, &call).await {
            Err(refusal) if refusal.kind() == ErrorKind::Unauthenticated => {
                self.nodes.renew_token(token_changes, &refusal, limits.send_by).await?;
                self.call_with_token(repeat, limits, &call).await
            }
            done => done,
        }
    }

    /// As [`Self::call_any`], without trying another token.
    async fn call_with_token<T, F>(
        &self,
        repeat: Repeat,
        limits: Limits,
        call: &impl Fn(Channel) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let Limits { send_by, deadline } = limits;
        let mut errors = ConnectionErrors::default();
        let mut limit = ConnectLimit::FIRST;
        loop {
            let addresses = self.addresses();
            let connect = move |address: String| async move { self.connector.connect_within(&address, limit).await };
            let mut nodes = race(addresses.clone(), ConnectLimit::LONGEST, connect);
            let mut refusal = None;
            let mut is_late = false;
            // A task that wakes late can find a connection although the time is over.
            while let Ok(Some((address, node))) = timeout_at(send_by, nodes.next()).await
                && Instant::now() < send_by
            {
                let error = match node {
                    Ok(channel) => {
                        let late =
                            |_| Error::new(ErrorKind::DeadlineExceeded, format!("{address} did not answer in time"));
                        let node = Reached { address: address.clone(), channel };
                        match timeout_at(deadline, self.call_in_contact(node, repeat, limits, call))
                            .await
                            .map_err(late)?
                        {
                            Err(error) if is_lost(error.kind()) => error,
                            done => return done,
                        }
                    }
                    Err(error) => {
                        is_late |= error.kind() == ErrorKind::DeadlineExceeded;
                        error
                    }
                };
                if error.kind() == ErrorKind::NotInitialized || is_denied(&error) {
                    refusal = Some(error);
                } else {
                    errors.add(&address, error);
                }
            }
            // A node that did not answer may only be busy: it gets more time.
            if refusal.is_some() || !is_late || Instant::now() >= send_by {
                return Err(refusal.unwrap_or_else(|| errors.unreached(&addresses)));
            }
            limit = limit.after(ErrorKind::DeadlineExceeded);
        }
    }

    /// Makes a call at this node, or at another one if only that is in contact with the placement driver.
    async fn call_in_contact<T, F>(
        &self,
        node: Reached,
        repeat: Repeat,
        limits: Limits,
        call: &impl Fn(Channel) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let call_at = |node: Reached| async move { answer_of(call(node.channel).await, repeat) };
        // The search leaves some time for the call, or for the error of the first node.
        let search_until = limits.send_by - limits.send_by.saturating_duration_since(Instant::now()) / 4;
        let substitute = || async { timeout_at(search_until, self.substitute_for(&node)).await.ok()? };

        let other = match repeat {
            Repeat::OnlyIfLost => node.clone(),
            Repeat::IfNotExecuted | Repeat::Reluctantly => substitute().await.unwrap_or_else(|| node.clone()),
            Repeat::Always => {
                let has_failed = Notify::new();
                let search = async {
                    let _slow = timeout(CHECK_CONTACT_AFTER + node.channel.round_trip(), has_failed.notified()).await;
                    substitute().await
                };
                let mut search = pin!(search.fuse());

                let ended = tokio::select! {
                    biased;
                    answer = call_at(node.clone()) => match answer {
                        Err(error) if may_lack_contact(error.kind()) => Err(error),
                        answer => return answer,
                    },
                    Some(other) = &mut search => Ok(other),
                };

                has_failed.notify_one();
                match ended {
                    Err(error) if !search.is_terminated() => search.await.ok_or(error)?,
                    ended => ended?,
                }
            }
        };
        call_at(other).await
    }
}

/// The content of a gRPC answer, or its error.
fn answer_of<T>(answer: Result<tonic::Response<T>, tonic::Status>, repeat: Repeat) -> Result<T, Error> {
    let status = match answer {
        Ok(response) => return Ok(response.into_inner()),
        Err(status) => status,
    };
    // tonic makes a status with a source, of whatever code, when the connection is lost. A status from a node has none.
    let is_connection_lost = std::error::Error::source(&status).is_some();
    Err(match repeat {
        _ if !is_connection_lost => proto::error_of(&status),
        Repeat::Always | Repeat::OnlyIfLost | Repeat::Reluctantly => {
            Error::new(ErrorKind::Unreachable, "the connection was lost during the call")
        }
        Repeat::IfNotExecuted => {
            let message = "the connection was lost during the call, and the node may have executed it";
            let next = "see `meridian partition list` or `meridian keyspace list` before you repeat the command";
            Error::new(ErrorKind::OutcomeUnknown, message).with("next", next).outcome(Outcome::Unknown)
        }
    })
}

/// Whether another node may answer a call that ended for this reason.
const fn is_lost(kind: ErrorKind) -> bool {
    matches!(
        kind,
        ErrorKind::Unreachable | ErrorKind::Stopping | ErrorKind::NotInitialized | ErrorKind::ClusterMismatch
    )
}

/// Whether a call can end for this reason because its node reaches no other one.
const fn may_lack_contact(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::NoQuorum | ErrorKind::LeaderUnknown | ErrorKind::OutcomeUnknown)
}
