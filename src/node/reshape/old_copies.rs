//! Looks for the rows of a partition on the nodes that have no replica of it. A [survey](super::survey) does so if no replica has rows.
//!
//! Such a node has an *old copy* if it was replaced while it was down. It [keeps](super::last_copies) that copy while all members are
//! out of contact.
//!
//! The question is a [`Kind::Survey`] with the id of the partition (u64) and [`QUESTION`]. The answer is a [`Holding`].

use super::last_copies;
use crate::{Node, health};
use bytes::{Buf as _, Bytes};
use futures_util::future::join_all;
use meridian_base::{
    error::Error,
    feature::Level,
    key::{NodeId, PartitionId},
};
use meridian_placement::{Map, Partition, Refusal};
use meridian_transport::Kind;
use std::time::Duration;

/// Most time for the answer of one node to a survey.
pub(super) const SURVEY_DEADLINE: Duration = Duration::from_millis(1_000);
/// In a question of a survey: asks for an old copy.
pub(super) const QUESTION: u8 = 2;
/// The first byte of each kind of answer.
const NOTHING: u8 = 0;
const NOT_KNOWN_YET: u8 = 1;
const COPY: u8 = 2;

/// What a node has of the rows of a partition. The order is that of the age, with the newest copy last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Holding {
    Nothing,
    /// The node is still opening its replicas, or is too slow to answer.
    NotKnownYet,
    /// A replica of this partition, which is the one that was asked for, or an earlier owner of its keys.
    Copy {
        partition: PartitionId,
        last_index: u64,
    },
}

impl Holding {
    pub(super) fn here(node: &Node, id: PartitionId) -> Self {
        let map = node.routing.map();
        let owner = map.partition(id).cloned().or_else(|| map.parent_of(id)?.child());
        let Some(owner) = owner.filter(|_| node.lost_files().is_none()) else { return Self::Nothing };
        if node.is_opening() {
            return Self::NotKnownYet;
        }

        // A former replica runs until the node has followed the map that removes it.
        let donor = last_copies::running_donor(node, &owner);
        let donor = donor.or_else(|| last_copies::find_next(node, &map, &owner, &owner.span.start));
        donor.map_or(Self::Nothing, |donor| Self::Copy { partition: donor.key().0, last_index: donor.last_index })
    }

    pub(super) fn encode(self) -> Bytes {
        match self {
            Self::Nothing => vec![NOTHING],
            Self::NotKnownYet => vec![NOT_KNOWN_YET],
            Self::Copy { partition, last_index } => {
                [&[COPY][..], &partition.0.to_be_bytes(), &last_index.to_be_bytes()].concat()
            }
        }
        .into()
    }

    fn decode(mut bytes: Bytes) -> Option<Self> {
        match bytes.try_get_u8().ok()? {
            NOTHING => Some(Self::Nothing),
            NOT_KNOWN_YET => Some(Self::NotKnownYet),
            COPY => {
                let partition = PartitionId(bytes.try_get_u64().ok()?);
                Some(Self::Copy { partition, last_index: bytes.try_get_u64().ok()? })
            }
            _ => None,
        }
    }
}

/// The node with the newest old copy of a partition. With `from`, only that node counts.
///
/// # Errors
/// While one of the nodes is starting or slow, because it may have the last copy.
pub(super) async fn find_host(
    node: &Node,
    map: &Map,
    partition: &Partition,
    from: Option<NodeId>,
) -> Result<Option<NodeId>, Error> {
    if !node.feature_level().is_at_least(Level::OLD_COPIES) {
        return Ok(None);
    }

    let present = map.nodes().values().filter(|other| other.standing.is_present()).map(|other| other.id);
    let asked =
        present.filter(|other| partition.replica_on(*other).is_none() && from.is_none_or(|from| from == *other));
    let holdings = join_all(asked.map(async |other| (ask(node, other, partition.id).await, other))).await;

    if let Some((_, late)) = holdings.iter().find(|(holding, _)| *holding == Holding::NotKnownYet) {
        let why =
            format!("{late} is starting or slow, and may have an old copy of its rows; try again when it is ready");
        return Err(Refusal::RecoverImpossible { partition: partition.id, why }.into());
    }
    let newest = holdings.into_iter().max().filter(|(holding, _)| *holding != Holding::Nothing);
    Ok(newest.map(|(_, host)| host))
}

async fn ask(node: &Node, other: NodeId, id: PartitionId) -> Holding {
    if other == node.id() {
        return Holding::here(node, id);
    }
    if health::is_starting(node, other) {
        return Holding::NotKnownYet;
    }

    let question = [&id.0.to_be_bytes()[..], &[QUESTION]].concat();
    let answer = node.endpoint.call_while_moving(other, Kind::Survey, question.into(), SURVEY_DEADLINE).await;
    if let Some(holding) = answer.ok().and_then(Holding::decode) {
        return holding;
    }

    // A node that is in contact deletes its copy as soon as the recovered partition runs.
    node.liveness.until_current(&[other]).await;
    if node.liveness.is_silent(other) { Holding::Nothing } else { Holding::NotKnownYet }
}
