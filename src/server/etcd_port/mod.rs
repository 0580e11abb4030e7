//! The port of the setting `etcd.listen`: takes calls of etcd's API from connections, and passes them to `etcd`.
//!
//! | file | what it does |
//! |---|---|
//! | `credentials`, `rights` | who sends a call, to which store, and whether they may |
//! | `calls` | one call, as a message and its answer in protobuf |
//! | `streams` | watches; how open streams follow changes of their sender |
//! | `auth`, `auth_changes` | the service `Auth`: logging in, users and roles |
//! | `store_root` | which of them the root of a store manages |
//! | `stranded` | when a read must not create the default store |
//! | `elections` | the services `Lock` and `Election` |
//! | `range_stream`, `snapshot` | a range in pages; the store as a file of etcd |
//! | `dispatch` | which of these answers a method |
//! | `grpc`, `json`, `websocket` | the forms in which calls arrive |
//! | `json_text` | writes a reply as JSON, a long one in pieces |
//! | `probes`, `metrics_page` | the pages about health; `/metrics` |
//! | `listener` | accepts connections |

mod auth;
mod auth_changes;
mod calls;
mod credentials;
mod dispatch;
mod elections;
mod grpc;
mod json;
mod json_text;
mod listener;
mod metrics_page;
mod probes;
mod range_stream;
mod rights;
mod snapshot;
mod store_root;
mod stranded;
mod streams;
mod websocket;

pub(crate) use listener::serve;
