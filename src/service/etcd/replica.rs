//! Finds the store, and executes a request on this node's replica of it.

use super::{allowance::Allowance, bundles::Bundles};
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::{NodeId, PartitionId, token},
    plant::{Bug, planted},
};
use meridian_env as env;
use meridian_etcd::{self as etcd, Action, Fault, Reply, Request, header_at, pb};
use meridian_kv::{self as kv, EtcdRead, EtcdView};
use meridian_node::{Node, OldBounds, Partition, SMALL_RESPONSE_BYTES};
use meridian_placement::{
    ETCD_KEYSPACE,
    diagnosis::{Contact, NodeFacts, View},
    policies::Owner,
};
use meridian_raft::Role;
use std::{collections::BTreeSet, sync::Arc};
use tokio::time::Instant;

/// A shorter lease gets this many seconds, as in etcd.
const TTL_S_MIN: i64 = 2;
/// Most leases of a named store. They take memory, and count for no quota.
const LEASES_MAX: usize = 1_000_000;
/// Most bytes of a reply. gRPC allows 2 GiB, and a step of a read adds a few MiB.
const REPLY_BYTES_MAX: u64 = 2_000 << 20;
/// How often a long read of the current revision begins again because that revision was compacted meanwhile.
const READS_MAX: usize = 3;
/// Until a reply is encoded, it needs room for its keys and for their encoding.
const COPIES: u64 = 2;
/// Sorting the keys of a larger reply takes milliseconds.
const SORTED_IN_PLACE_BYTES: u64 = 2 << 20;
/// A write is charged for at most this many keys.
const CHARGED_KEYS_MAX: u64 = 1 << 22;

/// What the store has answered, with the log index up to which the answer has the writes. The outer error comes from the
/// cluster: another attempt may succeed.
pub(super) type Executed = Result<Result<(Reply, u64), Fault>, Error>;

/// The partition of the store, if the map has it.
pub(super) fn store_of(node: &Node, name: &str) -> Option<PartitionId> {
    node.routing().look().etcd_store(name).map(|partition| partition.id)
}

/// The nodes that have a replica of the store.
pub(super) fn members_of(node: &Node, name: &str) -> Vec<NodeId> {
    let map = node.routing().look();
    map.etcd_store(name).iter().flat_map(|partition| &partition.members).map(|member| member.node).collect()
}

/// The members that keep the store from growing, because their memory or disk is full. Above a quota, these are all.
pub(super) fn full_members(node: &Node, name: &str) -> Vec<NodeId> {
    let (map, owner, mut members) = (node.routing().map(), Owner::Keyspace(name), members_of(node, name));
    let (quota, used) = (map.policies().quota(owner), node.quotas().used(owner).size);
    if [(used.bytes, quota.bytes_max), (used.rows, quota.rows_max)].iter().all(|(used, max)| *max == 0 || used < max) {
        let facts = meridian_node::node_facts(node, &map);
        let view = View::new(&map, &facts, &BTreeSet::new());
        let lacks_room = map.etcd_store(name).is_some_and(|store| view.lacks_room(store));
        let is_full =
            |known: &NodeFacts| known.contact == Contact::Heard && (known.is_full || known.is_disk_full && lacks_room);
        members.retain(|member| facts.nodes.get(member).is_some_and(is_full));
    }
    members
}

/// The error of a store that does not exist yet, or whose first write this replica has not applied.
pub(super) fn not_open() -> Error {
    Error::new(ErrorKind::KeyspaceUnknown, "the store of etcd's API is not ready yet")
}

/// Each store is a cluster of its own to clients.
pub(super) fn cluster_id_of(node: &Node, name: &str) -> u64 {
    let suffix = name.strip_prefix(ETCD_KEYSPACE).unwrap_or(name);
    let of_cluster = token(node.routing().look().cluster_id().as_bytes());
    if suffix.is_empty() { of_cluster } else { of_cluster ^ token(suffix.as_bytes()) }
}

/// This node's replica of the store.
#[derive(Clone)]
pub(super) struct Replica {
    pub(super) node: Arc<Node>,
    pub(super) partition: Arc<Partition>,
    /// The keyspace of the store.
    pub(super) name: Arc<str>,
}

impl Replica {
    /// `None` also if the store goes on without this replica, or if the replica may not answer yet.
    pub(super) fn of(node: &Arc<Node>, name: &Arc<str>) -> Option<Self> {
        let map = node.routing().look();
        let store = map.etcd_store(name)?;
        let partition = node.partition(store.id).filter(|here| !node.is_left_behind(here))?;
        partition.check_may_answer(store, OldBounds::WithoutQuorum).ok()?;
        Some(Self { node: Arc::clone(node), partition, name: Arc::clone(name) })
    }

