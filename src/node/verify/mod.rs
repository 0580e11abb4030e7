//! The node checks its own data all the time, and repairs it. [`crate::damage`] has the state.
//!
//! | what is wrong | who finds it | the repair |
//! |---|---|---|
//! | a snapshot, the log, a small file | `scrub`, or a transfer | `files`: the node writes it again from memory |
//! | rows in memory | `scrub`, or the next snapshot | the replica stops, and `follow_map` opens it again from its files |
//! | a replica differs from a majority | `compare`, with `digests` and `verdict` | it stops; `rebuild` has it made again from the others |
//! | replicas differ without a majority | `compare` | they answer no client until a majority agrees, or an operator chooses one |
//! | a replica cannot be opened | `follow_map` | `rebuild` |
//!
//! `report` tells other nodes and the metrics, and `command` serves `meridian cluster verify`. `before_stop` prepares a
//! recovery of the cluster.
//!
//! Invariants:
//! * no check writes a log entry or sends a Raft message, so sleeping groups stay asleep;
//! * each repair reads from a source that has a check of its own: a snapshot adds up its rows, and a start verifies its files.
//!   Only log entries that are not applied have none. The replica would apply them from the same memory;
//! * a node that has lost files repairs nothing, because its memory may have the only copy of rows.

pub(crate) mod before_stop;
pub(crate) mod command;
mod compare;
mod digests;
mod files;
pub(crate) mod rebuild;
pub(crate) mod report;
mod scrub;
mod verdict;

use crate::parts::Node;
use meridian_env as env;
use meridian_transport::Kind;
use std::{
    sync::{Arc, Weak},
    time::Duration,
};

/// Pause between two looks at the damage that is known.
const TICK: Duration = Duration::from_secs(1);

/// Starts the tasks and the services.
pub(crate) fn start(node: &Arc<Node>) {
    let weak = || Arc::downgrade(node);
    node.endpoint.register(Kind::Digests, Arc::new(digests::DigestService(weak())));
    node.endpoint.register(Kind::Verify, Arc::new(command::VerifyService(weak())));
    env::spawn(scrub::run(weak()));
    env::spawn(compare::run(weak()));
    env::spawn(repair(weak()));
}

async fn repair(node: Weak<Node>) {
    let mut files = files::Repairs::default();
    let mut rebuilds = rebuild::Rebuilds::default();
    let mut recent = report::Recent::default();
    loop {
        tokio::time::sleep(TICK).await;
        let Some(this) = node.upgrade() else { return };
        digests::end_trails(&this);
        if this.is_stopping() || this.lost_files().is_some() {
            continue;
        }
        scrub::stop_after_bad_snapshots(&this);
        files.look(&this);
        rebuilds.look(&this).await;
        recent.look(&this);
    }
}
