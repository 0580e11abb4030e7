//! etcd's API: answers its requests, and serves the port of the setting `etcd.listen`.
//!
//! Each node has the [`Etcd`] service, also without the port, because any node may lead the store. The files below the line know
//! connections and users. The simulation runs those above it.
//!
//! | file | what it does |
//! |---|---|
//! | `replica` | finds the store, and executes a request on this node's replica |
//! | `forwarding` | has another node execute a request |
//! | `service` | decides which node executes a request, and tries again; creates the store |
//! | `watches`, `watch_stream` | the watches of one stream, and when they are served |
//! | `lease_ends` | ends leases that were not renewed |
//! | – | |
//! | `rights` | who sends a call, and whether they may |
//! | `calls` | one call, as a message and its answer in protobuf |
//! | `grpc`, `json` | the two forms in which calls arrive |
//! | `port` | accepts connections |

mod calls;
mod forwarding;
mod grpc;
mod json;
mod lease_ends;
pub(crate) mod port;
mod replica;
mod rights;
mod service;
mod watch_stream;
mod watches;

pub use service::Etcd;
pub use watch_stream::WatchOptions;
