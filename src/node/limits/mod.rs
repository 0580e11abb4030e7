//! What a node refuses when it is overloaded or full, or when a quota is used up.

pub(crate) mod admission;
pub(crate) mod full;
pub(crate) mod memory;
mod memory_rule;
mod memory_table;
pub(crate) mod memory_use;
pub(crate) mod quotas;
pub(crate) mod refusal;
pub(crate) mod request_budget;
pub(crate) mod request_ledger;
mod request_shares;
pub(crate) mod response_budget;
