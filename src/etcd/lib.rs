//! The messages and errors of etcd's v3 API, which nodes speak at a port of its own.
//!
//! A *store* stands for one etcd. It is the single partition of the keyspace `_etcd` or `_etcd.NAME`. A store counts its
//! *revision*: 1 while it is new, and one more for each transaction that changes a key.
//!
//! | to learn about | read |
//! |---|---|
//! | which requests are valid, and which keys they name | `method`, `request`, `shape`, `keys` |
//! | what a log entry holds | `command`, `import`, `candidacy` |
//! | the file of `etcdctl snapshot save` | `snapshot_file`, `logins`, `bolt` |
//! | errors | `fault` |
//! | what requests do to the store | `kv::store::etcd` |
//! | forwarding, watches and the end of leases | `service::etcd` |
//! | the port: gRPC, JSON and users | `server::etcd_port` |

/// The messages, from `proto/etcd/etcd.proto`.
#[allow(missing_docs, clippy::all, unreachable_pub, unused_qualifications, reason = "generated; named as in etcd")]
pub mod pb {
    include!("generated/etcdserverpb.rs");
}

mod bolt;
mod candidacy;
mod command;
mod fault;
mod import;
mod keys;
mod logins;
mod method;
mod request;
mod shape;
mod snapshot_file;

pub use candidacy::{Candidacy, candidates};
pub use command::{Action, Command, Reply, Revoke, header_at};
pub use fault::Fault;
pub use import::{Import, Imported, LeaseRange};
pub use keys::span_of;
pub use logins::Logins;
pub use method::Method;
pub use request::{Request, Touch};
pub use shape::{KEY_BYTES_MAX, REQUEST_BYTES_MAX, ROW_BYTES_MAX, TXN_OPS_MAX, all_ops_max};
pub use snapshot_file::{SnapshotFile, SnapshotOutline};

/// Descriptors of the services, from which their JSON form follows.
pub const DESCRIPTORS: &[u8] = include_bytes!("generated/etcd.bin");

/// The version of etcd that nodes report. Clients choose features by it: Kubernetes asks for the progress of its watches
/// from 3.5.13 on. It tries `RangeStream` whatever the version.
pub const VERSION: &str = "3.6.5";
/// The version of the cluster and of its storage that nodes report.
pub const CLUSTER_VERSION: &str = "3.6.0";
