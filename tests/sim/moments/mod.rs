//! Strong reads of several partitions: what they cost, what they need, and what they leave behind. The random plans judge their
//! answers beside faults.

pub(crate) mod long_scans;

use crate::{
    client::{DEADLINE, Writer, ask},
    dense::lost_majority::findings,
    faults::slow::Slowness,
    gateways::router,
    world::{Settings, World, simulate},
};
use bytes::Bytes;
use futures_util::{TryStreamExt as _, future::join_all};
use meridian_base::{
    error::{Error, ErrorKind},
    key::{Layout, NodeId, Span},
};
use meridian_client::DEADLINE_DEFAULT;
use meridian_kv as kv;
use meridian_log::memory::{Lose, SyncTime};
use meridian_node::{Budgets, Measured, Pause, SplitAt, limit_disk, split_partition};
use meridian_placement::{SplitPoints, diagnosis::Kind};
use meridian_proto::{
    op::{self, Answer, Op},
    v1,
};
use meridian_transport::memory::Shape;
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

crate::scenarios! {
    quiet_rows_are_one_moment_without_a_log_entry,
    busy_rows_are_one_moment_without_a_history,
    a_client_hands_each_page_of_busy_rows_to_a_node,
    reads_agree_with_single_gets_beside_a_slow_disk,
    readers_and_writers_of_all_kinds_take_turns,
    the_expiry_of_other_rows_does_not_stop_a_reader,
    a_reader_that_leaves_or_stalls_holds_up_writers_only_briefly,
    a_snapshot_outlasts_a_split_and_a_failover,
    a_read_needs_no_quorum_outside_its_range,
    rows_that_are_deleted_on_full_nodes_are_one_moment,
    a_far_reader_gets_busy_rows_or_the_cause,
    busy_rows_are_read_over_long_links,
    busy_rows_are_read_beside_one_very_slow_disk,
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

fn put(key: &str, value: u64) -> v1::PutRequest {
    let value = value.to_string().into();
    v1::PutRequest { keyspace: KEYSPACE.into(), key: key.to_owned().into(), value, ..Default::default() }
}

/// Writes 1, 2, 3 and so on to one row, and counts the writes.
async fn count_up(world: World, key: &'static str, writes: Arc<AtomicU64>) {
    for value in 1..=u64::MAX {
        ask(&world, 1, Op::Put(put(key, value)), DEADLINE).await.expect("readers do not stop writers");
        writes.fetch_add(1, Ordering::Relaxed);
    }
}

/// The leader of each partition of the keyspace, in the order of their keys.
fn leaders(world: &World) -> Vec<u64> {
    let map = world.map().expect("formed");
    let keyspace = map.keyspace_by_name(KEYSPACE).expect("created").id;
    map.partitions_of(keyspace).map(|one| world.leader_of(one.id).expect("led")).collect()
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

fn busy_rows_are_one_moment_without_a_history() {
    for layout in [Layout::Ordered, Layout::Hashed] {
        simulate(2, Settings::default(), async |world| {
            let writer = form(&world, 3, layout).await;
            let mut writing = JoinSet::new();
            writing.spawn(write_on(world.clone(), writer));

            let ops = [all_reads(&v1::ReadOptions::default()), all_reads(&snapshot())].concat();
            for op in ops.into_iter().cycle().take(90) {
                let found = read(&world, 2, op).await.expect("writers do not stop readers");
                assert!(found.is_one_moment() && !found.is_torn(), "{found:?}");
            }
            assert_eq!(history_bytes(&world), 0);

            let separate = v1::ReadOptions { separate_moments: true, ..Default::default() };
            assert!(!read(&world, 2, Op::Scan(scan(&separate))).await.expect("read").is_one_moment());
            assert!(writing.try_join_next().is_none());
        });
    }
}

fn a_client_hands_each_page_of_busy_rows_to_a_node() {
    for layout in [Layout::Ordered, Layout::Hashed] {
        simulate(8, Settings::default(), async |world| {
            let writer = form(&world, 3, layout).await;
            let mut writing = JoinSet::new();
            writing.spawn(write_on(world.clone(), writer));
            let client = router(&world).await;

            // In an ordered keyspace, each page of three rows has two partitions.
            let first = v1::ScanRequest { page_rows: 3, ..scan(&v1::ReadOptions::default()) };
            let mut reversed = v1::ScanRequest { limit: Some(5), ..first.clone() };
            reversed.set_order(v1::Order::Descending);
            let skipping = v1::ScanRequest { offset: 1, ..first.clone() };
            let cases = [(first, "abhixy"), (reversed, "yxihb"), (skipping, "bhixy")];

            for (request, expected) in cases.into_iter().cycle().take(30) {
                let pages: Vec<_> = client.scan_pages(request, DEADLINE).try_collect().await.expect("read");
                let keys: Vec<u8> = pages.iter().flat_map(|page| &page.rows).map(|row| row.key[0]).collect();
                assert_eq!(keys, expected.as_bytes(), "{layout:?}");
                for rows in pages.iter().map(|page| &page.rows) {
                    assert!(rows.iter().all(|row| row.value == rows[0].value), "{rows:?}");
                }
            }
        });
    }
}

/// Two counters, of which the first has a slow disk. Its writes get their versions long before they can be read, so no
/// version is a moment of both.
fn reads_agree_with_single_gets_beside_a_slow_disk() {
    simulate(9, Settings { replicas: 1, ..Settings::default() }, async |world| {
        form(&world, 7, Layout::Ordered).await;
        let hosts = leaders(&world);
        assert_ne!(hosts[0], hosts[2]);
        let slow = Duration::from_millis(40);
        world.set_pace(hosts[0], SyncTime { min: slow, max: slow, slow_share: 0.0, slow_max: slow });
        let mut writing = JoinSet::new();
        for key in ["a", "x"] {
            writing.spawn(count_up(world.clone(), key, Arc::default()));
        }

        let until = Instant::now() + Duration::from_secs(5);
        let get = async |keys: &[&'static str]| -> Vec<u64> {
            let keys = keys.iter().map(|key| Bytes::from(*key)).collect();
            let get = v1::BatchGetRequest { keyspace: KEYSPACE.into(), keys, ..Default::default() };
            let found = read(&world, 2, Op::BatchGet(get)).await.expect("read");
            found.values.iter().map(|value| str::from_utf8(value).unwrap().parse().unwrap()).collect()
        };
        let read_together = async {
            let mut states = Vec::new();
            while Instant::now() < until {
                states.push(get(&["a", "x"]).await);
            }
            states
        };
        let read_apart = async {
            let mut bounds = Vec::new();
            while Instant::now() < until {
                let x_at_least = get(&["x"]).await[0];
                bounds.push((x_at_least, get(&["a"]).await[0]));
            }
            bounds
        };
        let (states, bounds) = tokio::join!(biased; read_together, read_apart);

        assert!(states.len() > 20 && states.last().unwrap()[0] > 20, "{states:?}");
        for (x_at_least, a_at_most) in bounds {
            let impossible = states.iter().find(|state| state[0] > a_at_most && state[1] < x_at_least);
            assert_eq!(impossible, None, "x was {x_at_least} before a was above {a_at_most}");
        }
    });
}

/// Writes rows that expire at once, each under a new key.
async fn write_expiring(world: World, prefix: String, writes: Arc<AtomicU64>) {
    for number in 0..u64::MAX {
        let put = v1::PutRequest { ttl_ms: 30, ..put(&format!("{prefix}{number}"), 0) };
        ask(&world, 3, Op::Put(put), DEADLINE).await.expect("readers do not stop writers");
        writes.fetch_add(1, Ordering::Relaxed);
    }
}

/// Writes two rows of different partitions together.
async fn write_pairs(world: World, name: &'static str, writes: Arc<AtomicU64>) {
    let mut writer = Writer::open(&world, name).await;
    for value in 1..=u64::MAX {
        let pair = ["b", "y"].map(|key| v1::PutRequest { keyspace: String::new(), ..put(key, value) });
        write_together(&world, &mut writer, pair.map(v1::batch_item::Op::Put)).await;
        writes.fetch_add(1, Ordering::Relaxed);
    }
}

fn readers_and_writers_of_all_kinds_take_turns() {
    const PHASE: Duration = Duration::from_secs(4);

    for layout in [Layout::Ordered, Layout::Hashed] {
        simulate(10, Settings::default(), async |world| {
            form(&world, 3, layout).await;
            let counters: [Arc<AtomicU64>; 3] = Default::default();
            let mut writing = JoinSet::new();
            for key in ["a", "b", "h", "x"] {
                writing.spawn(count_up(world.clone(), key, Arc::clone(&counters[0])));
            }
            for name in ["first", "second"] {
                writing.spawn(write_pairs(world.clone(), name, Arc::clone(&counters[1])));
            }
            writing.spawn(write_expiring(world.clone(), "c".into(), Arc::clone(&counters[2])));

            let read_on = async |n: u64, until: Instant| {
                let mut reads = 0;
                for op in all_reads(&v1::ReadOptions::default()).into_iter().cycle() {
                    if Instant::now() >= until {
                        break;
                    }
                    let found = read(&world, 1 + n % 3, op).await.expect("writers do not stop readers");
                    assert!(found.values.len() < 50, "rows expire beside readers: {found:?}");
                    reads += 1;
                }
                reads
            };
            let phase = async |readers: u64| {
                let until = Instant::now() + PHASE;
                let (reads, ()) = tokio::join!(biased; join_all((0..readers).map(|n| read_on(n, until))), sleep(PHASE));
                (reads, counters.each_ref().map(|writes| writes.swap(0, Ordering::Relaxed)))
            };

            let (_, alone) = phase(0).await;
            for (readers, slower) in [(1, 2), (12, 6)] {
                let (reads, writes) = phase(readers).await;
                assert!(reads.iter().all(|reads| *reads >= 10), "{reads:?}");
                assert!(
                    writes.iter().zip(alone).all(|(writes, alone)| writes * slower >= alone),
                    "{writes:?} {alone:?}"
                );
            }
            assert!(writing.try_join_next().is_none());
        });
    }
}

fn the_expiry_of_other_rows_does_not_stop_a_reader() {
    simulate(12, Settings::default(), async |world| {
        form(&world, 3, Layout::Ordered).await;
        let mut writing = JoinSet::new();
        for key in ["a", "h", "x"] {
            writing.spawn(count_up(world.clone(), key, Arc::default()));
        }
        for prefix in ["c", "j", "z"].into_iter().flat_map(|start| (0..8).map(move |n| format!("{start}{n}/"))) {
            writing.spawn(write_expiring(world.clone(), prefix, Arc::default()));
        }

        let [_, count, get] = all_reads(&v1::ReadOptions::default());
        for _ in 0..30 {
            ask(&world, 2, get.clone(), DEADLINE / 4).await.expect("read");
        }
        assert!(read(&world, 2, count).await.expect("read").values.len() < 300, "rows expire beside the reader");
    });
}

fn a_reader_that_leaves_or_stalls_holds_up_writers_only_briefly() {
    const LAPSE: Duration = Duration::from_millis(200);

    let disks = SyncTime { slow_share: 0.0, ..SyncTime::default() };
    simulate(11, Settings { disks, ..Settings::default() }, async |world| {
        form(&world, 3, Layout::Ordered).await;
        let time_of_put = async |key| {
            let began = Instant::now();
            ask(&world, 1, Op::Put(put(key, 1)), DEADLINE).await.expect("put");
            began.elapsed()
        };

        // Callers give up in each step of a read.
        let mut writing = JoinSet::new();
        for key in ["a", "h", "x"] {
            writing.spawn(count_up(world.clone(), key, Arc::default()));
        }
        let responder = world.life(2).expect("runs").responder;
        for ms in 1..40 {
            let [_, count, _] = all_reads(&v1::ReadOptions::default());
            let request = op::Request { op: Some(count), ..Default::default() };
            let read = responder.answer(request, Instant::now() + DEADLINE);
            let _left = world.on(2, timeout(Duration::from_millis(ms), read)).await;
            assert!(time_of_put("b").await < LAPSE / 2, "after {ms} ms");
        }
        writing.shutdown().await;

        // A node begins a pause, and is not heard of again.
        let map = world.map().expect("formed");
        let first = map.locate(map.keyspace_by_name(KEYSPACE).expect("created").id, b"a").expect("exists").id;
        let leader = world.leader_of(first).expect("led");
        let partition = world.node(leader).partition(first).expect("open");
        let range = kv::RangeCheck { span: Span::prefix(&"a".into()), tokens: None, rows: 0, read_at: 0 };
        let keys = Arc::new(kv::KeySet::of(&kv::Checks { rows: Vec::new(), ranges: vec![range] }));
        let pause = Pause { id: 1, since: 0, keys, until: Instant::now() + LAPSE };
        assert!(world.on(leader, partition.begin_pause(pause, &|_| {})).await);

        assert!(time_of_put("b").await < LAPSE / 4, "another row");
        assert!((LAPSE / 2..LAPSE * 5 / 4).contains(&time_of_put("a").await));
    });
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
        let hosts = leaders(&world);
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
                for op in all_reads(&v1::ReadOptions::default()).into_iter().cycle().take(60) {
                    let found = read(&world, 2, op).await.expect("a full cluster answers reads");
                    assert!(found.is_one_moment() && found.values.len().is_multiple_of(2), "{full:?}: {found:?}");
                }
            };
            tokio::join!(biased; delete_all, read_on);
        });
    }
}

