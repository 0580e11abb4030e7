//! Strong reads of several partitions: what they cost, what they need, and what they leave behind. The random plans judge their
//! answers beside faults.

use crate::{
    client::{DEADLINE, Writer, ask},
    dense::lost_majority::findings,
    world::{Settings, World, simulate},
};
use bytes::Bytes;
use meridian_base::{
    error::{Error, ErrorKind},
    key::{Layout, NodeId},
};
use meridian_log::memory::Lose;
use meridian_node::{Budgets, Measured, SplitAt, limit_disk, split_partition};
use meridian_placement::{SplitPoints, diagnosis::Kind};
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use meridian_transport::memory::Shape;
use std::time::Duration;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

crate::scenarios! {
    quiet_rows_are_one_moment_without_a_log_entry,
    busy_rows_are_one_moment_and_their_history_ends_soon,
    a_snapshot_outlasts_a_split_and_a_failover,
    a_read_needs_no_quorum_outside_its_range,
    rows_that_are_deleted_on_full_nodes_are_one_moment,
    rows_that_outrun_their_history_are_read_and_reported,
}

const KEYSPACE: &str = "board";
const KEYS: [&str; 6] = ["a", "b", "h", "i", "x", "y"];
/// Longer than a hold lasts after its last use.
const HOLDS_END_WITHIN: Duration = Duration::from_secs(15);
/// The setting `disk.bytes_max`.
const DISK_BYTES: u64 = 1 << 30;

/// Writes all keys with the value 0. In an ordered keyspace, each of three partitions gets two.
async fn form(world: &World, nodes: u64, layout: Layout) -> Writer {
    world.form(nodes).await;
    let points = match layout {
        Layout::Ordered => SplitPoints::At(vec!["g".into(), "w".into()]),
        Layout::Hashed => SplitPoints::Even(4),
    };
    world.create_keyspace(1, KEYSPACE, layout, points).await;
    world.until_stable().await;

    let mut writer = Writer::open(world, "writer").await;
    for key in KEYS {
        writer.put(KEYSPACE, key, "0").await;
    }
    writer
}

/// Gives all keys the same new value, again and again.
async fn write_on(world: World, mut writer: Writer) {
    for round in 1..=u64::MAX {
        let put = |key: &'static str| v1::PutRequest {
            key: key.into(),
            value: round.to_string().into(),
            ..Default::default()
        };
        write_together(&world, &mut writer, KEYS.map(put).map(v1::batch_item::Op::Put)).await;
    }
}

async fn write_together(world: &World, writer: &mut Writer, writes: impl IntoIterator<Item = v1::batch_item::Op>) {
    let items = writes.into_iter().map(|op| v1::BatchItem { op: Some(op) }).collect();
    let session = Some(writer.next());
    let batch = v1::BatchRequest { keyspace: KEYSPACE.into(), items, atomic: true, session, ..Default::default() };
    ask(world, 1, Op::Write(batch), DEADLINE).await.expect("readers do not stop writers");
}

/// The values that a read has found.
#[derive(Debug)]
struct Found {
    values: Vec<Bytes>,
    reads: Vec<v1::ReadInfo>,
    next_page: Bytes,
}

impl Found {
    fn is_one_moment(&self) -> bool {
        assert!(!self.reads.is_empty());
        self.reads.iter().all(|read| read.one_moment)
    }

    fn is_torn(&self) -> bool {
        self.values.iter().any(|value| *value != self.values[0])
    }
}

async fn read(world: &World, n: u64, op: Op) -> Result<Found, Error> {
    let values = |rows: Vec<v1::Row>| rows.into_iter().map(|row| row.value).collect();
    Ok(match ask(world, n, op, 5 * DEADLINE).await? {
        Answer::Scan(page) => Found { values: values(page.rows), reads: page.reads, next_page: page.next_page_token },
        Answer::Count(reply) => {
            Found { values: vec![Bytes::new(); reply.count as usize], reads: reply.reads, next_page: Bytes::new() }
        }
        Answer::BatchGet(reply) => {
            let (rows, reads) = reply.items.into_iter().filter_map(|item| item.row.zip(item.read)).unzip();
            Found { values: values(rows), reads, next_page: Bytes::new() }
        }
        other => panic!("read, got {other:?}"),
    })
}

fn scan(options: &v1::ReadOptions) -> v1::ScanRequest {
    v1::ScanRequest { keyspace: KEYSPACE.into(), options: Some(options.clone()), ..Default::default() }
}

/// A scan, a count and a get of all keys.
fn all_reads(options: &v1::ReadOptions) -> [Op; 3] {
    let count = v1::CountRequest { keyspace: KEYSPACE.into(), options: Some(options.clone()), ..Default::default() };
    let keys = KEYS.map(Bytes::from).into();
    let get =
        v1::BatchGetRequest { keyspace: KEYSPACE.into(), keys, options: Some(options.clone()), ..Default::default() };
    [Op::Scan(scan(options)), Op::Count(count), Op::BatchGet(get)]
}

