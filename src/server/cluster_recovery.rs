//! The method `Admin.RecoverCluster`: lets the cluster continue from the only node that is left.
//!
//! The node checks that all others are silent, and describes what it has. If the operator accepts the loss, the node repairs
//! its files, stops within its process, rewrites its data directory ([`meridian_node::stopped`]), and starts again. The
//! operator's command repeats its request until then, and gets the result.

use super::{Process, admin::restores, process::open_storage, stopped::gap_names};
use futures_util::future::join_all;
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::{KeyspaceId, NodeId, Span},
};
use meridian_env::{Clock as _, SystemClock};
use meridian_node::{
    self as node, Node,
    identity::{DataDir, DataDirError},
    stopped::{self, Stopped},
};
use meridian_placement::{
    self as placement, Map,
    backups::{Incomplete, Part},
    map::DRIVER_KEYSPACE,
    state::is_recovered_since,
};
use meridian_proto::v1;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// The other nodes must have been silent for this long. A restart takes less.
const SILENT_FOR: Duration = Duration::from_secs(5);
/// How long the last tasks of the stopped node may take to release its directory.
const RELEASED_WITHIN: Duration = Duration::from_secs(60);
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// The result of a recovery.
pub(super) type Recovery = Result<v1::RecoverClusterReply, Error>;

impl Process {
    /// Describes a recovery from this node, begins it, or tells its result.
    pub(super) async fn recover_cluster(&self, request: v1::RecoverClusterRequest) -> Recovery {
        let running = self.running_or_held()?;
        let node = running.responder.node();
        let map = node.routing().map();
        if request.accept_data_loss {
            if request.map_version == 0 {
                return Err(Error::field(
                    "map_version",
                    "ask without `accept_data_loss` first, and send the version of that answer",
                ));
            }
            if is_recovered_since(&map, request.map_version) {
                let figures = node::diagnose(node, &BTreeSet::new()).figures;
                let done = self.recovery.lock().clone().and_then(Result::ok).unwrap_or_default();
                return Ok(v1::RecoverClusterReply {
                    recovered: figures.driver.is_led && figures.leaderless.is_empty(),
                    ..done
                });
            }
            if self.recovery_asked.borrow().is_some() {
                return Ok(v1::RecoverClusterReply::default());
            }
            // Told once: the next request tries again.
            self.recovery.lock().take().transpose()?;
        }
        self.check_alone(node, &map).await.map_err(refusal)?;
        node::check_has_files(node)?;

        // A held node has opened no partition, so its files must tell what it has. That takes too long to do it twice.
        let (rows, gaps) = match self.data.as_ref().filter(|_| node.is_held()) {
            None => rows_in_memory(node, &map),
            Some(_) if request.accept_data_loss => Default::default(),
            Some(data) => Stopped::read(&[data]).await.map(|found| (rows_found(&found), found.gaps))?,
        };
        if request.accept_data_loss {
            self.recovery_asked.send_replace(Some(request));
        }
        let restore_commands = restore_commands(&map, &gaps, node.now_ms());
        Ok(v1::RecoverClusterReply { restore_commands, ..describe(&map, node.id(), &rows, &gaps) })
    }

    /// Repairs the files from which the recovery will read the rows. If it returns false, the node must not stop, and the
    /// operator is told why.
    pub(super) async fn prepare_recovery(&self) -> bool {
        let _takes_requests = self.recovery_asked.subscribe();
        let prepared = async {
            let node = Arc::clone(self.running_or_held()?.responder.node());
            self.scope.run(node::secure_files(Arc::clone(&node))).await?;
            // Reading all files takes long enough for another node to come back.
            self.check_alone(&node, &node.routing().map()).await.map_err(refusal)
        };
        let Err(error) = prepared.await else { return true };

        tracing::error!("the cluster was not recovered: {}", error.message);
        *self.recovery.lock() = Some(Err(error));
        self.recovery_asked.send_replace(None);
        false
    }

