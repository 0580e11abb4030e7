//! Replicas that get snapshots: how much memory that takes, how many bytes travel, and that it ends.

use crate::{
    client::{DEADLINE, Writer, ask},
    world::{Settings, World, eventually, simulate},
};
use meridian_base::key::{Layout, PartitionId};
use meridian_log::memory::Lose;
use meridian_node::{Budgets, SplitAt, diagnose, split_partition};
use meridian_placement::{
    SplitPoints,
    diagnosis::{Finding, Kind},
};
use meridian_proto::{op::Op, v1};
use meridian_raft::{Incoming, RaftConfig};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::{Instant, sleep};

crate::scenarios! {
    a_returning_node_takes_only_the_snapshots_that_fit_into_its_memory,
    a_crash_in_a_catch_up_without_free_memory_loses_nothing,
    the_doctor_names_a_node_whose_snapshots_wait_for_memory,
    a_new_replica_gets_no_rows_from_before_a_split,
    a_new_replica_gets_no_deleted_rows,
    a_node_that_returns_under_heavy_writes_needs_one_snapshot_for_each_partition,
}

const ROW_BYTES: u64 = 32 << 10;
const SECOND: Duration = Duration::from_secs(1);

/// Logs are purged soon, and snapshots travel at this rate.
fn short_logs(snapshot_bytes_per_s: u64) -> Settings {
    let raft = RaftConfig {
        snapshot_bytes: 64 << 10,
        log_keep_bytes: 8 << 10,
        log_bytes_max: 96 << 10,
        snapshot_bytes_per_s: Some(snapshot_bytes_per_s),
        ..RaftConfig::default()
    };
    Settings { raft, down_after: 3_600 * SECOND, ..Settings::default() }
}

fn key(row: u64) -> String {
    format!("k{row:04}")
}

/// The keyspace `rows`, in partitions with the same number of rows.
struct Rows {
    world: World,
    writer: Writer,
    partitions: u64,
    rows_each: u64,
    written: u64,
}

impl Rows {
    async fn create(world: &World, partitions: u64, rows_each: u64) -> Self {
        let split_keys = (1..partitions).map(|n| key(n * rows_each).into()).collect();
        world.create_keyspace(1, "rows", Layout::Ordered, SplitPoints::At(split_keys)).await;
        let writer = Writer::open(world, "writer").await;
        let mut rows = Self { world: world.clone(), writer, partitions, rows_each, written: 0 };
        rows.write(rows.count()).await;
        world.until_stable().await;
        rows
    }

    fn count(&self) -> u64 {
        self.partitions * self.rows_each
    }

    fn bytes(&self) -> u64 {
        self.count() * ROW_BYTES
    }

    /// Writes the next rows, in one partition after the other.
    async fn write(&mut self, count: u64) {
        for n in self.written..self.written + count {
            let row = n % self.partitions * self.rows_each + n / self.partitions % self.rows_each;
            self.writer.put("rows", &key(row), &"v".repeat(ROW_BYTES as usize)).await;
        }
        self.written += count;
    }

    fn ids(&self) -> Vec<PartitionId> {
        let map = self.world.map().expect("there is one");
        let keyspace = map.keyspace_by_name("rows").expect("created").id;
        map.partitions_of(keyspace).map(|partition| partition.id).collect()
    }

    /// Stops node 3, and overwrites the rows until it needs a snapshot of each partition. Then starts it again.
    async fn overwrite_without_node_3(&mut self) {
        self.world.crash(3, Lose::All).await;
        self.write(4 * self.count()).await;
        sleep(20 * SECOND).await;
        snapshot_bytes_sent(&self.world);
        self.world.restart(3);
    }

    /// Whether node 3 lacks only the latest entries of each partition.
    fn has_node_3_caught_up(&self) -> bool {
        let applied = |n, id| Some(self.world.node(n).partition(id)?.group().applied().index);
        self.ids().into_iter().all(|id| applied(3, id).is_some_and(|own| Some(own + 2) >= applied(1, id)))
    }
}

/// The bytes of snapshots that all nodes have sent since the last call.
fn snapshot_bytes_sent(world: &World) -> u64 {
    world.all().into_iter().map(|n| world.take_traffic(n).snapshot_bytes).sum()
}

fn a_returning_node_takes_only_the_snapshots_that_fit_into_its_memory() {
    // Six partitions of 1 MiB.
    for (limit, at_once) in [(Some(7 << 20), 1..=1), (Some(10 << 20), 2..=3), (None, 6..=6)] {
        let budgets = Budgets { memory_bytes_max: limit, ..Budgets::default() };
        simulate(1, short_logs(1 << 20), async |world| {
            world.form(3).await;
            let mut rows = Rows::create(&world, 6, 32).await;
            rows.overwrite_without_node_3().await;
            world.node(3).resize_memory(&budgets);
            let mut most = 0;
            eventually("node 3 has caught up", || {
                let incoming = world.node(3).incoming_snapshots();
                most = most.max(incoming.running);
                rows.has_node_3_caught_up().then_some(()).ok_or_else(|| format!("{incoming:?}"))
            })
            .await;
            assert!(at_once.contains(&most), "{most} at once with a limit of {limit:?}");
            let sent = snapshot_bytes_sent(&world);
            assert!(sent < rows.bytes() * 21 / 20, "waiting costs next to nothing: {sent} bytes");
            world.until_stable().await;
        });
    }
}

fn a_crash_in_a_catch_up_without_free_memory_loses_nothing() {
    // During the transfer, and while the log is purged behind the new snapshot.
    for ms_after_end in [None, Some(0), Some(2), Some(20)] {
        crash_in_a_catch_up(ms_after_end);
    }
}