fn snapshot() -> v1::ReadOptions {
    v1::ReadOptions { snapshot: true, ..Default::default() }
}

fn sum_over_replicas(world: &World, of: impl Fn(&meridian_node::Partition) -> u64) -> u64 {
    world.running().into_iter().flat_map(|n| world.node(n).partitions()).map(|here| of(&here)).sum()
}

fn history_bytes(world: &World) -> u64 {
    sum_over_replicas(world, |here| here.group().read(|machine, _| machine.store().history_bytes()))
}

fn quiet_rows_are_one_moment_without_a_log_entry() {
    for layout in [Layout::Ordered, Layout::Hashed] {
        simulate(1, Settings::default(), async |world| {
            form(&world, 3, layout).await;
            sleep(Duration::from_secs(1)).await;
            let entries = || sum_over_replicas(&world, |here| here.group().status().applied.index);
            let before = entries();

            for op in [all_reads(&v1::ReadOptions::default()), all_reads(&snapshot())].concat() {
                let found = read(&world, 2, op).await.expect("read");
                assert!(found.is_one_moment() && found.values.len() == KEYS.len(), "{found:?}");
            }
            sleep(Duration::from_secs(1)).await;
            assert_eq!(entries(), before);
        });
    }
}

fn busy_rows_are_one_moment_and_their_history_ends_soon() {
    for layout in [Layout::Ordered, Layout::Hashed] {
        simulate(2, Settings::default(), async |world| {
            let writer = form(&world, 3, layout).await;
            let mut writing = JoinSet::new();
            writing.spawn(write_on(world.clone(), writer));

            let mut at_a_time = 0;
            for op in all_reads(&v1::ReadOptions::default()).into_iter().cycle().take(90) {
                let found = read(&world, 2, op).await.expect("writers do not stop readers");
                assert!(found.is_one_moment() && !found.is_torn(), "{found:?}");
                at_a_time += u64::from(found.reads[0].moment != 0);
            }
            assert!(at_a_time > 0 && history_bytes(&world) > 0);

            // The old behaviour keeps no history.
            let separate = v1::ReadOptions { separate_moments: true, ..Default::default() };
            let until = Instant::now() + HOLDS_END_WITHIN;
            while Instant::now() < until {
                let found = read(&world, 2, Op::Scan(scan(&separate))).await.expect("read");
                assert!(!found.is_one_moment());
                sleep(Duration::from_millis(500)).await;
            }
            assert_eq!(history_bytes(&world), 0);
            assert!(writing.try_join_next().is_none());
        });
    }
}

fn a_snapshot_outlasts_a_split_and_a_failover() {
    simulate(3, Settings::default(), async |world| {
        let mut writer = form(&world, 3, Layout::Ordered).await;
        let mut request = v1::ScanRequest { page_rows: 1, ..scan(&snapshot()) };
        let mut values = Vec::new();

        for page in 0.. {
            let nodes = world.running();
            let found = read(&world, nodes[page % nodes.len()], Op::Scan(request.clone())).await.expect("read");
            assert!(found.is_one_moment());
            values.extend(found.values);
            request.page_token = found.next_page;
            if request.page_token.is_empty() {
                break;
            }

            for key in KEYS {
                writer.put(KEYSPACE, key, "later").await;
            }
            let map = world.map().expect("formed");
            let keyspace = map.keyspace_by_name(KEYSPACE).expect("created").id;
            let last = map.partitions_of(keyspace).last().expect("has partitions").id;
            let leader = world.leader_of(last).expect("led");
            if page == 0 {
                let at = SplitAt::Position("y".into());
                split_partition(&world.node(leader), last, at, Instant::now() + 5 * DEADLINE).await.expect("split");
            } else if page == 1 {
                world.crash(leader, Lose::All).await;
            }
            sleep(HOLDS_END_WITHIN).await;
        }
        assert_eq!(values, ["0"; KEYS.len()]);
    });
}

fn a_read_needs_no_quorum_outside_its_range() {
    simulate(4, Settings { replicas: 1, ..Settings::default() }, async |world| {
        form(&world, 7, Layout::Ordered).await;
        let map = world.map().expect("formed");
        let keyspace = map.keyspace_by_name(KEYSPACE).expect("created").id;
        let hosts: Vec<u64> = map.partitions_of(keyspace).map(|one| world.leader_of(one.id).expect("led")).collect();
        assert!(!hosts[..2].contains(&hosts[2]), "{hosts:?}");
        world.crash(hosts[2], Lose::All).await;

        let range = Some(v1::KeyRange { lower: None, upper: Some(v1::Bound { key: "w".into(), inclusive: false }) });
        let short = v1::ScanRequest { limit: Some(4), ..scan(&v1::ReadOptions::default()) };
        let long = v1::ScanRequest { range, page_rows: 3, ..scan(&snapshot()) };
        for request in [short, long] {
            let found = read(&world, hosts[0], Op::Scan(request)).await.expect("read");
            assert!(found.is_one_moment() && found.values.len() >= 3, "{found:?}");
        }
    });
}

