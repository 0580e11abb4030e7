//! `Snapshot`: the store as a file that etcd can restore, followed by the file's SHA-256.

use super::{auth_changes::Scope, calls::Admitted, rights, streams::Subscriber};
use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use futures_util::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use meridian_etcd::{Fault, pb::SnapshotResponse};
use meridian_service::etcd::Lane;
use std::sync::Arc;
use tokio::time::Instant;

/// Most bytes of the file in a message. By default, gRPC's clients take 4 MiB.
const BLOB_BYTES_MAX: usize = 256 << 10;

pub(super) async fn pieces(call: Arc<Admitted>) -> Result<BoxStream<'static, Result<SnapshotResponse, Fault>>, Fault> {
    let subscriber = Subscriber::of(&call)?;
    subscriber.ask(|sender| {
        let map = call.etcd.node.routing().map();
        if sender.user().is_some_and(|me| Scope::of(&map, &call.etcd.name).has_root(me)) {
            return Ok(());
        }
        call.process.check_admin(sender, &call.etcd.name).map_err(|error| rights::refusal(sender, error))
    })??;

    let deadline = Instant::now() + call.patience;
    call.wait_for_turn(Lane::Requests, 0, deadline).await?;
    let pieces = Arc::clone(&call.etcd).export(deadline).await?;

    let mut checksum = Context::new(&SHA256);
    let messages = pieces.map_ok(move |piece| stream::iter(messages_of(piece, &mut checksum)).map(Ok)).try_flatten();
    let checked = call.paced(Lane::Requests, messages.boxed()).map(move |message| subscriber.check().and(message));
    Ok(checked.boxed())
}

fn messages_of(mut piece: SnapshotResponse, checksum: &mut Context) -> Vec<SnapshotResponse> {
    checksum.update(&piece.blob);
    let mut messages = Vec::new();
    while !piece.blob.is_empty() {
        let blob = piece.blob.split_to(piece.blob.len().min(BLOB_BYTES_MAX));
        messages.push(SnapshotResponse { blob, remaining_bytes: piece.remaining_bytes + piece.blob.len() as u64 });
    }

    if piece.remaining_bytes == 0 {
        let blob = Bytes::copy_from_slice(checksum.clone().finish().as_ref());
        messages.push(SnapshotResponse { blob, remaining_bytes: 0 });
    }
    messages
}
