//! What a node refuses when it is overloaded or full, or when a quota is used up.

pub(crate) mod admission;
pub(crate) mod full;
pub(crate) mod memory;
mod memory_rule;
pub(crate) mod memory_use;
pub(crate) mod quotas;
pub(crate) mod response_budget;
