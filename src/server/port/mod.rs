//! Accepts connections, and reads and writes the messages of gRPC calls.

pub(crate) mod accept;
pub(crate) mod authority;
pub(crate) mod call_tasks;
pub(crate) mod counted_body;
pub(crate) mod flow;
pub(crate) mod guests;
pub(crate) mod http2_sizes;
pub(crate) mod item_counts;
pub(crate) mod kv_methods;
pub(crate) mod listen;
pub(crate) mod message;
pub(crate) mod methods;
pub(crate) mod newcomers;
pub(crate) mod rare;
pub(crate) mod refusals;
pub(crate) mod response;
mod sockets;
mod stream_holds;
