//! Features that a random plan chooses beside its workloads, so that they meet each other and all faults.
//!
//! | file | keyspace | what must hold |
//! |---|---|---|
//! | `writes` | `shared` | nothing: it records the writes for the next four |
//! | `ttl` | `shared` | rows expire, and not early |
//! | `quota` | `shared` | all nodes know the real use, and refuse by it |
//! | `ordered` | `shared` | a watch has each change once, by version, with whole transactions |
//! | `mirror` | `shared` | a mirror has the rows of one moment, which only moves on |
//! | `positions` | `positions` | offsets, groups and counts agree with the rows, also at a snapshot |
//! | `ledger` | `ledger` | in transactions, a reverse scan finds the last row, and increments count exactly |
//! | `locks` | `coordination` | waiters keep their places, and dead ones do not block a lock |
//! | `endings` | `endings` | a lock that nobody holds becomes free, and a call that has ended sends no write |
//! | `counters` | `coordination` | the first increment starts the TTL, and later ones keep it |
//! | `recovery` | `recovered` | a recovery loses only writes that the chosen replica lacked |
//! | `purges` | `partner`, `staging…` | a half-restored keyspace refuses calls, and a purge undoes no write elsewhere |
//! | `deletions` | `cleared` | the deletion of a range is one write, and counts its rows |
//! | `damage` | `damaged`, and the files of all | flipped bits and changed rows are found and repaired, and lose no write |
//! | `etcd` | `_etcd`, `_etcd.a`, `_etcd.b` | replies and events agree with a model |
//! | `etcd/locks` | `_etcd.locks` | a lock has one holder, and a cancelled call leaves no key |
//! | `etcd/again` | `_etcd.again` | the revision of a store that is made again never falls |
//! | `leader_zones` | `zoned`, and others | leaders come to the zones of their keyspace |
//! | `slow_readers` | `unread` | a stream that is read slowly has the right rows, and one that is never read stops no other client |
//! | `pressure` | all | nothing of its own: the planners split and move for pressed nodes, beside all other checks |
//!
//! The clients are few and slow, so that a run takes little longer. Any request may be refused while there are faults.

mod context;
mod counters;
pub(crate) mod damage;
mod deletions;
mod endings;
pub(crate) mod etcd;
pub(crate) mod leader_zones;
mod ledger;
mod locks;
mod mirror;
mod ordered;
mod positions;
mod pressure;
mod purges;
mod quota;
mod recovery;
mod slow_readers;
mod ttl;
mod writes;

use crate::{
    plan::{Plan, stream},
    verdict::Failures,
    world::World,
};
use context::Context;
use meridian_base::key::Layout;
use meridian_env::spawn;
use meridian_placement::SplitPoints;
use rand::RngExt as _;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use tokio::task::JoinHandle;

/// Share of the plans that have a feature.
const SHARE: f64 = 0.25;

/// Each of these must have happened in many runs together.
pub(crate) const COUNTED: [&str; 49] = [
    "ttl/expired",
    "ttl/not-expired",
    "quota/refused",
    "quota/judged",
    "ordered/transactions",
    "ordered/continued",
    "ordered/shared",
    "mirror/moments",
    "positions/offsets",
    "positions/groups",
    "positions/counts",
    "positions/snapshots",
    "positions/beside-changes",
    "ledger/appended",
    "ledger/conflicts",
    "ledger/raised",
    "locks/taken",
    "locks/died",
    "endings/taken",
    "endings/cancelled",
    "endings/answers-lost",
    "endings/late",
    "counters/expired",
    "counters/kept",
    "recovery/done",
    "recovery/lost-writes",
    "purges/closed",
    "purges/done",
    "deletions/across",
    "deletions/counted",
    "damage/log",
    "damage/snapshot",
    "damage/memory",
    "damage/state",
    "damage/outvoted",
    "etcd/swaps",
    "etcd/judged",
    "etcd-locks/taken",
    "etcd-locks/cancelled",
    "etcd/snapshots",
    "etcd-again/remade",
    "leader-zones/chosen",
    "leader-zones/judged",
    "pressure/split",
    "pressure/moved",
    "slow-readers/judged",
    "slow-readers/unread",
    "features/split",
    "features/merged",
];

