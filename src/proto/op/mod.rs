//! Operations on rows, and their answers, as all layers below the API pass them on.
//!
//! Programs may match the `oneof`s of the API completely, so these cannot grow. [`Op`] and [`Answer`] can. Each request is
//! translated once, where it arrives or leaves (`wire.rs`).
//!
//! This file is the one place that knows what an operation is. The table of [`Op`] gives it its gRPC method and its bytes
//! in pipelines and between nodes. [`Op::facts`] says what it does to which rows. Access rights, retries, size limits and
//! metrics follow from these facts, without a case for each operation. `docs/internals/contributing.md` has the steps to add one.

mod facts;
mod pause;
#[macro_use]
mod table;
#[cfg(test)]
mod tests;
mod wire;

pub use facts::{
    Facts, KEYSPACE_DEFAULT, Keys, Mode, Rows, SHORT_HOLD, Touch, deletions_of, key_of_item, keyspace_name,
    keyspace_of_item, keyspace_within,
};
pub use pause::{BeginPause, EndPause, PauseStep};
pub use wire::{Decoder, Reply, Request, unknown};

use crate::v1;
use bytes::Bytes;
use facts::ModeMut;

table! {
    /// An operation on rows.
    ///
    /// A member with a number is the unary method of the service `Kv` with the same name. The number is its field in the
    /// message `Request`. A new member takes the next one, and is not added to that message in `kv.proto`.
    pub enum Op {
        /// Reads one row.
        Get(v1::GetRequest) = 10,
        /// Reads many rows by their keys.
        BatchGet(v1::BatchGetRequest) = 11,
        /// Writes one row.
        Put(v1::PutRequest) = 12,
        /// Deletes one row.
        Delete(v1::DeleteRequest) = 13,
        /// Replaces or deletes one row if a condition holds.
        CompareAndSet(v1::CompareAndSetRequest) = 14,
        /// Adds to a number.
        Increment(v1::IncrementRequest) = 15,
        /// Writes many rows.
        Write(v1::BatchRequest) = 16,
        /// Deletes the rows of a range.
        DeleteRange(v1::DeleteRangeRequest) = 17,
        /// Reads a page of the rows of a range.
        Scan(v1::ScanRequest) = 18,
        /// Counts the rows of a range.
        Count(v1::CountRequest) = 19,
        /// Opens a write session.
        OpenSession(v1::OpenSessionRequest) = 20,
        /// Finds the time of a snapshot.
        Snapshot(v1::SnapshotRequest) = 21,
    }
    // These travel inside the messages of other operations.
    wrapped {
        /// Ends a transaction.
        Transact(Transact),
        /// Checks what a transaction without writes has read in one partition.
        Verify(Verify),
        /// Waits for changes of rows.
        Watch(Watch),
    }
}

table! {
    /// The answer to an [`Op`]. The numbers are the fields of the message `Reply`.
    pub enum Answer {
        /// The operation failed. Only a [`Reply`] has this member: functions return an error instead.
        Error(v1::Error) = 2,
        /// One row.
        Get(v1::GetReply) = 10,
        /// Many rows.
        BatchGet(v1::BatchGetReply) = 11,
        /// The result of any write to one row.
        Write(v1::WriteReply) = 12,
        /// The result of [`Op::Write`].
        Batch(v1::BatchReply) = 13,
        /// How many rows were deleted.
        DeleteRange(v1::DeleteRangeReply) = 14,
        /// A page of rows, or of changes for [`Op::Watch`].
        Scan(v1::ScanReply) = 15,
        /// The number of rows.
        Count(v1::CountReply) = 16,
        /// A new write session.
        OpenSession(v1::OpenSessionReply) = 17,
        /// The time of a snapshot.
        Snapshot(v1::SnapshotReply) = 18,
    }
    wrapped {
        /// The result of [`Op::Transact`].
        Transact(Box<v1::TransactReply>),
        /// The result of [`Op::Verify`].
        Verify(Box<v1::TransactReply>),
    }
}