fn a_far_reader_gets_busy_rows_or_the_cause() {
    // A slow sync would stop all writers for longer than a verify takes.
    let disks = SyncTime { slow_share: 0.0, ..SyncTime::default() };
    simulate(7, Settings { disks, ..Settings::default() }, async |world| {
        form(&world, 3, Layout::Ordered).await;
        for other in [1, 3] {
            world.network().shape(NodeId(2), NodeId(other), Shape::delay(Duration::from_millis(20)));
        }
        let mut writing = JoinSet::new();
        for key in ["a", "h", "x"].repeat(4) {
            writing.spawn(count_up(world.clone(), key, Arc::default()));
            sleep(Duration::from_millis(7)).await;
        }
        let [_, _, get] = all_reads(&v1::ReadOptions::default());
        for _ in 0..10 {
            assert!(read(&world, 2, get.clone()).await.expect("read").is_one_moment());
        }

        // A leader with as many pauses as it takes has none for this read, like a leader of release 0.8.
        let until = Instant::now() + 30 * DEADLINE;
        for n in world.running() {
            for (partition, id) in world.node(n).partitions().iter().flat_map(|one| (0..1_024).map(move |id| (one, id)))
            {
                let pause = Pause { id, since: 0, keys: Arc::default(), until };
                drop(world.on(n, timeout(Duration::ZERO, partition.begin_pause(pause, &|_| {}))).await);
            }
        }
        let is_reported = async || findings(&world).await.iter().any(|finding| finding.kind == Kind::FailingReads);
        assert!(!is_reported().await);
        let failing_until = Instant::now() + Duration::from_secs(15);
        while Instant::now() < failing_until {
            let error =
                ask(&world, 2, get.clone(), Duration::from_secs(1)).await.expect_err("the rows are never quiet");
            assert!(error.kind() == ErrorKind::DeadlineExceeded && error.message.contains("changed"), "{error}");
        }
        assert!(is_reported().await);

        let mut degrading = v1::ReadOptions::default();
        degrading.set_on_unavailable(v1::OnUnavailable::Degrade);
        let [_, _, get] = all_reads(&degrading);
        let found = read(&world, 2, get).await.expect("read");
        assert!(found.reads.iter().all(|read| read.degraded && !read.one_moment), "{found:?}");
    });
}

