//! Keeps the revision of a name from falling: see [`meridian_placement::store_names`].

use super::{
    figures,
    forwarding::{self, Call},
    service::header_in,
};
use meridian_base::error::Error;
use meridian_etcd::Action;
use meridian_kv::{ETCD_REVISION_MARGIN, ETCD_REVISION_MAX, etcd_revision_after_copy};
use meridian_node::Node;
use meridian_placement::{Command, is_etcd_store, store_names::RetireStore};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The pause before the store is asked again for its revision.
const ASK_EVERY: Duration = Duration::from_millis(50);

/// To be called before a keyspace is dropped. If it is a store, the next one with its name begins above its revisions.
///
/// The store takes writes until its nodes learn of the drop, so the noted revision has a margin. If no quorum answers, the highest
/// revision is unknown, and the noted one follows the clock.
///
/// # Errors
/// Those of the placement driver.
pub async fn retire_store(node: &Node, name: &str, deadline: Instant) -> Result<(), Error> {
    if !is_etcd_store(name) {
        return Ok(());
    }

    let halfway = deadline - deadline.saturating_duration_since(Instant::now()) / 2;
    let revision = match Box::pin(confirmed_revision(node, name, halfway)).await {
        Some(revision) => (revision + ETCD_REVISION_MARGIN).min(ETCD_REVISION_MAX - 1),
        None => {
            let known = figures::list(node, &|other| other == name).await.pop().and_then(|store| store.figures);
            let now_ms = node.now_ms();
            etcd_revision_after_copy(known.map_or(0, |known| known.revision.cast_signed()), now_ms, now_ms)
        }
    };

    note(node, name, revision, deadline).await
}

/// The revision that the placement driver should note for a store that has reached `revision`. `None`: if the store were lost
/// now, the next one would begin above it anyway.
pub(super) fn revision_to_note(node: &Node, name: &str, revision: u64) -> Option<u64> {
    let now_ms = node.now_ms();
    let is_ahead = revision > etcd_revision_after_copy(0, now_ms, now_ms);
    let noted = node.routing().look().policies().noted_revision(name);
    let is_near_noted = (revision + ETCD_REVISION_MARGIN / 2).min(ETCD_REVISION_MAX - 1) > noted;

    let is_due = is_ahead && is_near_noted;
    is_due.then(|| (revision + ETCD_REVISION_MARGIN).min(ETCD_REVISION_MAX - 1))
}

/// Lets every later store of this name begin at `revision` or above.
pub(super) async fn note(node: &Node, name: &str, revision: u64, deadline: Instant) -> Result<(), Error> {
    let counted_max = Some(ETCD_REVISION_MARGIN);
    let command = Command::RetireStore(RetireStore { name: name.to_owned(), revision, counted_max });
    node.driver().execute(&command, deadline).await.map(drop)
}

/// The revision after all acknowledged writes. It comes from a write that changes nothing, because a closed store refuses reads.
async fn confirmed_revision(node: &Node, name: &str, until: Instant) -> Option<u64> {
    let call = Call::of_action(Action::Advance(0));
    while Instant::now() < until {
        let map = node.routing().map();
        let store = map.etcd_store(name).filter(|store| !node.liveness().quorum_lost(&store.members))?;
        for member in store.members.iter().filter(|member| node.liveness().may_answer(member.node)) {
            if let Ok(Ok((reply, _))) = forwarding::send(node, name, member.node, call.to_parts(), until).await {
                return Some(header_in(&reply).revision.unsigned_abs());
            }
        }
        sleep(ASK_EVERY).await;
    }
    None
}
