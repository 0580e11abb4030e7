//! A node: one process of the cluster. It hosts replicas of partitions, and perhaps one of the placement driver.
//!
//! The placement driver decides which replicas exist and where, and records it in the *map*. Its leader sends every
//! change of the map to all nodes. Each node runs the replicas that the map gives it, and each leader of a partition
//! brings that partition to the state that the map asks for:
//!
//! ```text
//!   driver_leader ── map ──▶ follow_map ──▶ replicas run ──▶ one is elected ──▶ reconcile: members, split, merge
//!        ▲                                                                          │
//!        └──────────────────────────── reports (driver_client) ─────────────────────┘
//! ```
//!
//! # Where to look
//!
//! | question | module |
//! |---|---|
//! | Who plans? | `driver_leader`, with the planners in [`meridian_placement`] |
//! | How does a node reach the placement driver? | [`driver_client`] |
//! | Who sends the map? When is it saved? Which nodes have the newest one? | `maps`, `saved_map` |
//! | What keeps a node with an old map from using a dropped keyspace? | `maps::fence`, `drops` |
//! | Which replicas run on a node, and when is one created or destroyed? | `follow_map`, with the list in `replicas` |
//! | In which order does a start open them? Who counts its progress? | `follow_map::start`; `loading` |
//! | Who changes the members of a partition? | `reconcile` |
//! | Where is a split planned, and who carries it out? | `reshape::split`; `reshape::children` opens the new partition |
//! | Where is a merge planned, and who carries it out? | `reshape::merge` |
//! | How does a partition continue after it has lost its quorum? | `reshape::recovery` |
//! | Who chooses the next leader? When does a leader hand over, and who does it? | `leadership::rank`; `leadership::schedule`, `leadership::hand_over` |
//! | Who notices hung disks, slow links, frequent elections and stuck replicas? | `upkeep::symptoms`, `elections`, `upkeep::progress` |
//! | How do other nodes learn who leads a partition? | `leadership::leaders` |
//! | When may a replica answer a read? | `partition::read_rule` |
//! | How does a write reach the log? | [`partition`] |
//! | Where do requests wait for locked rows? | `machines::lock_waits`; transactions in `machines::prepare_queue` |
//! | How does a read of several partitions pause writes? | `machines::pauses`, `partition::pausing` |
//! | What time is it? | `clock::time`, which gives log entries their stamps |
//! | Who removes rows whose time to live has ended? | each log entry; if none comes, `upkeep::expiry` writes one |
//! | Who refuses requests when a node is overloaded or full? | `limits::admission` for writes, `limits::memory_table` for requests and answers |
//! | When is the disk full, and what gives way then? | `disk` |
//! | Who finds damaged files and replicas that differ, and who repairs them? | `verify`, with its state in `damage` |
//! | Who limits a keyspace or a user? | `limits::quotas` |
//! | When are the rows of a dropped keyspace deleted? | `upkeep::dropped` |
//! | How are the rows of a stopped node read, and how does a cluster continue from it? | [`stopped`] |
//! | What does a log entry do? | `machines`, which passes it to [`meridian_kv`] or [`meridian_placement`] |
//! | Which nodes are alive? Is the cluster healthy? | `peers::liveness`, `health`; [`meridian_placement::diagnosis`] judges |
//! | Who pings whom, and how does a node learn of the others in a large cluster? | `upkeep::pings`, `peers::watched`; `upkeep::news` |
//! | What do nodes tell each other of their health? | `peers::conditions`, with what `upkeep::followers` and `disk` find out |
//! | Which feature levels do the nodes know? Who raises the level of the cluster? | `peers::levels`, `upgrade` |
//! | What happens when a node starts with the data of an old feature level? | `old_level` |
//! | Where do the figures for planning come from? | `partition::traffic`, `pressure`, `upkeep::load_reports`, `soft_state` |
//! | What is in the data directory? | [`identity`] |
//! | Which settings are there? | [`config`] |
//!
//! # How the modules depend on each other
//!
//! The parts of a node, such as `replicas`, `liveness` or `driver_client`, have types of their own. `parts` puts them
//! together as [`Node`]. The tasks and services work with a [`Node`]. This module starts them.

mod addresses;
mod clock;
pub mod config;
mod damage;
mod disk;
pub mod driver_client;
mod driver_leader;
mod drops;
mod elections;
mod etcd_port;
mod follow_map;
mod health;
pub mod identity;
mod leadership;
mod limits;
mod loading;
mod machines;
mod maps;
mod old_level;
pub mod partition;
mod parts;
mod peers;
mod pressure;
mod reconcile;
#[cfg(test)]
#[path = "../../tests/released/recorded.rs"]
mod recorded;
mod replicas;
mod reshape;
mod saved_map;
mod soft_state;
pub mod stopped;
#[cfg(test)]
mod testing;
mod upgrade;
mod upkeep;
mod verify;

