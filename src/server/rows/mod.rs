//! The `Kv` service, which passes requests on rows to [`meridian_service::Responder`].

mod bundles;
mod checked_reads;
mod heartbeats;
pub(crate) mod inbox;
mod job;
pub(crate) mod kv;
mod outbox;
pub(crate) mod pipeline;
pub(crate) mod row_watch;
pub(crate) mod shared_waits;
mod unrouted;
