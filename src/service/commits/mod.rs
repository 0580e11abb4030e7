//! Commits transactions and atomic batches whose rows lie in several partitions.
//!
//! [`meridian_kv::Step`] explains the protocol, and [`meridian_kv::Plan`] makes its decisions. This folder carries them out.
//!
//! | file | what it does |
//! |---|---|
//! | `running` | the transactions that this node works on, and its session as a coordinator |
//! | `participant` | puts a step into the log of a partition that this node leads |
//! | `waiting` | lets a step wait for locked rows before that |
//! | `messages` | what nodes send each other |
//! | `carrier` | brings a step to the leader of its partition |
//! | `bundles` | puts the steps for one partition into one frame |
//! | `hurry` | ends the deferral of the last steps when a request meets their locks |
//! | `contention` | remembers busy rows, and chooses the order in which the parts are asked |
//! | `voting` | asks the parts in that order |
//! | `coordinator` | takes a transaction from its first step to its last |
//! | `keeper` | ends the transactions that have lost their coordinator |
//! | `findings` | describes the locks of a partition for `meridian partition why` |
//! | `service` | answers other nodes |
//!
//! Only nodes can send steps. The rights of the user were checked for the whole transaction, where it arrived.

mod bundles;
mod carrier;
mod contention;
mod coordinator;
mod findings;
mod hurry;
mod keeper;
mod messages;
mod participant;
mod running;
mod service;
mod voting;
mod waiting;

pub(crate) use carrier::Carrier;
pub(crate) use coordinator::{Concluded, Coordinator, Entry, Request};
pub use findings::findings;
pub(crate) use hurry::hurry;

use meridian_env as env;
use meridian_node::Node;
use meridian_transport::Kind;
use std::sync::Arc;

/// Lets a node take part in transactions, for as long as the result exists.
pub(crate) fn start(node: Arc<Node>) -> Arc<Carrier> {
    let carrier = Arc::new(Carrier {
        node,
        running: Arc::default(),
        bundles: bundles::Bundles::default(),
        busy_rows: contention::BusyRows::default(),
    });
    carrier.node.endpoint().register(Kind::Step, Arc::new(service::Steps(Arc::downgrade(&carrier))));
    env::spawn(keeper::run(Arc::downgrade(&carrier)));
    carrier
}
