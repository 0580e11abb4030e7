//! What a log entry asks the store to do, and what the store replies.
//!
//! A [`Command`] is stored as a protobuf message with etcd's own requests in it. The leader encodes it from the fields that
//! its release knows, so all replicas do the same.

use super::{
    candidacy::Candidacy,
    import::{Import, Imported},
    pb::{self, request_op},
};
use bytes::Bytes;

/// A write to the store.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Command {
    /// What to do. `None` is no valid command.
    #[prost(oneof = "Action", tags = "1, 2, 3, 4, 5, 6, 7, 8, 10, 11, 12")]
    pub action: Option<Action>,
    /// The store remembers the order of the changes, for their events.
    #[prost(bool, tag = "9")]
    pub keeps_order: bool,
}

// It has no floating-point numbers.
impl Eq for Command {}

/// What a [`Command`] does.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Action {
    /// Writes a key.
    #[prost(message, tag = "1")]
    Put(pb::PutRequest),
    /// Deletes keys.
    #[prost(message, tag = "2")]
    Delete(pb::DeleteRangeRequest),
    /// Compares keys, and executes one of two lists of operations.
    #[prost(message, tag = "3")]
    Txn(pb::TxnRequest),
    /// Forgets the changes before this revision.
    #[prost(int64, tag = "4")]
    Compact(i64),
    /// Adds a lease. Its id is not 0, and its duration is within the limits.
    #[prost(message, tag = "5")]
    Grant(pb::LeaseGrantRequest),
    /// Lets the lease with this id last for its duration from now on.
    #[prost(int64, tag = "6")]
    Renew(i64),
    /// Ends a lease, and deletes its keys.
    #[prost(message, tag = "7")]
    Revoke(Revoke),
    /// Raises the revision to this one if it is lower, and then forgets all changes. With 0, it only opens the store.
    #[prost(int64, tag = "8")]
    Advance(i64),
    /// Writes keys and leases as another etcd has them.
    #[prost(message, tag = "10")]
    Import(Import),
    /// Creates the key of a candidate if there is none. The reply is a range with that key, and its `more` says whether an older
    /// candidate exists.
    #[prost(message, tag = "11")]
    Enter(Candidacy),
    /// Deletes the key of a candidate, unless another call waits with it or may have won with it.
    #[prost(message, tag = "12")]
    Leave(Candidacy),
}

/// Ends a lease.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Revoke {
    /// The lease.
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// The end that the leader has seen: if the lease was renewed since, it stays. 0: a client revokes it.
    #[prost(uint64, tag = "2")]
    pub ends_ms: u64,
}

impl From<Action> for Command {
    fn from(action: Action) -> Self {
        Self { action: Some(action), keeps_order: false }
    }
}

impl Command {
    /// Whether it can add rows or leases. A full node accepts all other commands.
    #[must_use]
    pub fn adds(&self) -> bool {
        self.action.as_ref().is_some_and(|action| match action {
            Action::Put(_) | Action::Grant(_) => true,
            Action::Txn(txn) => txn.has_put(),
            Action::Import(import) => import.adds(),
            Action::Enter(asked) => asked.created == 0,
            _ => false,
        })
    }

    /// Whether it counts a duration from the stamp of its entry.
    #[must_use]
    pub const fn has_lifetime(&self) -> bool {
        matches!(self.action, Some(Action::Grant(_) | Action::Renew(_) | Action::Import(_)))
    }

    /// The first key that it names.
    #[must_use]
    pub fn first_key(&self) -> Option<&Bytes> {
        match self.action.as_ref()? {
            Action::Put(put) => Some(&put.key),
            Action::Delete(delete) => Some(&delete.key),
            Action::Txn(txn) => txn.compare.first().map(|compare| &compare.key),
            _ => None,
        }
    }
}

impl pb::TxnRequest {
    /// The operations of both branches.
    pub(crate) fn operations(&self) -> impl Iterator<Item = &request_op::Request> {
        self.success.iter().chain(&self.failure).filter_map(|op| op.request.as_ref())
    }

    /// Whether an operation at any depth passes a test.
    pub(crate) fn any(&self, test: fn(&request_op::Request) -> bool) -> bool {
        self.operations().any(|op| if let request_op::Request::RequestTxn(txn) = op { txn.any(test) } else { test(op) })
    }

    pub(crate) fn has_put(&self) -> bool {
        self.any(|op| matches!(op, request_op::Request::RequestPut(_)))
    }

    pub(crate) fn has_ranges(&self) -> bool {
        self.compare.iter().any(|compare| !compare.range_end.is_empty())
            || self.operations().any(|op| match op {
                request_op::Request::RequestRange(range) => !range.range_end.is_empty(),
                request_op::Request::RequestDeleteRange(delete) => !delete.range_end.is_empty(),
                request_op::Request::RequestTxn(nested) => nested.has_ranges(),
                request_op::Request::RequestPut(_) => false,
            })
    }

    /// Whether it only reads, whichever branch it takes.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        !self.any(|op| !matches!(op, request_op::Request::RequestRange(_)))
    }
}

/// The header of a reply that says nothing but the revision.
#[must_use]
pub fn header_at(revision: i64) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { revision, ..Default::default() })
}

/// The reply to a request with one answer. The store sets only the revision in its header.
#[derive(Clone, PartialEq, Debug)]
pub enum Reply {
    /// To a range.
    Range(pb::RangeResponse),
    /// To a put.
    Put(pb::PutResponse),
    /// To a deletion.
    Delete(pb::DeleteRangeResponse),
    /// To a transaction.
    Txn(pb::TxnResponse),
    /// To the grant or the renewal of a lease.
    Lease(pb::LeaseResponse),
    /// To the question how long a lease lasts.
    TimeToLive(pb::LeaseTimeToLiveResponse),
    /// The leases.
    Leases(pb::LeaseLeasesResponse),
    /// The nodes that have a replica.
    Members(pb::MemberListResponse),
    /// The state of one replica.
    Status(pb::StatusResponse),
    /// The digest of one replica.
    Hash(pb::HashResponse),
    /// To an import.
    Imported(Imported),
    /// To all other requests.
    Done(pb::HeaderResponse),
}

impl Eq for Reply {}

macro_rules! each_reply {
    ($reply:expr, $message:ident => $with:expr) => {
        each_reply!($reply, $message => $with; Range Put Delete Txn Lease TimeToLive Leases Members Status Hash Imported Done)
    };
    ($reply:expr, $message:ident => $with:expr; $($kind:ident)+) => {
        match $reply { $(Reply::$kind($message) => $with,)+ }
    };
}

impl Reply {
    /// A reply that says nothing but the revision.
    #[must_use]
    pub fn done(revision: i64) -> Self {
        Self::Done(pb::HeaderResponse { header: header_at(revision) })
    }

    /// Its header.
    pub fn header(&mut self) -> &mut pb::ResponseHeader {
        each_reply!(self, message => message.header.get_or_insert_default())
    }

    /// Encodes it behind `room` zeros, which the caller may overwrite.
    #[must_use]
    pub fn encode_behind(&self, room: usize) -> Vec<u8> {
        fn encode(message: &impl prost::Message, room: usize) -> Vec<u8> {
            let mut bytes = Vec::with_capacity(room + message.encoded_len());
            bytes.resize(room, 0);
            message.encode_raw(&mut bytes);
            bytes
        }
        each_reply!(self, message => encode(message, room))
    }
}
