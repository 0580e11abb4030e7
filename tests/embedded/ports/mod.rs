//! The ports of a node: how callers reach them, who may use them, and what they serve besides rows.

pub(crate) mod access;
pub(crate) mod console;
mod detours;
mod encryption;
mod many_items;
mod outlet;
mod peaks;
mod pipelines;
mod quotas;
mod reach;
mod readiness;
mod strangers;
pub(crate) mod surface;
mod thin_clients;