/// The features of a plan.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[allow(clippy::struct_excessive_bools, reason = "each is chosen by itself")]
pub(crate) struct Features {
    pub(crate) ttl: bool,
    pub(crate) quota: bool,
    pub(crate) ordered_watch: bool,
    pub(crate) mirror: bool,
    /// Scans with an offset or a delimiter, and counts.
    pub(crate) positions: bool,
    /// Transactions with reverse scans and increments.
    pub(crate) ledger: bool,
    /// The queue of a lock, and counters with a TTL.
    pub(crate) coordination: bool,
    /// Locks and puts of the client library whose calls are cancelled, or lose their answers.
    pub(crate) endings: bool,
    pub(crate) recovery: bool,
    /// Keyspaces that are restored, and purged beside transactions.
    pub(crate) purges: bool,
    /// Deletions of a range beside puts and scans.
    pub(crate) deletions: bool,
    /// Flipped bits in files, and changed rows.
    pub(crate) damage: bool,
    pub(crate) etcd: bool,
    /// With `etcd`: whether there are two named stores too, whose replicas are moved.
    pub(crate) named_stores: bool,
    /// The locks and elections of etcd's port.
    pub(crate) etcd_locks: bool,
    /// A store that is dropped and made again.
    pub(crate) etcd_again: bool,
    /// Whether nodes have zones, and keyspaces name some for their leaders.
    pub(crate) leader_zones: bool,
    /// Whether nodes are short of a resource at times.
    pub(crate) pressure: bool,
    /// In a plan with servers: whether some clients read their streams slowly, or not at all.
    pub(crate) slow_readers: bool,
    /// Whether partitions of the features' keyspaces are split and merged on request.
    pub(crate) reshape: bool,
}

impl Features {
    /// The ways to make a plan smaller.
    pub(crate) const REMOVALS: [fn(&mut Self); 20] = [
        |features| features.ttl = false,
        |features| features.quota = false,
        |features| features.ordered_watch = false,
        |features| features.mirror = false,
        |features| features.positions = false,
        |features| features.ledger = false,
        |features| features.coordination = false,
        |features| features.endings = false,
        |features| features.recovery = false,
        |features| features.purges = false,
        |features| features.deletions = false,
        |features| features.damage = false,
        |features| features.etcd = false,
        |features| features.named_stores = false,
        |features| features.etcd_locks = false,
        |features| features.etcd_again = false,
        |features| features.leader_zones = false,
        |features| features.pressure = false,
        |features| features.slow_readers = false,
        |features| features.reshape = false,
    ];

    /// The features of a seed.
    pub(crate) fn of(seed: u64) -> Self {
        let has = |name: &str, share: f64| stream(seed, &format!("feature {name}")).random_bool(share);
        Self {
            ttl: has("ttl", SHARE),
            quota: has("quota", SHARE),
            ordered_watch: has("ordered watch", SHARE),
            mirror: has("mirror", SHARE),
            positions: has("positions", SHARE),
            ledger: has("ledger", SHARE),
            coordination: has("coordination", SHARE),
            endings: has("endings", SHARE),
            recovery: has("recovery", SHARE),
            purges: has("purges", SHARE),
            deletions: has("deletions", SHARE),
            damage: has("damage", 1.5 * SHARE),
            etcd: has("etcd", 2.0 * SHARE),
            named_stores: has("named stores", 0.6),
            etcd_locks: has("etcd locks", 2.0 * SHARE),
            etcd_again: has("etcd again", 2.0 * SHARE),
            leader_zones: has("leader zones", SHARE),
            pressure: has("pressure", SHARE),
            slow_readers: has("slow readers", 2.0 * SHARE),
            reshape: has("reshape", 0.5),
        }
    }
}

/// The features during a run.
pub(crate) struct Running {
    context: Arc<Context>,
    features: Features,
    /// Tasks that end with the faults.
    disturbing: Vec<JoinHandle<()>>,
    /// Tasks that end with the workloads.
    working: Vec<JoinHandle<()>>,
    /// Tasks that are aborted when they have seen all writes.
    following: Vec<JoinHandle<()>>,
    writes: Arc<writes::Writes>,
    ttl: Arc<ttl::Rows>,
    ordered: [Arc<ordered::Seen>; ordered::WATCHERS],
    mirror: Arc<mirror::Seen>,
    recovery: Arc<recovery::Rows>,
    purges: Arc<purges::Seen>,
    deletions: Arc<deletions::Seen>,
    damage: Arc<damage::Rows>,
    etcd: Vec<Arc<etcd::Clients>>,
    etcd_locks: Arc<etcd::locks::Seen>,
    endings: Arc<endings::Seen>,
}

