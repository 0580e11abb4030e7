//! Fields that several answers have in common.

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
            reply.writes.iter_mut().flat_map(|write| &mut write.info).chain(&mut reply.info).for_each(change);
        }
        Answer::DeleteRange(reply) => reply.infos.iter_mut().for_each(change),
        _ => {}
    }
}
