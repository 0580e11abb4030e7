//! What a node knows about the other nodes.

pub(crate) mod board;
pub(crate) mod condition;
pub(crate) mod conditions;
pub(crate) mod hearsay;
pub(crate) mod held;
pub(crate) mod levels;
pub(crate) mod liveness;
pub(crate) mod messages;
pub(crate) mod starts;
pub(crate) mod watched;
