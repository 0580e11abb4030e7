//! The method `Kv.WatchRows`: watches rows for programs that use plain gRPC.
//!
//! The node watches like the client library does, through the same router, and [once](meridian_service::shared_watches) for all callers
//! with the same request. A caller that reads slowly gets its changes later: the next question is only sent after a reply was taken.

use crate::{
    Process,
    access::{Sender, outlet::Outgoing},
};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use meridian_base::error::Error;
use meridian_proto::{
    op::{self, Op},
    v1,
};
use meridian_service::shared_watches::Delivery;
use prost::Message as _;
use std::sync::Arc;

/// A part of a reply takes no further change once it has this many bytes.
const PART_BYTES: usize = 256 << 10;
/// Most bytes of a reply without parts, unless groups must be whole. Clients of gRPC take 4 MiB by default.
const REPLY_BYTES_MAX: usize = 3 << 20;

/// Watches rows, until the caller leaves or loses the right to read them.
pub(crate) async fn watch_rows(
    process: Arc<Process>,
    sender: Sender,
    request: v1::WatchRowsRequest,
) -> Result<impl Stream<Item = Result<Outgoing<Vec<Bytes>>, Error>> + Send + use<>, Error> {
    let v1::WatchRowsRequest { keyspace, range, prefix, ordered, parts, .. } = request.clone();
    let read = Op::Watch(op::Watch { keyspace, range, prefix, ..Default::default() });
    let fail = |error| process.outlet(&sender).fail(error);
    let running = process.admit(None, false)?;
    process.check_rows(&sender, Some(&read), false).map_err(fail)?;
    let watch = running.responder.watch(request).await.map_err(fail)?;

    // The response ends with the first error. The caller then continues with its last token.
    let replies = stream::try_unfold(watch, move |mut watch| async move {
        let Delivery { changes, of } = watch.next().await?;
        // As the time of a read, 0 would ask for the present.
        let resolved = if ordered { of.batch.resolved.max(1) } else { 0 };
        let reply = v1::WatchRowsReply { changes, token: of.token.clone(), ordered, resolved, more: false };

        let replies = match (parts, ordered) {
            (true, _) => parts_of(reply),
            (false, true) => vec![reply],
            (false, false) => small_replies_of(reply, |position| of.batch.token(Some(position))),
        };

        // The replies count in the budget for as long as a slow caller lets them wait.
        let replies = stream::iter(replies).map(move |reply| {
            let _counted = &of;
            Ok(reply)
        });
        Ok::<_, Error>(Some((replies, watch)))
    });
    let messages = replies.try_flatten();
    Ok(messages.map(move |message| {
        let message = process.outlet(&sender).pass_next(&read, message)?;
        Ok(message.encode(&process, |message| message.encode_to_vec().into()).into_pieces())
    }))
}

/// Divides a reply, so that no client has to accept a message of any size. The last part has the token.
fn parts_of(mut reply: v1::WatchRowsReply) -> Vec<v1::WatchRowsReply> {
    let mut parts = Vec::new();
    let mut bytes = 0;
    for change in std::mem::take(&mut reply.changes) {
        if bytes >= PART_BYTES {
            let changes = std::mem::take(&mut reply.changes);
            parts.push(v1::WatchRowsReply { changes, ordered: reply.ordered, more: true, ..Default::default() });
            bytes = 0;
        }
        bytes += change.encoded_len();
        reply.changes.push(change);
    }
    parts.push(reply);
    parts
}

/// Divides a reply into several that each have a token.
fn small_replies_of(
    mut reply: v1::WatchRowsReply,
    token_at: impl Fn(&v1::ChangesPosition) -> Option<Bytes>,
) -> Vec<v1::WatchRowsReply> {
    let mut replies = Vec::new();
    let mut bytes = 0;
    for change in std::mem::take(&mut reply.changes) {
        let size = prost::encoding::message::encoded_len(1, &change);
        if let Some(last) = reply.changes.last().filter(|_| bytes + size > REPLY_BYTES_MAX) {
            let token = token_at(&v1::ChangesPosition { version: last.version, key: Some(last.key.clone()) });
            let changes = std::mem::take(&mut reply.changes);
            replies.push(v1::WatchRowsReply { changes, token: token.unwrap_or_default(), ..Default::default() });
            bytes = 0;
        }
        bytes += size;
        reply.changes.push(change);
    }
    replies.push(reply);
    replies
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_part_has_the_token() {
        let change = |version| v1::RowChange { version, value: vec![0; PART_BYTES / 2].into(), ..Default::default() };
        let reply =
            v1::WatchRowsReply { changes: (1..=5).map(change).collect(), token: "t".into(), ..Default::default() };
        let parts = parts_of(reply.clone());
        let shapes: Vec<_> = parts.iter().map(|part| (part.changes.len(), part.more, part.token.len())).collect();
        assert_eq!(shapes, [(2, true, 0), (2, true, 0), (1, false, 1)]);
        assert_eq!(parts.into_iter().flat_map(|part| part.changes).collect::<Vec<_>>(), reply.changes);
        assert_eq!(parts_of(v1::WatchRowsReply::default()).len(), 1);
    }
}
