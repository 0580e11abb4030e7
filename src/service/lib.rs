//! Answers requests that read and write rows. It opens no socket, so the simulation runs all of it.
//!
//! | to learn about | read |
//! |---|---|
//! | the way of a request, from its arrival to the answer | [`responder`], which has an overview |
//! | how requests of many connections come to be executed together | [`collector`] |
//! | reads, scans and watches of one partition | `reads`; `read_point` makes the replica fresh enough |
//! | how watchers of the same rows share their work | [`shared_watches`] |
//! | writes and transactions | `writes`; [`commits`] carries out those over several partitions |
//! | leases, and the rows that expire with them | [`leases`] |
//! | etcd's API | [`etcd`] |

mod answer_rules;
pub mod collector;
pub mod commits;
pub mod convert;
pub mod etcd;
pub mod executor;
pub mod forwarding;
pub mod leases;
mod pages;
mod read_point;
pub mod read_stats;
mod reads;
#[cfg(test)]
#[path = "../../tests/released/recorded.rs"]
mod recorded;
pub mod request_counts;
pub mod responder;
pub mod shared_watches;
pub mod writes;

pub use read_point::SharedCheck;
pub use reads::at_once::is_short_read;
pub use reads::joint_check::JointCheck;

use meridian_base::error::{Error, ErrorKind};

/// The error of requests that a stopping node refuses.
#[must_use]
pub fn stopping() -> Error {
    Error::new(ErrorKind::Stopping, "this node is stopping; ask another node")
}
