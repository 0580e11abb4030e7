//! The port of the setting `etcd.listen`: takes calls of etcd's API from connections, and passes them to `etcd`.
//!
//! | file | what it does |
//! |---|---|
//! | `rights` | who sends a call, and whether they may |
//! | `calls` | one call, as a message and its answer in protobuf |
//! | `grpc`, `json` | the two forms in which calls arrive |
//! | `probes` | what the pages about health check |
//! | `listener` | accepts connections |

mod calls;
mod grpc;
mod json;
mod listener;
mod probes;
mod rights;

pub(crate) use listener::serve;
