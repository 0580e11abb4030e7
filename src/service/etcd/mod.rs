//! Answers the requests of etcd's API. `etcd_port` has the connections and the users, so the simulation can run all of this.
//!
//! Each node has the [`Stores`], also without the port, because any node may lead a store. An [`Etcd`] answers for one of them.
//!
//! | file | what it does |
//! |---|---|
//! | `replica` | finds the store, and executes a request on this node's replica |
//! | `encoding` | encodes a reply, a long one in steps |
//! | `forwarding` | has another node execute a request |
//! | `relay` | carries a stream or a long reply from a replica to another node |
//! | `pace`, `answers`, `allowance` | limit the share of a node that one store takes: time, memory, and both for one request |
//! | `revision_floor` | notes the revision of a store that is dropped, or ahead of the clock |
//! | `elections` | the services `Lock` and `Election` |
//! | `service` | decides which node executes a request, and tries again; creates the store |
//! | `health` | answers probes, and knows the alarms |
//! | `watch`, `watch_memory` | the service `Watch`; the memory of the watches of a store |
//! | `export` | the file of `etcdctl snapshot save` |
//! | `members`, `figures` | list the members of a store; its size and load |
//! | `stores` | finds a store by its name, and answers other nodes |
//! | `bundles` | lets the calls of all connections share their work |
//! | `import` | writes a batch of `meridian etcd import` |
//! | `lease_ends` | ends leases that were not renewed |

mod allowance;
mod answers;
mod bundles;
pub mod elections;
mod encoding;
mod export;
mod figures;
mod forwarding;
mod health;
mod import;
mod lease_ends;
mod members;
mod pace;
mod relay;
mod replica;
mod revision_floor;
mod service;
mod stores;
mod watch;
mod watch_memory;

pub use export::logins::{ROOT_USER, ZERO, permissions_in};
pub use forwarding::Call;
pub use health::Probe;
pub use members::Reach;
pub use pace::Lane;
pub use revision_floor::retire_store;
pub use service::Etcd;
pub use stores::Stores;
pub use watch::WatchOptions;