    /// Looks at the store. No entry is applied meanwhile.
    pub(super) fn look<T>(&self, look: impl FnOnce(EtcdView<'_>) -> T) -> Result<T, Error> {
        self.partition.group().read(|machine, _| machine.store().etcd().map(look)).ok_or_else(not_open)
    }

    /// The lowest revision with which this partition may serve under its name.
    pub(super) fn revision_floor(&self) -> i64 {
        let map = self.node.routing().look();
        let store = map.partition(self.partition.id).filter(|_| !planted(Bug::RevisionBeginsAgain));
        store.map_or(0, |store| map.policies().revision_floor(&self.name, store.keyspace)).cast_signed()
    }

    /// Checks that the store has reached its floor. After the error, the node of the client raises the revision.
    pub(super) fn check_floor(&self) -> Result<(), Error> {
        let floor = self.revision_floor();
        if floor == 0 || self.look(|view| view.revision())? >= floor { Ok(()) } else { Err(not_open()) }
    }

    pub(super) fn term(&self) -> u64 {
        self.partition.group().leadership().term
    }

    /// The node that leads the store, unless this node knows of none or reaches no quorum.
    pub(super) fn leader(&self) -> Option<NodeId> {
        let status = self.partition.group().status();
        status.leader.filter(|_| !self.node.liveness().quorum_lost(&status.voters)).map(|leader| leader.node)
    }

    /// Executes a request. To [`Request::Members`] and [`Request::Alarms`], it answers with empty lists. To
    /// [`Request::TimeToLive`], it answers as if the lease had had a leader all the time.
    pub(super) async fn execute(
        &self,
        request: &Request,
        bundles: &Bundles,
        allowance: &mut Allowance<'_>,
        deadline: Instant,
    ) -> Executed {
        if request.is_linearizable() && !matches!(request, Request::Write(_)) {
            bundles.wait_until_fresh(&self.node, &self.partition, deadline).await?;
        }
        if request.has_ranges() && matches!(request, Request::Write(_)) {
            allowance.until_next_step().await?;
        } else {
            allowance.until_paid().await?;
        }
        self.partition.group().until_free().await;
        if !matches!(request, Request::Write(Action::Advance(_))) {
            self.check_floor()?;
        }
        let reply = match request {
            Request::Write(action) => {
                if allowance.pace.is_some() {
                    allowance.charge(self.look(|view| view.keys_to_visit(action, CHARGED_KEYS_MAX)).unwrap_or(0));
                }
                return self.write(action.clone(), bundles, deadline).await;
            }
            Request::Range(range) => self.read(|view| view.range(range), allowance).await?,
            Request::Read(txn) => self.read(|view| view.read(txn), allowance).await?,
            Request::TimeToLive(asked) => {
                let now_ms = self.node.now_ms();
                Ok(Reply::TimeToLive(self.look(|view| view.time_to_live(asked, now_ms))?))
            }
            Request::Leases => Ok(Reply::Leases(self.look(|view| {
                let leases = view.leases().map(|(id, _)| pb::LeaseId { id }).collect();
                pb::LeaseLeasesResponse { header: header_at(view.revision()), leases }
            })?)),
            Request::Status => Ok(Reply::Status(self.status()?)),
            Request::Hash(revision) => self.look(|view| hash(view, *revision))?,
            Request::Members | Request::Alarms | Request::Nothing => {
                Ok(Reply::done(self.look(|view| view.revision())?))
            }
        };
        Ok(reply.map(|reply| (reply, 0)))
    }

    /// Reads in steps, between which entries are applied.
    async fn read(
        &self,
        begin: impl Fn(EtcdView<'_>) -> Result<EtcdRead, Fault>,
        allowance: &mut Allowance<'_>,
    ) -> Result<Result<Reply, Fault>, Error> {
        let mut may_grow = allowance.room.is_open();
        let mut reads = 0;
        while reads < READS_MAX {
            let begun = self.look(|view| begin(view).and_then(|mut read| Ok((read.step(view)?, read))))?;
            let (is_done, read) = match begun {
                Ok(begun) => begun,
                Err(fault) => return Ok(Err(fault)),
            };
            allowance.charge(read.visited());
            if !may_grow && read.bytes() > SMALL_RESPONSE_BYTES {
                // Any number of requests may wait, so they wait without their keys.
                drop(read);
            } else if is_done {
                return Ok(Ok(read.finish()));
            } else {
                match Box::pin(self.read_on(read, allowance)).await? {
                    Err(fault) if fault == Fault::COMPACTED => reads += 1,
                    reply => return Ok(reply),
                }
            }
            allowance.room.count(0);
            allowance.until_next_step().await?;
            self.partition.group().until_free().await;
            may_grow = true;
        }
        Ok(Err(Fault::COMPACTED))
    }

    /// Does the steps after the first.
    async fn read_on(&self, mut read: EtcdRead, allowance: &mut Allowance<'_>) -> Result<Result<Reply, Fault>, Error> {
        let mut step = Ok(false);
        while step == Ok(false) {
            if read.bytes() > REPLY_BYTES_MAX {
                return Ok(Err(Fault::exhausted("the reply would be larger than 2 GiB; read the keys with a limit")));
            }
            allowance.room.count(COPIES * read.bytes());
            tokio::task::yield_now().await;
            if read.bytes() > SMALL_RESPONSE_BYTES {
                allowance.until_next_step().await?;
            } else {
                allowance.until_paid().await?;
            }
            self.partition.group().until_free().await;
            let visited = read.visited();
            step = self.look(|view| read.step(view))?;
            allowance.charge(read.visited() - visited);
        }
        allowance.room.count(COPIES * read.bytes());
        let is_long = read.is_sorted() && read.bytes() > SORTED_IN_PLACE_BYTES;
        Ok(step.map(|_| if is_long { env::blocking(|| read.finish()) } else { read.finish() }))
    }

    pub(super) async fn write(&self, mut action: Action, bundles: &Bundles, deadline: Instant) -> Executed {
        match &mut action {
            Action::Grant(grant) => {
                if *self.name != *ETCD_KEYSPACE && self.look(|view| view.lease_count() >= LEASES_MAX).unwrap_or(false) {
                    return Ok(Err(Fault::NO_SPACE));
                }
                grant.ttl = grant.ttl.max(TTL_S_MIN);
                if grant.id == 0 {
                    // Later leases have higher ids, as in etcd.
                    Box::pin(self.partition.wait_for_clock(deadline)).await?;
                    grant.id = self.node.stamp().cast_signed();
                }
            }
            Action::Txn(txn) => {
                if let Ok(Err(fault)) = self.look(|view| view.check_remembered(txn)) {
                    return Ok(Err(fault));
                }
            }
            // The first entry only opens the store: a watch can begin at a revision only if its version is higher.
            Action::Advance(revision) if *revision > 0 || self.look(|_| ()).is_ok() => {
                *revision = self.revision_floor().max(*revision);
            }
            _ => {}
        }
        // A single operation changes its keys in key order.
        let is_long = |ops: &[pb::RequestOp]| {
            ops.len() > 1 || ops.iter().any(|op| matches!(op.request, Some(pb::request_op::Request::RequestTxn(_))))
        };
        let keeps_order = matches!(&action, Action::Txn(txn) if is_long(&txn.success) || is_long(&txn.failure));
        let command = etcd::Command { action: Some(action), keeps_order };
        if command.has_lifetime() {
            Box::pin(self.node.wait_for_clock(deadline)).await;
        }
        let write = kv::Write { session: None, op: kv::Op::Etcd(Box::new(command)) };
        let written = bundles.write(&self.partition, write, deadline).await?;
        match written.reply.answer.map_err(Error::from)? {
            kv::Effect::Etcd(reply) => Ok(reply.map(|reply| (reply, written.at.index))),
            _ => Err(Error::new(ErrorKind::Internal, "the reply is not that of etcd's API").outcome(Outcome::Unknown)),
        }
    }

    fn status(&self) -> Result<pb::StatusResponse, Error> {
        let (revision, bytes) = self.look(|view| (view.revision(), view.bytes().cast_signed()))?;
        let (status, leader) = (self.partition.group().status(), self.leader());
        let alarms = full_members(&self.node, &self.name)
            .into_iter()
            .map(|member| format!("memberID:{} alarm:NOSPACE ", member.0));
        // etcdctl divides by the size.
        let bytes = bytes.max(1);
        Ok(pb::StatusResponse {
            header: header_at(revision),
            version: etcd::VERSION.to_owned(),
            db_size: bytes,
            leader: leader.map_or(0, |leader| leader.0),
            raft_index: status.committed,
            raft_term: status.term,
            raft_applied_index: status.applied.index,
            errors: leader.is_none().then(|| Fault::NO_LEADER.to_string()).into_iter().chain(alarms).collect(),
            db_size_in_use: bytes,
            is_learner: status.role == Role::Learner,
            storage_version: etcd::CLUSTER_VERSION.to_owned(),
            db_size_quota: self
                .node
                .routing()
                .look()
                .policies()
                .quota(Owner::Keyspace(&self.name))
                .bytes_max
                .cast_signed(),
        })
    }
}

/// The table keeps its digest up to date, so only that of the current revision is known.
fn hash(view: EtcdView<'_>, revision: i64) -> Result<Reply, Fault> {
    let now = view.revision();
    if view.check_revision(revision)? != now {
        return Err(Fault::unimplemented("only the current revision has a hash; ask for revision 0"));
    }
    let (hash, compact_revision) = (view.digest() as u32, view.compacted());
    Ok(Reply::Hash(pb::HashResponse { header: header_at(now), hash, compact_revision, hash_revision: now }))
}
