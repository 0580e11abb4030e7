//! What users are told when the placement driver refuses a command.

use super::command::Refusal;
use meridian_base::error::{Error, ErrorKind, Outcome};

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        let message = refusal.to_string();
        let error = match &refusal {
            Refusal::NotInitialized => Self::new(ErrorKind::NotInitialized, message),
            Refusal::ClusterMismatch { ours, theirs } => {
                Self::new(ErrorKind::ClusterMismatch, message).with("ours", ours).with("theirs", theirs)
            }
            Refusal::IdentityMismatch { uuid, claimed, known } => Self::new(ErrorKind::IdentityMismatch, message)
                .with("uuid", uuid)
                .with("claimed", claimed)
                .with("known", known),
            Refusal::AddressTaken { address, node } => {
                Self::new(ErrorKind::IdentityMismatch, message).with("address", address).with("node", node)
            }
            Refusal::FieldInvalid { field, .. } => Self::field(field.as_str(), message),
            Refusal::NameInvalid(_) => Self::new(ErrorKind::NameInvalid, message).in_field("name"),
            Refusal::KeyspaceExists { .. } => Self::new(ErrorKind::KeyspaceExists, message).in_field("name"),
            // 0 means that waiting does not help: unlike other limits, this one does not make room by itself.
            Refusal::LimitReached { limit, .. } => {
                Self::new(ErrorKind::Overloaded, message).with("limit", limit).retry_after(0)
            }
            Refusal::PartitionUnknown(partition) | Refusal::StepOutdated { partition, .. } => {
                Self::new(ErrorKind::WrongPartition, message).with("partition", partition)
            }
            Refusal::NodeUnknown(node) => Self::new(ErrorKind::NodeUnknown, message).with("node", node),
            Refusal::NodeRemoved(node) => Self::new(ErrorKind::NodeRemoved, message).with("node", node),
            Refusal::StandingRefused { node, .. } => Self::new(ErrorKind::NodeNeeded, message).with("node", node),
            Refusal::NoNodeForReplicas => Self::new(ErrorKind::NodeNeeded, message),
            Refusal::SplitImpossible { partition, .. } => Self::field("at", message).with("partition", partition),
            Refusal::MergeImpossible { left, right, .. } => {
                Self::field("with", message).with("left", left).with("right", right)
            }
            Refusal::RecoverImpossible { partition, .. } => {
                Self::field("partition", message).with("partition", partition)
            }
            Refusal::ReportInvalid { partition, .. } => {
                Self::new(ErrorKind::Internal, message).with("partition", partition)
            }
        };
        error.outcome(Outcome::NotApplied)
    }
}