/// Tells each node that its disk holds these bytes.
fn measure_disks(world: &World, kept: u64) {
    let found = Measured { kept, free: 1 << 40, ..Measured::default() };
    for life in world.running().into_iter().filter_map(|n| world.life(n)) {
        life.scope.enter(|| limit_disk(&life.node, &found, Some(DISK_BYTES)));
    }
}

/// Makes the memory or the disk of all nodes full.
async fn fill(world: World, full: ErrorKind) {
    loop {
        if full == ErrorKind::MemoryFull {
            let budgets = Budgets { memory_bytes_max: Some(1), ..Budgets::default() };
            world.running().into_iter().for_each(|n| world.node(n).resize_memory(&budgets));
        } else {
            measure_disks(&world, DISK_BYTES);
        }
        sleep(Duration::from_millis(200)).await;
    }
}

/// A full cluster takes only deletes. Each of them removes a row in the first partition and one in the last.
fn rows_that_are_deleted_on_full_nodes_are_one_moment() {
    const PAIRS: usize = 200;
    let pair = |number: usize| ["a", "x"].map(|start| format!("{start}{number}"));

    for full in [ErrorKind::MemoryFull, ErrorKind::DiskFull] {
        simulate(6, Settings::default(), async |world| {
            let mut writer = form(&world, 3, Layout::Ordered).await;
            for key in (0..PAIRS).flat_map(pair) {
                writer.put(KEYSPACE, &key, "0").await;
            }
            let mut filling = JoinSet::new();
            filling.spawn(fill(world.clone(), full));
            sleep(Duration::from_secs(3)).await;
            let put = v1::PutRequest { keyspace: KEYSPACE.into(), key: "c".into(), ..Default::default() };
            assert_eq!(ask(&world, 1, Op::Put(put), DEADLINE).await.expect_err("full").kind(), full);

            let delete_all = async {
                for keys in (0..PAIRS).map(pair) {
                    let delete = |key: String| v1::DeleteRequest { key: key.into(), ..Default::default() };
                    write_together(&world, &mut writer, keys.map(delete).map(v1::batch_item::Op::Delete)).await;
                }
            };
            let read_on = async {
                let mut at_a_time = 0;
                for op in all_reads(&v1::ReadOptions::default()).into_iter().cycle().take(60) {
                    let found = read(&world, 2, op).await.expect("a full cluster answers reads");
                    assert!(found.is_one_moment() && found.values.len().is_multiple_of(2), "{full:?}: {found:?}");
                    at_a_time += u64::from(found.reads[0].moment != 0);
                }
                assert!(at_a_time > 0, "{full:?}");
            };
            tokio::join!(biased; delete_all, read_on);
        });
    }
}

/// Gets busy rows on disks that have room for no history, until an answer is not one moment.
async fn read_until_torn(world: &World) {
    let mut load = JoinSet::new();
    for key in ["a", "h", "x"] {
        let world = world.clone();
        let put = v1::PutRequest { keyspace: KEYSPACE.into(), key: key.into(), ..Default::default() };
        load.spawn(async move {
            loop {
                ask(&world, 1, Op::Put(put.clone()), DEADLINE).await.expect("put");
            }
        });
    }
    let measuring = world.clone();
    load.spawn(async move {
        loop {
            measure_disks(&measuring, DISK_BYTES - DISK_BYTES / 40);
            sleep(Duration::from_millis(1)).await;
        }
    });

    let [_, _, get] = all_reads(&v1::ReadOptions::default());
    for _ in 0..50 {
        let found = read(world, 2, get.clone()).await.expect("a read is answered, also if it is not one moment");
        assert_eq!(found.values.len(), KEYS.len());
        if !found.is_one_moment() {
            return;
        }
    }
    panic!("the history has always sufficed");
}

fn rows_that_outrun_their_history_are_read_and_reported() {
    simulate(7, Settings::default(), async |world| {
        form(&world, 3, Layout::Ordered).await;

        // The reader is far away, so the rows change between its choice of a time and its read.
        for other in [1, 3] {
            world.network().shape(NodeId(2), NodeId(other), Shape::delay(Duration::from_millis(20)));
        }
        for _ in 0..12 {
            read_until_torn(&world).await;
            sleep(Duration::from_secs(1)).await;
        }

        let finding = async || findings(&world).await.into_iter().find(|finding| finding.kind == Kind::TornReads);
        let found = format!("{:?}", finding().await.expect("the doctor reports the reads"));
        assert!(found.contains("HISTORY_COMPACTED"), "{found}");

        sleep(Duration::from_secs(62)).await;
        assert!(finding().await.is_none());
    });
}