impl Running {
    fn new(context: Context, features: Features) -> Self {
        Self {
            context: Arc::new(context),
            features,
            disturbing: Vec::new(),
            working: Vec::new(),
            following: Vec::new(),
            writes: Arc::default(),
            ttl: Arc::default(),
            ordered: Default::default(),
            mirror: Arc::default(),
            recovery: Arc::default(),
            purges: Arc::default(),
            deletions: Arc::default(),
            damage: Arc::default(),
            etcd: Vec::new(),
            etcd_locks: Arc::default(),
            endings: Arc::default(),
        }
    }

    /// Creates the keyspaces, and starts the clients.
    pub(crate) async fn start(world: &World, plan: &Plan, failures: &Arc<Failures>) -> Self {
        let features = plan.features;
        let mut this = Self::new(Context::new(world, plan, failures), features);
        let context = || Arc::clone(&this.context);
        let has_transactions = features.quota || features.ordered_watch || features.mirror;
        for (keyspace, is_used) in [
            (writes::KEYSPACE, has_transactions || features.ttl),
            (positions::KEYSPACE, features.positions),
            (ledger::KEYSPACE, features.ledger),
            (recovery::KEYSPACE, features.recovery),
            (purges::KEYSPACE, features.purges),
            (deletions::KEYSPACE, features.deletions),
            (damage::KEYSPACE, features.damage),
            (locks::KEYSPACE, features.coordination),
            (endings::KEYSPACE, features.endings),
        ] {
            if is_used {
                this.context.create_keyspace(keyspace).await;
                this.disturbing.extend(features.reshape.then(|| spawn(context().reshape(keyspace))));
            }
        }
        for store in etcd::STORES.into_iter().take(if features.named_stores { 3 } else { 1 }).filter(|_| features.etcd)
        {
            let clients = etcd::prepare(&this.context, store).await;
            if store != etcd::STORES[0] {
                this.disturbing.push(spawn(etcd::move_replicas(context(), Arc::clone(&clients))));
            }
            this.working.push(spawn(etcd::work(Arc::clone(&clients))));
            this.etcd.push(clients);
        }
        if has_transactions {
            this.working.push(spawn(writes::transact(context(), Arc::clone(&this.writes))));
        }
        if features.ttl {
            this.working.push(spawn(ttl::write(context(), Arc::clone(&this.writes), Arc::clone(&this.ttl))));
        }
        if features.quota {
            this.working.push(spawn(quota::set(context())));
        }
        if features.ordered_watch {
            let watch = |(number, seen)| spawn(ordered::watch(context(), Arc::clone(seen), number));
            this.following.extend(this.ordered.iter().enumerate().map(watch));
            this.working.push(spawn(ordered::write_in_bursts(context(), Arc::clone(&this.writes))));
        }
        if features.mirror {
            this.following.push(spawn(mirror::follow(context(), Arc::clone(&this.writes), Arc::clone(&this.mirror))));
        }
        if features.positions {
            this.working.extend(positions::start(&this.context));
        }
        if features.ledger {
            this.working.extend((0..ledger::CLIENTS).map(|client| spawn(ledger::work(context(), client))));
        }
        if features.coordination {
            this.working.extend((0..locks::CLIENTS).map(|client| spawn(locks::contend(context(), client))));
            this.working.push(spawn(counters::count(context())));
        }
        if features.recovery {
            this.working.push(spawn(recovery::write(context(), Arc::clone(&this.recovery))));
            this.disturbing.push(spawn(recovery::cause(context(), Arc::clone(&this.recovery))));
        }
        if features.damage {
            this.working.push(spawn(damage::write(context(), Arc::clone(&this.damage))));
            this.disturbing.push(spawn(damage::cause(context(), Arc::clone(&this.damage))));
        }
        this.start_cancelled_calls().await;
        this.start_purges();
        this.start_deletions();
        this.start_leader_zones();
        this.start_slow_readers().await;
        this.disturbing.extend(features.pressure.then(|| spawn(pressure::cause(Arc::clone(&this.context)))));
        this
    }