fn crash_in_a_catch_up(ms_after_end: Option<u64>) {
    let mut settings = short_logs(256 << 10);
    settings.raft.free_memory_max = 0;
    simulate(4, settings, async |world| {
        world.form(3).await;
        let mut rows = Rows::create(&world, 1, 48).await;
        // Node 3 then has its rows in a snapshot.
        rows.write(2 * rows.count()).await;
        let id = rows.ids()[0];
        let rows_at_3 = || Some(world.node(3).partition(id)?.group().read(|machine, _| machine.store().rows()));

        let until = async |holds: fn(Incoming) -> bool| {
            let deadline = Instant::now() + 30 * SECOND;
            while !holds(world.node(3).incoming_snapshots()) {
                assert!(Instant::now() < deadline, "a snapshot is under way");
                sleep(SECOND / 1_000).await;
            }
        };

        rows.overwrite_without_node_3().await;
        until(|incoming| incoming.done_bytes > 0).await;
        assert_eq!(world.node(3).incoming_snapshots().held_bytes, 0, "the new rows are only in the file");
        assert_eq!(rows_at_3(), Some(48));

        if let Some(ms) = ms_after_end {
            until(|incoming| incoming.running == 0).await;
            sleep(Duration::from_millis(ms)).await;
        }
        world.crash(3, Lose::All).await;
        world.restart(3);
        world.until_stable().await;
        assert_eq!(rows_at_3(), Some(48));
    });
}

fn the_doctor_names_a_node_whose_snapshots_wait_for_memory() {
    let mut settings = short_logs(48 << 10);
    settings.raft.free_memory_max = 0;
    simulate(2, settings, async |world| {
        world.form(3).await;
        let mut rows = Rows::create(&world, 5, 48).await;
        rows.overwrite_without_node_3().await;
        let finding = || {
            let findings = diagnose(&world.node(1), &BTreeSet::new()).findings;
            findings.into_iter().find(|one: &Finding| one.kind == Kind::SnapshotsWait)
        };
        sleep(50 * SECOND).await;
        assert!(finding().is_none(), "a short wait is usual");
        sleep(15 * SECOND).await;
        let found = finding().expect("snapshots have waited for a minute");
        assert!(found.what.contains("n3"), "{found:?}");
        sleep(60 * SECOND).await;
        world.until_stable().await;
        sleep(SECOND).await;
        assert!(finding().is_none());
    });
}

/// Fills one partition on one node, lets `shrink` leave this many rows, and adds a node.
fn check_bytes_for_new_node(rows_left: u64, shrink: impl AsyncFn(&World)) {
    // The rows are in a snapshot in one case, and only in the log in the other.
    for is_in_snapshot in [true, false] {
        let raft = RaftConfig { log_keep_bytes: 8 << 10, ..RaftConfig::default() };
        simulate(3, Settings { raft, ..Settings::default() }, async |world| {
            world.form(1).await;
            Rows::create(&world, 1, 100).await;
            if is_in_snapshot {
                let group = world.node(1).partition(world.partition_of("rows")).expect("here").group().clone();
                world.on(1, async move { group.snapshot_now(Instant::now() + DEADLINE).await }).await.expect("taken");
            }
            shrink(&world).await;
            world.take_traffic(1);
            world.join().await;
            world.until_stable().await;
            let times = world.take_traffic(1).bytes as f64 / (rows_left * ROW_BYTES) as f64;
            assert!((1.0..=1.2).contains(&times), "{times:.2} times the rows; in a snapshot: {is_in_snapshot}");
        });
    }
}

fn a_new_replica_gets_no_rows_from_before_a_split() {
    check_bytes_for_new_node(100, async |world| {
        let at = SplitAt::Position(key(20).into());
        let deadline = Instant::now() + DEADLINE;
        split_partition(&world.node(1), world.partition_of("rows"), at, deadline).await.expect("split");
    });
}

fn a_new_replica_gets_no_deleted_rows() {
    check_bytes_for_new_node(70, async |world| {
        for prefix in ["k001", "k004", "k007"] {
            let delete =
                v1::DeleteRangeRequest { keyspace: "rows".into(), prefix: prefix.into(), ..Default::default() };
            ask(world, 1, Op::DeleteRange(delete), DEADLINE).await.expect("deleted");
        }
    });
}

fn a_node_that_returns_under_heavy_writes_needs_one_snapshot_for_each_partition() {
    const RATE: u64 = 128 << 10;
    simulate(4, short_logs(RATE), async |world| {
        world.form(3).await;
        let mut rows = Rows::create(&world, 2, 64).await;
        rows.overwrite_without_node_3().await;
        let began = Instant::now();
        let stored = |id| world.node(1).partition(id).expect("here").group().status().snapshot;
        let before: Vec<u64> = rows.ids().into_iter().map(stored).collect();
        // Both leaders together may send twice the rate, so each partition gets twice the rate.
        while !rows.has_node_3_caught_up() {
            assert!(began.elapsed() < 60 * SECOND, "node 3 never catches up");
            tokio::join!(rows.write(4 * RATE / ROW_BYTES), sleep(SECOND));
        }
        let is_newer = rows.ids().into_iter().zip(before).all(|(id, before)| stored(id) > before);
        assert!(is_newer, "newer snapshots were stored during the transfers");
        let sent = snapshot_bytes_sent(&world);
        assert!((rows.bytes()..rows.bytes() * 21 / 20).contains(&sent), "{sent} bytes");
        world.until_stable().await;
        sleep(30 * SECOND).await;
        for partition in world.all().into_iter().flat_map(|n| world.node(n).partitions()) {
            let status = partition.group().status();
            assert!(status.log_bytes < rows.bytes() / 2, "the log that was kept is purged: {status:?}");
        }
    });
}
