//! What users are told when the placement driver refuses a command.

use super::command::Refusal;
use meridian_base::error::{Error, Outcome, Reason};

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        let message = refusal.to_string();
        let error = match &refusal {
            Refusal::NotInitialized => Self::new(Reason::NotInitialized, message),
            Refusal::ClusterMismatch { ours, theirs } => {
                Self::new(Reason::ClusterMismatch, message).with("ours", ours).with("theirs", theirs)
            }
            Refusal::IdentityMismatch { uuid, claimed, known } => Self::new(Reason::IdentityMismatch, message)
                .with("uuid", uuid)
                .with("claimed", claimed)
                .with("known", known),
            Refusal::AddressTaken { address, node } => {
                Self::new(Reason::IdentityMismatch, message).with("address", address).with("node", node)
            }
            Refusal::FieldInvalid { field, .. } => Self::field(field.as_str(), message),
            Refusal::NameInvalid(_) => Self::new(Reason::NameInvalid, message).in_field("name"),
            Refusal::KeyspaceExists { .. } => Self::new(Reason::KeyspaceExists, message).in_field("name"),
            // 0 means that waiting does not help: unlike other limits, this one does not make room by itself.
            Refusal::LimitReached { limit, .. } => {
                Self::new(Reason::Overloaded, message).with("limit", limit).retry_after(0)
            }
            Refusal::PartitionUnknown(partition) | Refusal::StepOutdated { partition, .. } => {
                Self::new(Reason::WrongPartition, message).with("partition", partition)
            }
            Refusal::NodeUnknown(node) => Self::new(Reason::NodeUnknown, message).with("node", node),
            Refusal::NodeRemoved(node) => Self::new(Reason::NodeRemoved, message).with("node", node),
            Refusal::StandingRefused { node, .. } => Self::new(Reason::NodeNeeded, message).with("node", node),
            Refusal::NoNodeForReplicas => Self::new(Reason::NodeNeeded, message),
            Refusal::SplitImpossible { partition, .. } => Self::field("at", message).with("partition", partition),
            Refusal::MergeImpossible { left, right, .. } => {
                Self::field("with", message).with("left", left).with("right", right)
            }
            Refusal::RecoverImpossible { partition, .. } => {
                Self::field("partition", message).with("partition", partition)
            }
            Refusal::ReportInvalid { partition, .. } => {
                Self::new(Reason::Internal, message).with("partition", partition)
            }
        };
        error.outcome(Outcome::NotApplied)
    }
}
