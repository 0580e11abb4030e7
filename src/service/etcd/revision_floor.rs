//! Keeps the revision of a name from falling: see [`meridian_placement::store_names`].

use super::figures;
use meridian_base::{error::Error, feature::Level};
use meridian_kv::etcd_revision_after_copy;
use meridian_node::Node;
use meridian_placement::{Command, is_etcd_store, store_names::RetireStore};
use tokio::time::Instant;

/// To be called before a keyspace is dropped. If it is a store, the next one with its name begins above its revisions.
///
/// The store may have lost its quorum, and it takes writes until its nodes learn of the drop. So the noted revision lies far above
/// that of the replicas that answer, and it also rises with the clock.
///
/// # Errors
/// Those of the placement driver.
pub async fn retire_store(node: &Node, name: &str, deadline: Instant) -> Result<(), Error> {
    if !is_etcd_store(name) || !node.feature_level().is_at_least(Level::FIFTH) {
        return Ok(());
    }
    let known = figures::list(node, &|other| other == name).await.pop().and_then(|store| store.figures);
    let now_ms = node.now_ms();
    let revision = etcd_revision_after_copy(known.map_or(0, |known| known.revision.cast_signed()), now_ms, now_ms);
    let command = Command::RetireStore(RetireStore { name: name.to_owned(), revision });
    node.driver().execute(&command, deadline).await.map(drop)
}
