//! The `Kv` service, which passes requests on rows to [`meridian_service::Responder`].

mod bundles;
mod heartbeats;
pub(crate) mod kv;
pub(crate) mod pipeline;
pub(crate) mod row_watch;
