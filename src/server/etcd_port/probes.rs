//! What the pages `/health`, `/readyz` and `/livez` check. They need no token.

use super::rights::{self, Client};
use crate::Process;
use http::{HeaderMap, Uri};
use meridian_service::etcd::Probe;

/// Answers the probe at this address, if it is one. The error is the reason for its failure.
pub(super) async fn answer(
    process: &Process,
    client: &Client,
    uri: &Uri,
    headers: &HeaderMap,
) -> Option<Result<(), String>> {
    let has = |wanted: &str| uri.query().unwrap_or_default().split('&').any(|pair| pair == wanted);
    let probe = match uri.path() {
        "/livez" | "/livez/serializable_read" => return Some(process.lives()),
        "/health" => Probe { space: !has("exclude=NOSPACE"), quorum: !has("serializable=true"), replica: false },
        // A full store is ready, as in etcd: clients must reach it to delete keys.
        "/readyz" => Probe { space: false, quorum: !has("exclude=linearizable_read"), replica: true },
        "/readyz/linearizable_read" => Probe { quorum: true, ..Probe::default() },
        "/readyz/serializable_read" | "/readyz/non_learner" => Probe { replica: true, ..Probe::default() },
        "/readyz/data_corruption" => Probe::default(),
        _ => return None,
    };
    if uri.path() == "/readyz"
        && let Ok(running) = process.running()
        && let Err(why) = meridian_node::check_disk(running.responder.node())
    {
        return Some(Err(why));
    }
    // A probe without a user must not count as a program that lacks a token.
    let sender = if rights::has_proof(client, headers) {
        rights::sender_of(process, client, headers)
    } else {
        Default::default()
    };
    Some(match process.running() {
        Ok(running) => Box::pin(running.responder.etcd().store(client.store_of(&sender)).probe(probe)).await,
        Err(error) => Err(meridian_etcd::Fault::from(error).to_string()),
    })
}