    async fn start_cancelled_calls(&mut self) {
        let context = || Arc::clone(&self.context);
        let create = |name| self.context.world.create_keyspace(1, name, Layout::Ordered, SplitPoints::Even(1));
        if self.features.etcd_locks {
            create(etcd::locks::STORE).await;
            let contend = |number| spawn(etcd::locks::contend(context(), Arc::clone(&self.etcd_locks), number));
            self.working.extend((0..etcd::locks::CLIENTS).map(contend));
        }
        if self.features.endings {
            let work = |client| spawn(endings::work(context(), Arc::clone(&self.endings), client));
            self.working.extend((0..endings::CLIENTS).map(work));
        }
        if self.features.etcd_again {
            self.disturbing.push(spawn(etcd::again::remake(context())));
            self.working.push(spawn(etcd::again::write(context())));
        }
    }

    async fn start_slow_readers(&mut self) {
        let context = || Arc::clone(&self.context);
        if self.features.slow_readers && self.context.plan.servers {
            self.context.create_keyspace(slow_readers::KEYSPACE).await;
            slow_readers::load(&self.context).await;
            self.working.push(spawn(slow_readers::read(context())));
            self.disturbing.extend(self.features.reshape.then(|| spawn(context().reshape(slow_readers::KEYSPACE))));
        }
    }

    fn start_purges(&mut self) {
        if self.features.purges {
            self.working.push(spawn(purges::cause(Arc::clone(&self.context), Arc::clone(&self.purges))));
            self.working.push(spawn(purges::work(Arc::clone(&self.context), Arc::clone(&self.purges))));
        }
    }

    fn start_deletions(&mut self) {
        let context = || Arc::clone(&self.context);
        let seen = || Arc::clone(&self.deletions);
        if self.features.deletions {
            self.working.push(spawn(deletions::put(context(), seen())));
            self.working.push(spawn(deletions::delete(context(), seen())));
            self.working.push(spawn(deletions::read(context(), seen())));
        }
    }

    fn start_leader_zones(&mut self) {
        let context = || Arc::clone(&self.context);
        if self.features.leader_zones {
            self.disturbing.push(spawn(leader_zones::choose(context())));
            self.disturbing.extend(self.features.reshape.then(|| spawn(context().reshape(leader_zones::KEYSPACE))));
        }
    }

    /// Waits for the end of the recovery, and asks for no more splits and merges.
    pub(crate) async fn end_faults(&mut self) {
        self.context.end_faults();
        join(&mut self.disturbing).await;
    }

    /// Stops the clients. If the cluster works again, checks all that they have seen.
    pub(crate) async fn stop(&mut self, is_healed: bool) {
        let (context, features) = (&*self.context, self.features);
        context.stop();
        self.etcd.iter().for_each(|clients| clients.stop());
        join(&mut self.working).await;
        if is_healed {
            for seen in self.ordered.iter().filter(|_| features.ordered_watch) {
                ordered::judge(context, &self.writes, seen).await;
            }
            if features.mirror {
                mirror::judge(context, &self.writes, &self.mirror).await;
            }
            self.following.drain(..).for_each(|task| task.abort());
            for clients in &self.etcd {
                etcd::judge(context, clients).await;
            }
            if features.endings {
                endings::judge(context, &self.endings).await;
            }
            if features.damage {
                damage::until_repaired(context).await;
            }
            self.recovery.note_crashes(&context.world);
            self.check_at_rest().await;
        }
    }

    /// Checks the rows and the quota, while no client works.
    pub(crate) async fn check_at_rest(&self) {
        if self.features.ttl {
            ttl::check(&self.context, &self.ttl).await;
        }
        if self.features.quota {
            quota::check(&self.context).await;
        }
        if self.features.coordination {
            locks::check(&self.context).await;
        }
        if self.features.etcd_locks {
            etcd::locks::check(&self.context, &self.etcd_locks).await;
        }
        if self.features.damage {
            damage::check(&self.context, &self.damage).await;
        }
        if self.features.recovery {
            recovery::check(&self.context, &self.recovery).await;
        }
        if self.features.purges {
            purges::check(&self.context, &self.purges).await;
        }
        if self.features.deletions {
            deletions::check(&self.context, &self.deletions).await;
        }
        if self.features.leader_zones {
            leader_zones::check(&self.context).await;
        }
    }
}

async fn join(tasks: &mut Vec<JoinHandle<()>>) {
    for task in tasks.drain(..) {
        // The run notes a panic by itself.
        let _panicked = task.await;
    }
}
