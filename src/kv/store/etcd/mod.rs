//! What the requests of etcd's API do to a partition. `crate::etcd` has the state that they need.
//!
//! | file | what it does |
//! |---|---|
//! | `view` | knows which revisions can be read; answers questions about leases |
//! | `range` | reads a range at a revision, in steps |
//! | `branches` | evaluates the compares of a transaction |
//! | `read` | answers a range, or a transaction that only reads |
//! | `events` | reads changes for a watch |
//! | `candidates` | decides what a call of a lock or an election does |
//! | `effort` | estimates the work of a write |
//! | `apply` | applies a write |
//! | `export` | reads all keys at one moment, as a snapshot file of etcd |
//! | `import` | writes keys and leases as another etcd has them |

mod apply;
mod branches;
mod candidates;
mod effort;
mod events;
mod export;
mod import;
mod range;
mod read;
mod view;

pub use events::{EventBudget, EventFilter};
pub use export::EtcdExport;
pub use read::EtcdRead;
pub use view::EtcdView;
