//! Looks for the rows of a partition on all nodes. A [survey](super::survey) does so if no replica has its last change.
//!
//! A node has an *old copy* if it was replaced while it was down, or has missed a split or a merge. It [keeps](super::last_copies) that
//! copy while the partition has no quorum.

use super::{
    questions::{self, Holding},
    sources::{self, Sources},
};
use crate::{Node, health};
use futures_util::future::join_all;
use meridian_base::{error::Error, key::NodeId};
use meridian_placement::{Map, Partition, Refusal, recovery::Survivor};

/// Finds the newest rows of a partition. With `from`, only that node counts.
///
/// # Errors
/// While one of the nodes is starting or slow, because it may have the last copy.
pub(super) async fn find(
    node: &Node,
    map: &Map,
    partition: &Partition,
    chosen: Option<&Survivor>,
    from: Option<NodeId>,
) -> Result<Sources, Error> {
    let present = map.nodes().values().filter(|other| other.standing.is_present()).map(|other| other.id);
    let asked = present.filter(|other| from.is_none_or(|from| from == *other));
    let holdings = join_all(asked.map(async |other| (other, ask(node, other, partition).await))).await;

    // The survivor's node may have stopped since it has described its replica.
    let with_rows = chosen.filter(|chosen| chosen.held.last_index > 0).map(|chosen| chosen.survivor.node);
    let is_late =
        |(host, holding): &&(NodeId, Holding)| holding.is_late || with_rows == Some(*host) && holding.offers.is_empty();
    if let Some((late, _)) = holdings.iter().find(is_late) {
        let instead = chosen.map(|chosen| format!(", or use only one node with `--from {}`", chosen.survivor.node));
        let why = format!(
            "{late} is starting or slow, and may have an old copy of its rows; try again when it is ready{}",
            instead.unwrap_or_default()
        );
        return Err(Refusal::RecoverImpossible { partition: partition.id, why }.into());
    }

    let mut offers = Vec::new();
    for (host, holding) in holdings {
        offers.extend(holding.offers.into_iter().map(|offer| (host, offer)));
    }
    Ok(sources::choose(&partition.span, &offers, chosen.map(|chosen| chosen.survivor)))
}

async fn ask(node: &Node, other: NodeId, partition: &Partition) -> Holding {
    if other != node.id() && health::is_starting(node, other) {
        return Holding::LATE;
    }
    if let Some(holding) = questions::ask_holding(node, other, partition).await {
        return holding;
    }

    // A node that is in contact deletes its copy as soon as the recovered partition runs.
    node.liveness.until_current(&[other]).await;
    if node.liveness.is_silent(other) { Holding::default() } else { Holding::LATE }
}
