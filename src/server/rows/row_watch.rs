//! The method `Kv.WatchRows`: watches rows for programs that use plain gRPC.
//!
//! The node watches like the client library does, through the same router. A caller that reads slowly gets its changes
//! later: nothing is queued for it, because the next question is only sent after the last reply was taken.

use crate::{Process, access::Sender};
use futures_util::{Stream, stream};
use meridian_base::error::Error;
use meridian_proto::{
    op::{self, Op},
    status_of, v1,
};
use std::sync::Arc;
use tonic::Status;

/// Watches rows, until the caller leaves or loses the right to read them.
pub(crate) async fn watch_rows(
    process: Arc<Process>,
    sender: Sender,
    request: v1::WatchRowsRequest,
) -> Result<impl Stream<Item = Result<v1::WatchRowsReply, Status>> + Send + use<>, Status> {
    let v1::WatchRowsRequest { keyspace, range, prefix, ordered, .. } = request.clone();
    let read = Op::Watch(op::Watch { keyspace, range, prefix, ..Default::default() });
    let told = |error: Error| status_of(&error);
    let running = process.admit(None, false).map_err(told)?;
    process.check_rows(&sender, Some(&read), false).map_err(told)?;
    let watch = running.responder.watch(request).await.map_err(told)?;
    Ok(stream::unfold(Some(watch), move |watch| {
        let (process, sender, read) = (Arc::clone(&process), sender.clone(), read.clone());
        async move {
            let mut watch = watch?;
            let next = async {
                let batch = watch.next().await?;
                process.check_rows(&sender.now(&process), Some(&read), false)?;
                let token = batch.token(None).unwrap_or_default();
                // As the time of a read, 0 would ask for the present.
                let resolved = if ordered { batch.resolved.max(1) } else { 0 };
                Ok::<_, Error>(v1::WatchRowsReply { changes: batch.changes, token, ordered, resolved })
            };
            match next.await {
                Ok(reply) => Some((Ok(reply), Some(watch))),
                // The caller continues with its last token.
                Err(error) => Some((Err(status_of(&error)), None)),
            }
        }
    }))
}