pub use damage::incidents::Incident;
pub use disk::{DiskBudget, Measured, limit_disk};
pub use follow_map::apply as apply_map;
pub use health::{
    Lag, check_disk, check_progress, check_serving, diagnose, facts, inherited, is_starting, lag, node_facts,
    progress_of, voters_here,
};
pub use leadership::hand_over::hand_over_all;
pub use limits::admission::{Admission, Budgets, ROW_BYTES, WritePermit};
pub use limits::full::Full;
pub use limits::memory::Meter;
pub use limits::memory_use::MemoryUse;
pub use limits::quotas::{Demand, QuotaUse, Quotas, Size};
pub use limits::request_budget::{ReceivedRequest, RequestAccount, RequestBudget, ReservedRequest};
pub use limits::request_ledger::SMALL_CALL_BYTES;
pub use limits::response_budget::{HeldBytes, ResponseBudget, SMALL_RESPONSE_BYTES};
pub use loading::{ProgressMeter, Start};
pub use machines::lock_waits::{LockWaiter, LockWaits, QueuedPart, lock_deadline};
pub use machines::pauses::{Pause, Pauses};
pub use machines::prepare_queue::{PrepareQueue, Turn};
pub use machines::watchers::{Watcher, WatcherSet, Watchers};
pub use machines::{DriverMachine, NewChildren, PartitionMachine};
pub use maps::confirm::confirm_map;
pub use maps::copies::{map_where, members_without_drop, nodes_behind, version_after_commands};
pub use maps::with_whole;
pub use old_level::{check_not_held, raise_old_level};
pub use partition::lock_queues::{LockQueues, Place as LockPlace, Waited};
pub use partition::read_rule::OldBounds;
pub use partition::traffic::ReplicaFigures;
pub use partition::{
    CommittedWrite, Gauges, Partition,
    reservations::{Reservations, ReservingRead},
};
pub use parts::{Disk, Node, Parts, Scale};
pub use peers::liveness::{CONTACT_LOST_AFTER, Liveness};
pub use peers::messages::Label;
pub use peers::starts::REPORT_START_EVERY;
pub use pressure::Served;
pub use reshape::merge::merge_partitions;
pub use reshape::recovery::recover_partition;
pub use reshape::sources::SourcedPart;
pub use reshape::split::{SplitAt, split_partition};
pub use reshape::survey::{RecoverySource, Survey, survey_partition};
pub use saved_map::SaveMap;
pub use soft_state::PlannerSettings;
pub use upgrade::{Upgrade, raise_feature_level};
pub use upkeep::dropped::unfinished::wait_for_transactions;
pub use upkeep::expiry::write_empty_entry;
pub use upkeep::load_reports::{decisions_since, query_driver};
pub use upkeep::news::{tell_leases_ended, wait_for_quota_use};
pub use upkeep::read_holds::{ScanUse, hold as hold_for_read, hold_for_scan, release as release_for_read};
pub use upkeep::retention::{close as close_time, close_at_once, confirm as confirm_time, hold as hold_history};
pub use verify::{
    before_stop::{check_has_files, secure_files},
    command::{Verified, verify_cluster},
    rebuild::being_rebuilt,
};

use futures_util::future::BoxFuture;
use meridian_base::{
    error::{Error, ErrorKind},
    feature::Level,
    key::NodeId,
};
use meridian_env as env;
use meridian_placement::{self as placement, Command, Map, RegisterNode, Reply};
use meridian_transport::Kind;
use std::sync::{Arc, Weak, atomic::Ordering};
use tokio::time::{Instant, timeout_at};

