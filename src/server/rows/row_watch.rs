//! The method `Kv.WatchRows`: watches rows for programs that use plain gRPC.
//!
//! The node watches like the client library does, through the same router. A caller that reads slowly gets its changes
//! later: nothing is queued for it, because the next question is only sent after the last reply was taken.

use crate::{
    Process,
    access::{Sender, outlet::Outgoing},
};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use meridian_base::error::Error;
use meridian_proto::{
    op::{self, Op},
    v1,
};
use prost::Message as _;
use std::sync::Arc;

/// A part of a reply takes no further change once it has this many bytes.
const PART_BYTES: usize = 256 << 10;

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
        let batch = watch.next().await?;
        let token = batch.token(None).unwrap_or_default();
        // As the time of a read, 0 would ask for the present.
        let resolved = if ordered { batch.resolved.max(1) } else { 0 };
        let reply = v1::WatchRowsReply { changes: batch.changes, token, ordered, resolved, more: false };
        Ok::<_, Error>(Some((reply, watch)))
    });
    let messages = replies.flat_map(move |reply| {
        stream::iter(match reply {
            Ok(reply) if parts => parts_of(reply).into_iter().map(Ok).collect(),
            whole => vec![whole],
        })
    });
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
