//! Accepts connections, and reads and writes the messages of gRPC calls.

pub(crate) mod accept;
pub(crate) mod authority;
pub(crate) mod call_tasks;
pub(crate) mod counted_body;
pub(crate) mod flow;
pub(crate) mod guests;
mod header_block;
pub(crate) mod http2_sizes;
pub(crate) mod kv_methods;
pub(crate) mod listen;
pub(crate) mod message;
pub(crate) mod methods;
pub(crate) mod newcomers;
pub(crate) mod rare;
pub(crate) mod refusals;
pub(crate) mod response;
mod stream_holds;
