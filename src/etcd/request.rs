//! The requests that have one answer, and the keys that they name.

use super::{
    candidacy::candidates,
    command::{Action, Revoke},
    fault::Fault,
    keys::span_of,
    method::Method,
    pb::{self, request_op::Request as Op},
    shape,
};
use bytes::Bytes;
use meridian_base::key::Span;
use prost::Message;
use std::collections::BTreeSet;

/// A request to the store that has one answer.
#[derive(Clone, PartialEq, Debug)]
pub enum Request {
    /// Reads keys.
    Range(pb::RangeRequest),
    /// A transaction that only reads.
    Read(pb::TxnRequest),
    /// Needs a log entry.
    Write(Action),
    /// Asks how long a lease lasts.
    TimeToLive(pb::LeaseTimeToLiveRequest),
    /// Lists the leases.
    Leases,
    /// Lists the nodes that have a replica.
    Members,
    /// Describes a replica.
    Status,
    /// Asks for the digest of a replica at a revision. 0: now.
    Hash(i64),
    /// Lists the alarms. They begin and end by themselves, so a request to end one only lists them, too.
    Alarms,
    /// Has nothing to do here: there are no files to defragment.
    Nothing,
}

/// Keys that a request names.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Touch {
    /// The keys.
    pub span: Span,
    /// Whether it may change them.
    pub is_write: bool,
}

impl Request {
    /// Decodes the message of a call, and checks what can be checked without the store.
    ///
    /// # Errors
    /// When the message is damaged or not valid, or the method is not for the store.
    pub fn decode(method: Method, message: Bytes, txn_ops_max: usize) -> Result<Self, Fault> {
        fn read<M: Message + Default>(message: Bytes) -> Result<M, Fault> {
            M::decode(message).map_err(Fault::invalid)
        }
        let request = match method {
            Method::Range => Self::Range(read(message)?),
            Method::Put => Self::Write(Action::Put(read(message)?)),
            Method::DeleteRange => Self::Write(Action::Delete(read(message)?)),
            Method::Txn => match read::<pb::TxnRequest>(message)? {
                txn if txn.is_read_only() => Self::Read(txn),
                txn => Self::Write(Action::Txn(txn)),
            },
            Method::Compact => Self::Write(Action::Compact(read::<pb::CompactionRequest>(message)?.revision)),
            Method::LeaseGrant => Self::Write(Action::Grant(read(message)?)),
            Method::LeaseRevoke => {
                Self::Write(Action::Revoke(Revoke { id: read::<pb::LeaseId>(message)?.id, ends_ms: 0 }))
            }
            Method::LeaseKeepAlive => Self::Write(Action::Renew(read::<pb::LeaseId>(message)?.id)),
            Method::LeaseTimeToLive => Self::TimeToLive(read(message)?),
            Method::LeaseLeases => Self::Leases,
            Method::MemberList => Self::Members,
            Method::Status => Self::Status,
            Method::Hash => Self::Hash(0),
            Method::HashKV => Self::Hash(read::<pb::HashKvRequest>(message)?.revision),
            Method::Alarm => match read::<pb::AlarmRequest>(message)? {
                asked if asked.action() == pb::alarm_request::AlarmAction::Activate && asked.alarm != 0 => {
                    return Err(Fault::unimplemented(
                        "alarms begin by themselves; to stop puts, use `meridian quota set`",
                    ));
                }
                _ => Self::Alarms,
            },
            Method::Defragment => Self::Nothing,
            // The node sends these two on behalf of a client. Their message is a `Candidacy`.
            Method::Lock => Self::Write(Action::Enter(read(message)?)),
            Method::Unlock => Self::Write(Action::Leave(read(message)?)),
            _ => {
                return Err(Fault::invalid(format_args!("{} is not a request to the store", method.label())));
            }
        };
        match &request {
            Self::Range(range) => shape::check_range(range)?,
            Self::Read(txn) => shape::check_txn(txn, txn_ops_max)?,
            Self::Write(action) => shape::check_action(action, txn_ops_max)?,
            _ => {}
        }
        Ok(request)
    }

    /// Whether the answer must have all writes that were acknowledged before the request.
    #[must_use]
    pub fn is_linearizable(&self) -> bool {
        match self {
            Self::Range(range) => !range.serializable,
            Self::Read(txn) => {
                txn.operations().next().is_none()
                    || txn.any(|op| matches!(op, Op::RequestRange(range) if !range.serializable))
            }
            Self::Write(_) | Self::TimeToLive(_) | Self::Leases => true,
            Self::Members | Self::Status | Self::Hash(_) | Self::Alarms | Self::Nothing => false,
        }
    }

