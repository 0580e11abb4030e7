//! `meridian drill`: a test of a real cluster under faults, like those of Jepsen, in a single command.
//!
//! The drill starts nodes as processes of its own binary, with data on disk. Clients use them while a nemesis installs
//! faults: it kills and pauses processes, disconnects nodes, fills disks, sets clocks, and more. Then the cluster must
//! recover, and checkers compare what clients saw with what the database promises. [`meridian_proof`] has the clients and
//! the checkers.
//!
//! ```text
//!             clients ──────────────┬──────────────┐     directly: clients reach every node at any time
//!                │                  │              │
//!               n1 ──── proxy ──── n2 ── proxy ── n3     nodes reach each other through proxies, which can hold or delay data
//!                │                  │              │
//!             orders             orders         orders   files that make the disk and the clock of a node fail: `meridian_faults`
//! ```
//!
//! | module | purpose |
//! |---|---|
//! | [`settings`], [`schedule`] | the settings and the kinds of faults; which fault comes when |
//! | [`process`], [`proxy`], [`network`], [`namespaces`], [`cluster`] | the processes, the network between them, and both together |
//! | [`access`], [`strangers`] | certificates and users of a drill with TLS; clients that the cluster must refuse |
//! | [`nemesis`], `faults`, [`operator`] | installs and heals faults; requests splits, merges and drains from the cluster |
//! | [`keyspaces`] | drops and creates a keyspace under faults, and judges what the nodes answer then |
//! | [`run`], `upgrade` | a run from start to end; the beginning and the end of an upgrade |
//! | [`checks`], [`export`] | checks of the cluster as a whole; the files of a run |
//!
//! Invariants:
//! * no process, namespace or route remains after the drill. It signals only processes that it has started;
//! * if the drill itself fails, the result is an [`Error`], never a violation;
//! * faults at the same time disable only as many nodes as every partition can do without, unless a fault hits all
//!   nodes on purpose.

pub mod access;
pub mod api;
pub mod checks;
pub mod cluster;
pub mod export;
mod faults;
pub mod keyspaces;
pub mod namespaces;
pub mod nemesis;
pub mod network;
pub mod operator;
pub mod process;
pub mod proxy;
pub mod run;
pub mod schedule;
pub mod settings;
pub mod strangers;
mod upgrade;

/// Why a drill failed. This says nothing about the tested cluster.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The settings are invalid, or not possible on this machine.
    #[error("{0}")]
    Impossible(String),
    /// The operating system refused something.
    #[error("{what}: {source}")]
    Io {
        /// What the drill tried to do.
        what: String,
        /// The cause.
        source: std::io::Error,
    },
    /// The cluster was not ready in time, before any fault was installed.
    #[error("{0}")]
    NotReady(String),
}

impl Error {
    /// Converts an error of the operating system. `what` describes what the drill tried to do.
    pub fn io(what: impl Into<String>) -> impl FnOnce(std::io::Error) -> Self {
        let what = what.into();
        move |source| Self::Io { what, source }
    }
}