impl Op {
    /// What the operation does, and to which rows. Access rights are checked for exactly these rows.
    #[inline(always)] // callers need one or two of the facts, and the compiler drops the others
    #[must_use]
    pub fn facts(&self) -> Facts<'_> {
        use Mode::{Read, Write};
        let (method, keyspace, mode, rows): (_, &str, _, _) = match self {
            Self::Get(op) => ("Get", &op.keyspace, Read(&op.options), Rows::One(&op.key)),
            Self::BatchGet(op) => ("BatchGet", &op.keyspace, Read(&op.options), Rows::Many(&op.keys)),
            Self::Put(op) => ("Put", &op.keyspace, Write, Rows::One(&op.key)),
            Self::Delete(op) => ("Delete", &op.keyspace, Write, Rows::One(&op.key)),
            Self::CompareAndSet(op) => ("CompareAndSet", &op.keyspace, Write, Rows::One(&op.key)),
            Self::Increment(op) => ("Increment", &op.keyspace, Write, Rows::One(&op.key)),
            Self::Write(op) => ("Write", &op.keyspace, Write, Rows::Items(&op.items)),
            Self::DeleteRange(op) => ("DeleteRange", &op.keyspace, Write, Rows::Range(&op.range, &op.prefix)),
            Self::Scan(op) => ("Scan", &op.keyspace, Read(&op.options), Rows::Range(&op.range, &op.prefix)),
            Self::Count(op) => ("Count", &op.keyspace, Read(&op.options), Rows::Range(&op.range, &op.prefix)),
            Self::OpenSession(_) => ("OpenSession", "", Read(&None), Rows::None),
            Self::Snapshot(op) => (
                "Snapshot",
                op.keyspaces.first().map_or("", String::as_str),
                Read(&None),
                Rows::Keyspaces(&op.keyspaces),
            ),
            Self::Transact(op) => {
                let mode = if op.request.writes.is_empty() { Read(&None) } else { Write };
                ("Transact", &op.keyspace, mode, Rows::Transaction(&op.request))
            }
            Self::Verify(op) => ("Transact", &op.keyspace, Read(&op.options), Rows::Transaction(&op.request)),
            Self::Watch(op) => ("Scan", &op.keyspace, Read(&None), Rows::Range(&op.range, &op.prefix)),
        };
        Facts { method, keyspace: keyspace_name(keyspace), mode, rows }
    }

    /// The largest answer that the client accepts. 0: the operation does not say.
    #[inline]
    #[must_use]
    pub const fn answer_bytes_max(&self) -> u64 {
        match self {
            Self::BatchGet(op) => op.answer_bytes_max,
            Self::Write(op) => op.answer_bytes_max,
            Self::Transact(op) => op.answer_bytes_max,
            _ => 0,
        }
    }

    /// The field that the router fills in: the options of a read, or the session of a write.
    #[inline]
    fn mode_mut(&mut self) -> ModeMut<'_> {
        match self {
            Self::Get(op) => ModeMut::Read(&mut op.options),
            Self::BatchGet(op) => ModeMut::Read(&mut op.options),
            Self::Scan(op) => ModeMut::Read(&mut op.options),
            Self::Count(op) => ModeMut::Read(&mut op.options),
            Self::Verify(op) => ModeMut::Read(&mut op.options),
            Self::Put(op) => ModeMut::Write(&mut op.session),
            Self::Delete(op) => ModeMut::Write(&mut op.session),
            Self::CompareAndSet(op) => ModeMut::Write(&mut op.session),
            Self::Increment(op) => ModeMut::Write(&mut op.session),
            Self::Write(op) => ModeMut::Write(&mut op.session),
            Self::DeleteRange(op) => ModeMut::Write(&mut op.session),
            Self::Transact(op) => ModeMut::Write(&mut op.request.session),
            Self::OpenSession(_) | Self::Snapshot(_) | Self::Watch(_) => ModeMut::Neither,
        }
    }
}

/// The content of [`Op::Transact`].
#[derive(Clone, PartialEq, Default, Debug)]
pub struct Transact {
    /// In a request that names its partition: the keyspace of that partition.
    pub keyspace: String,
    /// The checks, the writes and the session.
    pub request: v1::TransactRequest,
    /// As [`v1::BatchRequest::answer_bytes_max`].
    pub answer_bytes_max: u64,
}

/// The content of [`Op::Verify`]. Its request always names a partition.
#[derive(Clone, PartialEq, Default, Debug)]
pub struct Verify {
    /// The keyspace of the partition.
    pub keyspace: String,
    /// The checks.
    pub request: v1::TransactRequest,
    /// How fresh the replica must be.
    pub options: Option<v1::ReadOptions>,
    /// If set, the checks only name the rows to pause. The bytes of a [`Request`] do not have this field.
    pub pause: Option<Box<PauseStep>>,
}

/// The content of [`Op::Watch`].
#[derive(Clone, PartialEq, Default, Debug)]
pub struct Watch {
    /// The name of the keyspace.
    pub keyspace: String,
    /// The watched keys, unless there is a prefix.
    pub range: Option<v1::KeyRange>,
    /// The prefix of the watched keys.
    pub prefix: Bytes,
    /// In a request that names no partition: the token of the watch. Empty: from now on.
    pub token: Bytes,
    /// Most bytes of keys and values in the answer. 0: the default.
    pub page_bytes: u32,
    /// Which changes to return, and how long to wait for one.
    pub query: v1::ChangesQuery,
}