    /// Checks that no other node runs, and that the cluster cannot go on without them.
    async fn check_alone(&self, node: &Node, map: &Map) -> Result<(), String> {
        node.liveness().until_current(&others(map, node.id()).map(|other| other.id).collect::<Vec<_>>()).await;
        // Members that are behind, or whose disks hang, are not lost.
        let alive = node::diagnose(node, &BTreeSet::new()).alive;
        let members = map.driver().map_or(&[][..], |driver| &driver.members);
        let has_majority = members.iter().filter(|member| alive.contains(&member.node)).count() > members.len() / 2;
        if has_majority && node.liveness().runs_for() >= SILENT_FOR {
            return Err(
                "the placement driver has a quorum, so the cluster needs no recovery; `meridian cluster doctor` says \
                        what is wrong"
                    .to_owned(),
            );
        }
        let others = || others(map, node.id());
        let alive: Vec<_> = others().filter(|other| node.liveness().is_alive(other.id)).collect();
        if !alive.is_empty() {
            let alive = names(alive.into_iter());
            return Err(format!(
                "a cluster can continue from one node only, and {alive} can be reached too; see \"Lost majority\" in \
                 docs/operate/operations.md (`meridian docs operations#lost-majority`)"
            ));
        }
        let silence =
            others().map(|other| node.liveness().silence(other.id)).min().ok_or("the cluster has no other node")?;
        sleep(SILENT_FOR.saturating_sub(silence)).await;
        let answers = join_all(others().map(async |other| (other, self.identify(&other.address).await))).await;
        let runs = answers.iter().find(|(other, answer)| {
            node.liveness().silence(other.id) < SILENT_FOR
                || node::is_starting(node, other.id)
                || answer.as_ref().is_ok_and(|process| process.uuid == other.uuid)
        });
        if let Some((other, _)) = runs {
            return Err(format!("{} runs at {} and has its data: wait until it has started", other.id, other.address));
        }
        if self.data.is_none() || self.recovery_asked.receiver_count() == 0 {
            return Err("only a node of `meridian start` with a data directory can continue alone".to_owned());
        }
        Ok(())
    }
}

/// How many rows of each keyspace a node has, and the positions of which it has no replica.
fn rows_in_memory(node: &Node, map: &Map) -> (BTreeMap<KeyspaceId, u64>, Vec<(KeyspaceId, Span)>) {
    let (mut rows, mut gaps) = (BTreeMap::new(), Vec::new());
    for partition in map.partition_table().values().filter(|partition| partition.keyspace != DRIVER_KEYSPACE) {
        let here = [partition.id].into_iter().chain(partition.split.iter().map(|split| split.child));
        let here: Vec<_> = here.filter_map(|id| node.partition(id)).collect();
        gaps.extend(here.is_empty().then(|| (partition.keyspace, partition.span.clone())));
        let count = here.iter().map(|here| here.group().read(|machine, _| machine.store().rows()));
        *rows.entry(partition.keyspace).or_default() += count.sum::<u64>();
    }
    (rows, gaps)
}

/// How many rows of each keyspace a data directory has.
fn rows_found(found: &Stopped) -> BTreeMap<KeyspaceId, u64> {
    let mut rows = BTreeMap::new();
    found.pieces.iter().for_each(|piece| *rows.entry(piece.keyspace).or_default() += piece.store.rows());
    rows
}

fn refusal(why: String) -> Error {
    Error::new(ErrorKind::NodeNeeded, why).outcome(Outcome::NotApplied)
}

fn others(map: &Map, survivor: NodeId) -> impl Iterator<Item = &placement::Node> {
    map.nodes().values().filter(move |other| other.id != survivor && other.standing.is_present())
}

fn names<'a>(nodes: impl Iterator<Item = &'a placement::Node>) -> String {
    nodes.map(|node| format!("{} ({})", node.id, node.address)).collect::<Vec<_>>().join(", ")
}