impl Node {
    /// Starts a node. Its tasks run in the caller's scope, until the scope ends.
    #[must_use]
    pub fn start(parts: Parts) -> Arc<Self> {
        let disk = parts.disk.clone();
        let node = Arc::new(Self::assemble(parts));
        follow_map::inform_transport(&node.endpoint, &node.routing.map(), &Map::default());
        node.drops.follow(node.id(), &Map::default(), &node.routing.map(), |_| false);
        node.replicas.raft.set_gate(Box::new(maps::fence::Fence::new(&node)));
        let weak = Arc::downgrade(&node);
        let driver = Arc::downgrade(node.driver());
        node.endpoint.register(Kind::DriverCommand, Arc::new(driver_client::DriverService(driver)));
        for kind in [Kind::MapChange, Kind::LongMapChange] {
            node.endpoint.register(kind, Arc::new(follow_map::MapService(Weak::clone(&weak), kind)));
        }
        node.endpoint.register(Kind::MapRelay, Arc::new(maps::offer::RelayService(Weak::clone(&weak))));
        node.endpoint.register(Kind::LeaderNotice, Arc::new(leadership::leaders::LeaderService(Weak::clone(&weak))));
        node.endpoint.register(Kind::Ping, Arc::new(peers::liveness::PingService(node.liveness.clone())));
        node.endpoint
            .register(Kind::Unfinished, Arc::new(upkeep::dropped::unfinished::UnfinishedService(Weak::clone(&weak))));
        node.endpoint.register(Kind::SplitPoint, Arc::new(reshape::split::SplitPointService(Weak::clone(&weak))));
        node.endpoint.register(Kind::MergeState, Arc::new(reshape::merge::MergeStateService(Weak::clone(&weak))));
        node.endpoint.register(Kind::Survey, Arc::new(reshape::questions::SurveyService(Weak::clone(&weak))));
        for kind in [Kind::Clock, Kind::Beat] {
            node.endpoint.register(kind, Arc::new(upkeep::pings::NoticeService(Weak::clone(&weak), kind)));
        }
        node.endpoint.register(Kind::News, Arc::new(upkeep::news::NewsService(Weak::clone(&weak))));
        env::spawn(upkeep::news::run(Weak::clone(&weak)));
        for kind in [Kind::LoadReport, Kind::DriverQuery] {
            node.endpoint.register(kind, Arc::new(upkeep::load_reports::LoadService(Weak::clone(&weak), kind)));
        }
        env::spawn(upkeep::load_reports::run(Weak::clone(&weak)));
        env::spawn(leadership::hand_over::run(Weak::clone(&weak)));
        let map = node.routing.map();
        let stored = follow_map::start::plan(&node, &map);
        env::spawn(follow_map::run(Weak::clone(&weak), map, stored));
        env::spawn(reconcile::run(Weak::clone(&weak)));
        env::spawn(upkeep::progress::run(Weak::clone(&weak)));
        env::spawn(upkeep::expiry::run(Weak::clone(&weak)));
        if let Some(disk) = disk {
            env::spawn(disk::run(Weak::clone(&weak), disk));
        }
        verify::start(&node);
        env::spawn(upkeep::heartbeat::run(weak));
        node
    }

    /// Forms the cluster, with this feature level: makes this node the first member of the placement driver. If the cluster
    /// `is_secure`, it accepts only encrypted connections, and no request without a token. Can be repeated.
    ///
    /// # Errors
    /// When the driver refuses or does not answer in time.
    #[inline(never)]
    pub fn found(
        self: &Arc<Self>,
        cluster_id: String,
        node: RegisterNode,
        replicas_default: u32,
        feature_level: Level,
        is_secure: bool,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let first = placement::state::DRIVER_FIRST;
            let group = follow_map::open_driver(self, first).await?;
            group.initialize(&[first]).await.map_err(|error| {
                Error::new(ErrorKind::Internal, format!("the placement driver could not be initialized: {error}"))
            })?;
            let command = Command::Bootstrap {
                cluster_id,
                node,
                replicas_default,
                feature_level,
                is_closed: is_secure,
                requires_tls: is_secure,
            };
            self.driver().execute(&command, deadline).await.map(|_| ())
        })
    }

    /// Registers a process that wants to join the cluster, as a new node or as the one that it was before. Returns its
    /// id, and a map that contains it. Can be repeated, also on another node.
    ///
    /// # Errors
    /// When the driver refuses the process or does not answer in time.
    pub async fn admit(&self, process: RegisterNode, deadline: Instant) -> Result<(NodeId, Arc<Map>), Error> {
        self.learn_address(&process);
        let id = match self.driver().execute(&Command::RegisterNode(process), deadline).await? {
            Reply::Registered { node, .. } => node,
            other => return Err(Error::new(ErrorKind::Internal, format!("the placement driver answered {other:?}"))),
        };
        loop {
            let map = self.routing.map();
            if map.node(id).is_some() {
                return Ok((id, map));
            }
            // The driver's leader has not sent the new map to this node yet.
            timeout_at(deadline, self.routing.newer_than(map.version())).await.map_err(|_elapsed| {
                Error::new(
                    ErrorKind::LeaderUnknown,
                    format!("node {id} is registered; the map that names it is not here yet"),
                )
            })?;
        }
    }

    /// Stops every replica. Hands over no leadership: call [`hand_over_all`] before, or the other nodes must elect new
    /// leaders.
    #[inline(never)]
    pub fn stop(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.stopping.store(true, Ordering::Release);
            self.partitions().iter().for_each(|partition| partition.watchers().wake_all());
            self.replicas.stop().await;
            self.endpoint.close();
        })
    }
}
