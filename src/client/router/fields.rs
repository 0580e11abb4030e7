//! Fields that several answers have in common.

use super::mismatched;
use crate::token::SessionToken;
use meridian_base::{
    error::Error,
    key::{PartitionId, Version},
};
use meridian_proto::{
    op::Answer,
    v1::{self, batch_item_reply},
};

/// Calls `change` for each [`v1::ReadInfo`] in the answer of a partition.
pub(super) fn for_each_read(result: &mut Answer, change: impl FnMut(&mut v1::ReadInfo)) {
    match result {
        Answer::Get(reply) => reply.read.iter_mut().for_each(change),
        Answer::BatchGet(reply) => reply.items.iter_mut().flat_map(|item| &mut item.read).for_each(change),
        Answer::Scan(reply) => reply.reads.iter_mut().for_each(change),
        Answer::Count(reply) => reply.reads.iter_mut().for_each(change),
        Answer::Verify(reply) => reply.reads.iter_mut().for_each(change),
        _ => {}
    }
}

/// Describes the replica that has answered a read of rows.
#[inline]
pub(super) fn first_read(result: &Answer) -> Option<&v1::ReadInfo> {
    match result {
        Answer::Get(reply) => reply.read.as_ref(),
        Answer::BatchGet(reply) => reply.items.iter().find_map(|item| item.read.as_ref()),
        Answer::Scan(v1::ScanReply { reads, changes: None, .. }) | Answer::Count(v1::CountReply { reads, .. }) => {
            reads.first()
        }
        _ => None,
    }
}

/// Calls `change` for each [`v1::WriteInfo`] in the answer of a partition.
pub(super) fn for_each_write(result: &mut Answer, change: impl FnMut(&mut v1::WriteInfo)) {
    match result {
        Answer::Write(reply) => reply.info.iter_mut().for_each(change),
        Answer::Batch(reply) => {
            let infos = reply.items.iter_mut().filter_map(|item| match &mut item.result {
                Some(batch_item_reply::Result::Write(reply)) => reply.info.as_mut(),
                _ => None,
            });
            infos.for_each(change);
        }
        Answer::Transact(reply) => {
            let of_writes = reply.writes.iter_mut().flat_map(|write| &mut write.info);
            of_writes.chain(&mut reply.info).chain(&mut reply.parts).for_each(change);
        }
        Answer::DeleteRange(reply) => reply.infos.iter_mut().for_each(change),
        _ => {}
    }
}

/// The partition time of a read.
pub(crate) fn time_of(read: &v1::ReadInfo) -> Result<Version, Error> {
    let seen = SessionToken::decode(read.session_token.clone())?.seen(PartitionId(read.partition));
    Ok(seen.ok_or_else(mismatched)?.version)
}

/// A version that is at least that of every change which the answer of a partition shows.
#[must_use]
pub fn newest_version(answer: &Answer) -> u64 {
    let token = match answer {
        Answer::Write(reply) if reply.applied => return reply.version,
        Answer::Get(v1::GetReply { row: Some(row), .. }) => return row.version,
        Answer::Write(reply) => reply.info.as_ref().map(|info| &info.session_token),
        Answer::Get(reply) => reply.read.as_ref().map(|read| &read.session_token),
        Answer::BatchGet(reply) => reply.items.iter().find_map(|item| Some(&item.read.as_ref()?.session_token)),
        Answer::Scan(v1::ScanReply { reads, .. }) | Answer::Count(v1::CountReply { reads, .. }) => {
            reads.first().map(|read| &read.session_token)
        }
        Answer::Batch(reply) => reply.items.iter().find_map(|item| match &item.result {
            Some(batch_item_reply::Result::Write(reply)) => Some(&reply.info.as_ref()?.session_token),
            _ => None,
        }),
        Answer::Transact(reply) => reply.info.as_ref().map(|info| &info.session_token),
        Answer::DeleteRange(reply) => reply.infos.first().map(|info| &info.session_token),
        _ => None,
    };
    let token = token.and_then(|token| SessionToken::decode(token.clone()).ok());
    token.and_then(|token| token.iter().map(|(_, seen)| seen.version).max()).unwrap_or(0)
}