/// Gets all keys ten times with the default deadline, while writers that do not keep step change three of them.
async fn get_beside_many_writers(world: &World) {
    let mut writing = JoinSet::new();
    for (number, key) in (0..24).zip(["a", "h", "x"].into_iter().cycle()) {
        let world = world.clone();
        writing.spawn(async move {
            sleep(Duration::from_millis(47 * number)).await;
            for value in 0..u64::MAX {
                ask(&world, 1, Op::Put(put(key, value)), DEADLINE_DEFAULT).await.expect("readers do not stop writers");
            }
        });
    }
    sleep(Duration::from_secs(2)).await;

    let [_, _, get] = all_reads(&v1::ReadOptions::default());
    for _ in 0..10 {
        ask(world, 2, get.clone(), DEADLINE_DEFAULT).await.expect("writers do not stop readers");
    }
    assert!(writing.try_join_next().is_none());
}

fn busy_rows_are_read_over_long_links() {
    simulate(13, Settings::default(), async |world| {
        form(&world, 3, Layout::Ordered).await;
        Slowness { round_trip_ms: 300, bytes_per_s: 1_250_000, sync_ms: 2 }.install(&world);
        sleep(Duration::from_secs(5)).await;
        get_beside_many_writers(&world).await;
    });
}

/// The other leaders have to pause for as long as the slow one waits for its disk.
fn busy_rows_are_read_beside_one_very_slow_disk() {
    for sync_ms in [350, 1_000] {
        simulate(14, Settings { replicas: 1, ..Settings::default() }, async |world| {
            form(&world, 7, Layout::Ordered).await;
            let hosts = leaders(&world);
            assert_ne!(hosts[0], hosts[2]);
            let slow = Duration::from_millis(sync_ms);
            world.set_pace(hosts[0], SyncTime { min: slow, max: slow, slow_share: 0.0, slow_max: slow });
            get_beside_many_writers(&world).await;
        });
    }
}
