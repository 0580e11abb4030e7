//! Fields that several operations of the API, or several answers, have in common.

use bytes::Bytes;
use meridian_proto::v1::{self, batch_item_reply, reply, request};

/// The keyspace and the key of a write to one row; `None` for other operations.
pub(super) fn written_key(op: &request::Op) -> Option<(&str, &Bytes)> {
    use request::Op;
    Some(match op {
        Op::Put(put) => (&put.keyspace, &put.key),
        Op::Delete(delete) => (&delete.keyspace, &delete.key),
        Op::CompareAndSet(cas) => (&cas.keyspace, &cas.key),
        Op::Increment(increment) => (&increment.keyspace, &increment.key),
        _ => return None,
    })
}

/// The session of a write; `None` for operations that read.
pub(super) fn session_mut(op: &mut request::Op) -> Option<&mut Option<v1::WriteSession>> {
    use request::Op;
    Some(match op {
        Op::Put(put) => &mut put.session,
        Op::Delete(delete) => &mut delete.session,
        Op::CompareAndSet(cas) => &mut cas.session,
        Op::Increment(increment) => &mut increment.session,
        Op::Write(batch) => &mut batch.session,
        Op::DeleteRange(delete) => &mut delete.session,
        _ => return None,
    })
}

/// The options of a read; `None` for operations that write.
pub(super) fn options(op: &request::Op) -> Option<&Option<v1::ReadOptions>> {
    use request::Op;
    Some(match op {
        Op::Get(get) => &get.options,
        Op::BatchGet(get) => &get.options,
        Op::Scan(scan) => &scan.options,
        Op::Count(count) => &count.options,
        _ => return None,
    })
}

/// As [`options`].
pub(super) fn options_mut(op: &mut request::Op) -> Option<&mut Option<v1::ReadOptions>> {
    use request::Op;
    Some(match op {
        Op::Get(get) => &mut get.options,
        Op::BatchGet(get) => &mut get.options,
        Op::Scan(scan) => &mut scan.options,
        Op::Count(count) => &mut count.options,
        _ => return None,
    })
}

/// Calls `change` for each [`v1::ReadInfo`] in the answer of a partition.
pub(super) fn for_each_read(result: &mut reply::Result, change: impl FnMut(&mut v1::ReadInfo)) {
    match result {
        reply::Result::Get(reply) => reply.read.iter_mut().for_each(change),
        reply::Result::BatchGet(reply) => reply.items.iter_mut().flat_map(|item| &mut item.read).for_each(change),
        reply::Result::Scan(reply) => reply.reads.iter_mut().for_each(change),
        reply::Result::Count(reply) => reply.reads.iter_mut().for_each(change),
        _ => {}
    }
}

/// Calls `change` for each [`v1::WriteInfo`] in the answer of a partition.
pub(super) fn for_each_write(result: &mut reply::Result, change: impl FnMut(&mut v1::WriteInfo)) {
    match result {
        reply::Result::Write(reply) => reply.info.iter_mut().for_each(change),
        reply::Result::Batch(reply) => {
            let infos = reply.items.iter_mut().filter_map(|item| match &mut item.result {
                Some(batch_item_reply::Result::Write(reply)) => reply.info.as_mut(),
                _ => None,
            });
            infos.for_each(change);
        }
        reply::Result::DeleteRange(reply) => reply.infos.iter_mut().for_each(change),
        _ => {}
    }
}