/// What a recovery keeps and loses, if the survivor has these rows of each keyspace.
fn describe(
    map: &Map,
    survivor: NodeId,
    rows: &BTreeMap<KeyspaceId, u64>,
    gaps: &[(KeyspaceId, Span)],
) -> v1::RecoverClusterReply {
    let kept = map.keyspaces().values().filter(|keyspace| !keyspace.is_internal()).map(|keyspace| v1::KeptKeyspace {
        name: keyspace.name.clone(),
        rows: rows.get(&keyspace.id).copied().unwrap_or(0),
        is_whole: gaps.iter().all(|(id, _)| *id != keyspace.id),
    });
    let mut losses = vec![
        format!(
            "these nodes are removed for good, and must not run with their data again: {}",
            names(others(map, survivor))
        ),
        format!(
            "acknowledged writes that had not reached {survivor} are lost, and a transaction among them may be applied in \
             part; if {survivor} was in contact until the others failed, these are the writes of the last moment"
        ),
        format!(
            "the same holds for changes of keyspaces and users, such as a revoked token; writes that {survivor} has without an answer are applied"
        ),
    ];
    losses.extend(
        gap_names(map, gaps).into_iter().map(|gap| format!("{survivor} has no replica of {gap}: their rows are lost")),
    );
    v1::RecoverClusterReply {
        recovered: false,
        survivor: survivor.0,
        address: map.node(survivor).map(|node| node.address.clone()).unwrap_or_default(),
        keyspaces: kept.collect(),
        users: map.users().accounts().filter(|account| !account.user.tokens.is_empty()).count() as u64,
        losses,
        map_version: map.version(),
        restore_commands: Vec::new(),
    }
}

/// The commands that bring back these positions as they were before a time.
fn restore_commands(map: &Map, losses: &[(KeyspaceId, Span)], before_ms: u64) -> Vec<String> {
    let target = map.policies().newest_backup().map(|(target, _)| target);
    let of_keyspace = |keyspace: &placement::Keyspace| {
        let own = losses.iter().filter(|(id, _)| *id == keyspace.id);
        let parts = own.map(|(_, span)| Part::new(keyspace.layout, span.clone())).collect();
        restores::commands(map, &keyspace.name, &Incomplete::lost(parts, before_ms), target)
    };
    map.keyspaces().values().filter(|keyspace| !keyspace.is_internal()).flat_map(of_keyspace).collect()
}

/// Makes the node that has just stopped in this directory the only one of its cluster.
pub(super) async fn recover_directory(path: &Path, revision_jump: Option<u64>) -> Recovery {
    let failed = |error: &dyn std::fmt::Display| {
        Error::new(ErrorKind::Corrupt, format!("the cluster was not recovered: {error}"))
    };
    let recovery = async {
        let until = Instant::now() + RELEASED_WITHIN;
        let (data, storage) = loop {
            let opened =
                DataDir::open(path).map_err(Into::into).and_then(|data| Ok((open_storage(&data, None, None)?.0, data)));
            match opened {
                Ok((storage, data)) => break (data, storage),
                Err(error) if is_in_use(&error) && Instant::now() < until => sleep(LOOK_EVERY).await,
                Err(error) => return Err(failed(&error)),
            }
        };
        let identity = data.identity().map_err(|error| failed(&error))?;
        let survivor =
            identity.and_then(|identity| identity.node).ok_or_else(|| failed(&"the directory has no node"))?;
        let found = Stopped::read(&[&data]).await?;
        let mut reply = describe(&found.map, survivor, &rows_found(&found), &found.gaps);
        reply.losses.extend(found.faults.iter().cloned());
        let wall_ms = SystemClock.wall_ms();
        reply.restore_commands = restore_commands(&found.map, &found.losses, wall_ms);
        stopped::continue_alone((&data, &storage), survivor, found, wall_ms, revision_jump).await?;
        Ok(reply)
    };
    tracing::warn!("the cluster continues from this node alone; it stops, rewrites its replicas, and starts again");
    let recovery: Recovery = recovery.await;
    match &recovery {
        Ok(reply) => reply.losses.iter().for_each(|loss| tracing::warn!("recovered: {loss}")),
        Err(error) => tracing::error!("{}", error.message),
    }
    recovery
}

fn is_in_use(error: &super::StartError) -> bool {
    match error {
        super::StartError::DataDir(error) => matches!(error, DataDirError::InUse(_)),
        super::StartError::Log { source, .. } => source.kind() == std::io::ErrorKind::ResourceBusy,
        _ => false,
    }
}
