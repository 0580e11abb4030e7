//! What a node refuses when it is overloaded or full, or when a quota is used up.

pub(crate) mod admission;
pub(crate) mod full;
pub(crate) mod quotas;
pub(crate) mod response_budget;