    /// Whether it can add keys.
    #[must_use]
    pub fn adds(&self) -> bool {
        match self {
            Self::Write(Action::Put(_)) => true,
            Self::Write(Action::Txn(txn)) => txn.has_put(),
            Self::Write(Action::Enter(asked)) => asked.created == 0,
            _ => false,
        }
    }

    /// Whether it may read or return many keys.
    #[must_use]
    pub fn has_ranges(&self) -> bool {
        match self {
            Self::Range(range) => !range.range_end.is_empty(),
            Self::Read(txn) | Self::Write(Action::Txn(txn)) => txn.has_ranges(),
            Self::Write(Action::Delete(delete)) => !delete.range_end.is_empty(),
            _ => false,
        }
    }

    /// Whether it is a call of the service `Lease`.
    #[must_use]
    pub const fn is_about_leases(&self) -> bool {
        matches!(
            self,
            Self::Write(Action::Grant(_) | Action::Renew(_) | Action::Revoke(_)) | Self::TimeToLive(_) | Self::Leases
        )
    }

    /// The leases whose keys it reads, keeps alive, deletes or adds to, in whichever branch.
    #[must_use]
    pub fn leases(&self) -> BTreeSet<i64> {
        let mut leases = BTreeSet::new();
        match self {
            Self::Write(Action::Put(pb::PutRequest { lease: id, .. }) | Action::Renew(id)) => leases.extend([*id]),
            Self::Write(Action::Enter(asked)) if asked.created == 0 => leases.extend([asked.lease]),
            Self::Write(Action::Revoke(revoke)) => leases.extend([revoke.id]),
            Self::Write(Action::Txn(txn)) => add_leases(txn, &mut leases),
            Self::TimeToLive(asked) if asked.keys => leases.extend([asked.id]),
            _ => {}
        }
        leases.remove(&0);
        leases
    }

    /// The keys that it names, in whichever branch. Those of a lease are not among them.
    #[must_use]
    pub fn touches(&self) -> Vec<Touch> {
        let mut touches = Vec::new();
        match self {
            Self::Range(range) => touches.push(touch(&range.key, &range.range_end, false)),
            Self::Write(Action::Put(put)) => touches.push(touch(&put.key, &Bytes::new(), true)),
            Self::Write(Action::Delete(delete)) => touches.push(touch(&delete.key, &delete.range_end, true)),
            Self::Read(txn) | Self::Write(Action::Txn(txn)) => add_touches(txn, &mut touches),
            Self::Write(Action::Compact(_) | Action::Advance(_) | Action::Import(_)) => {
                touches.push(Touch { span: Span::all(), is_write: true });
            }
            Self::Write(Action::Enter(asked) | Action::Leave(asked)) => {
                let all = candidates(&asked.name);
                touches.push(touch(&asked.key(), &Bytes::new(), true));
                touches.push(touch(&all.key, &all.range_end, false));
            }
            Self::Hash(_) => touches.push(Touch { span: Span::all(), is_write: false }),
            Self::Write(Action::Grant(_) | Action::Renew(_) | Action::Revoke(_)) => {}
            Self::TimeToLive(_) | Self::Leases | Self::Members | Self::Status | Self::Alarms | Self::Nothing => {}
        }
        touches
    }
}

fn touch(key: &Bytes, range_end: &Bytes, is_write: bool) -> Touch {
    Touch { span: span_of(key, range_end), is_write }
}

fn add_touches(txn: &pb::TxnRequest, touches: &mut Vec<Touch>) {
    touches.extend(txn.compare.iter().map(|compare| touch(&compare.key, &compare.range_end, false)));
    for op in txn.operations() {
        match op {
            Op::RequestRange(range) => touches.push(touch(&range.key, &range.range_end, false)),
            Op::RequestPut(put) => touches.push(touch(&put.key, &Bytes::new(), true)),
            Op::RequestDeleteRange(delete) => touches.push(touch(&delete.key, &delete.range_end, true)),
            Op::RequestTxn(txn) => add_touches(txn, touches),
        }
    }
}

fn add_leases(txn: &pb::TxnRequest, leases: &mut BTreeSet<i64>) {
    for op in txn.operations() {
        match op {
            Op::RequestPut(put) => leases.extend([put.lease]),
            Op::RequestTxn(txn) => add_leases(txn, leases),
            Op::RequestRange(_) | Op::RequestDeleteRange(_) => {}
        }
    }
}
