//! What clients see when a node has missed a split, a merge or a new keyspace.

use crate::{
    client::DEADLINE,
    faults::{Way, absences::Updates, first_node::FirstNodeLost},
    gateways::{connect, gateways, router},
    verdict::Failures,
    world::{Settings, World, simulate},
};
use bytes::Bytes;
use meridian_base::{
    error::{Error, ErrorKind},
    key::{NodeId, PartitionId},
};
use meridian_client::{Client, token::SessionToken};
use meridian_log::memory::Lose;
use meridian_proto::{
    op::{self, Answer, Op},
    v1::{self, Consistency},
};
use meridian_transport::memory::Shape;
use std::time::Duration;
use tokio::time::{Instant, sleep};

crate::scenarios! {
    a_session_sees_its_write_at_a_node_that_has_missed_a_split_and_a_merge,
    a_session_is_not_sent_to_a_child_that_was_merged_before_its_write,
    the_token_of_a_transaction_knows_a_merge_that_its_coordinator_has_missed,
    replicas_that_have_missed_a_split_refuse_every_read_and_others_answer,
    a_node_makes_the_child_of_a_missed_split_from_its_own_log,
    the_last_node_answers_eventual_reads_although_it_has_missed_a_split,
    the_last_node_denies_no_row_of_a_merge_that_it_has_missed,
    a_client_reaches_a_new_partition_in_two_seconds_without_its_first_node,
    an_old_map_leads_to_a_keyspace_that_was_dropped_and_created_again,
    a_client_learns_that_it_has_created_a_keyspace_although_its_first_node_hears_nothing,
    only_a_node_in_contact_denies_a_keyspace,
    a_node_with_congested_links_denies_a_keyspace,
}

/// The split leaves two of them on each side.
const KEYS: [&str; 4] = ["a", "b", "x", "y"];
const SECOND: Duration = Duration::from_secs(1);

/// Three nodes with servers, and one partition with [`KEYS`].
struct Cluster {
    world: World,
    operator: Client,
    parent: PartitionId,
    /// The node that misses changes. It leads nothing.
    absent: u64,
    others: Vec<u64>,
}

fn with_cluster(run: impl AsyncFnOnce(Cluster)) {
    simulate(1, Settings { servers: true, ..Settings::default() }, async |world| {
        world.form(3).await;
        let parent = world.partition_of("default");
        let leaders = [parent, meridian_base::key::DRIVER].map(|id| world.leader_of(id));
        let absent = (1..=3).find(|n| !leaders.contains(&Some(*n))).unwrap();
        let others: Vec<u64> = (1..=3).filter(|n| *n != absent).collect();

        let cluster = Cluster { operator: connect(&world, &others).await, world, parent, absent, others };
        for key in KEYS {
            cluster.put(cluster.others[0], key, "old").await;
        }
        sleep(SECOND).await;
        run(cluster).await;
    });
}

fn level(consistency: Consistency) -> v1::ReadOptions {
    v1::ReadOptions { consistency: consistency.into(), confirm_absent: Some(false), ..Default::default() }
}

fn get(key: &'static str, options: v1::ReadOptions) -> Op {
    Op::Get(v1::GetRequest { keyspace: "default".into(), key: key.into(), options: Some(options) })
}

fn count(prefix: &'static str, options: v1::ReadOptions) -> Op {
    Op::Count(v1::CountRequest { prefix: prefix.into(), options: Some(options), ..Default::default() })
}

fn scan(prefix: &'static str, options: v1::ReadOptions) -> Op {
    Op::Scan(v1::ScanRequest { prefix: prefix.into(), options: Some(options), ..Default::default() })
}

/// The next request of a watch that has begun.
fn watch(prefix: &'static str) -> Op {
    let query = v1::ChangesQuery { after: Some(v1::ChangesPosition::default()), ..Default::default() };
    Op::Watch(op::Watch { prefix: prefix.into(), query, ..Default::default() })
}

fn keyspace(name: &str) -> v1::CreateKeyspaceRequest {
    v1::CreateKeyspaceRequest { name: name.into(), ..Default::default() }
}

impl Cluster {
    /// Without a partition, the node routes the request.
    async fn ask(&self, n: u64, partition: Option<PartitionId>, op: Op) -> Result<Answer, Error> {
        let route = partition.map(|id| v1::Route { partition: id.0, tokens: None });
        let request = op::Request { id: 0, deadline_ms: 0, route, op: Some(op) };
        gateways(&self.world, &[n], 0).await[0].execute(request, Instant::now() + DEADLINE).await
    }

    /// Returns the token of a session that has done nothing else.
    async fn put(&self, n: u64, key: &'static str, value: &'static str) -> Bytes {
        let put = Op::Put(v1::PutRequest { key: key.into(), value: value.into(), ..Default::default() });
        let Answer::Write(reply) = self.ask(n, None, put).await.unwrap() else { unreachable!() };
        reply.info.unwrap().session_token
    }

    async fn get_at_absent(&self, options: v1::ReadOptions) -> Result<Bytes, Error> {
        let Answer::Get(reply) = self.ask(self.absent, None, get("x", options)).await? else { unreachable!() };
        Ok(reply.row.expect("the row exists").value)
    }

    async fn check_all_rows_at_absent(&self, options: &v1::ReadOptions) {
        assert_eq!(self.get_at_absent(options.clone()).await.unwrap(), "old");
        let counted = self.ask(self.absent, None, count("", options.clone())).await;
        assert!(matches!(&counted, Ok(Answer::Count(reply)) if reply.count == 4), "{counted:?}");
        let scanned = self.ask(self.absent, None, scan("", options.clone())).await;
        assert!(matches!(&scanned, Ok(Answer::Scan(page)) if page.rows.len() == 4), "{scanned:?}");
    }

    /// Returns the child.
    async fn split(&self) -> PartitionId {
        let at = v1::SplitPartitionRequest { at: "m".into(), ..Default::default() };
        self.operator.admin().split_partition(at).await.unwrap();
        *self.world.map().unwrap().partition_table().keys().last().unwrap()
    }

    async fn merge(&self) {
        self.operator.admin().merge_partition(self.parent.0, 0).await.unwrap();
    }
}

fn a_session_sees_its_write_at_a_node_that_has_missed_a_split_and_a_merge() {
    with_cluster(async |cluster| {
        cluster.world.crash(cluster.absent, Lose::All).await;
        sleep(2 * SECOND).await;
        cluster.split().await;
        let session_token = cluster.put(cluster.others[0], "x", "new").await;
        cluster.merge().await;

        cluster.world.withheld().begin(cluster.absent, Updates::Logs);
        cluster.world.restart(cluster.absent);
        sleep(SECOND).await;

        let session = v1::ReadOptions { session_token, ..level(Consistency::Session) };
        let refusal = cluster.ask(cluster.absent, Some(cluster.parent), get("x", session.clone())).await.unwrap_err();
        assert_eq!(refusal.kind(), ErrorKind::TooStale);
        assert_eq!(cluster.get_at_absent(session).await.unwrap(), "new");
    });
}

/// The writer has the map from before the split, and the reader that from before the merge.
fn a_session_is_not_sent_to_a_child_that_was_merged_before_its_write() {
    with_cluster(async |cluster| {
        let writer = router(&cluster.world).await;
        let child = cluster.split().await;
        sleep(SECOND).await;
        cluster.world.isolate(cluster.absent, Way::Both);
        sleep(3 * SECOND).await;
        cluster.merge().await;

        let mut put = Op::Put(v1::PutRequest { key: "x".into(), value: "new".into(), ..Default::default() });
        let Ok(Answer::Write(reply)) = writer.execute_op(&mut put, Instant::now() + DEADLINE).await else { panic!() };
        assert!(writer.routing().map().partition(cluster.parent).unwrap().epoch.bounds == 1, "its map is still old");
        assert!(cluster.world.node(cluster.absent).partition(child).is_some());

        let session =
            v1::ReadOptions { session_token: reply.info.unwrap().session_token, ..level(Consistency::Session) };
        assert!(cluster.get_at_absent(session.clone()).await.is_err());
        cluster.world.heal();
        sleep(3 * SECOND).await;
        assert_eq!(cluster.get_at_absent(session).await.unwrap(), "new");
    });
}

fn the_token_of_a_transaction_knows_a_merge_that_its_coordinator_has_missed() {
    with_cluster(async |cluster| {
        let world = &cluster.world;
        cluster.operator.admin().create_keyspace(keyspace("anchor")).await.unwrap();
        world.until_stable().await;
        let anchor = world.partition_of("anchor");
        let leader = world.leader_of(anchor).unwrap();
        let successor = world.node(cluster.absent).partition(anchor).unwrap().group().replica().id;
        if leader != cluster.absent {
            world.on(leader, world.node(leader).partition(anchor).unwrap().group().transfer(successor)).await.unwrap();
        }

        world.withheld().begin(cluster.absent, Updates::Maps);
        cluster.split().await;
        cluster.merge().await;

        let write = |keyspace: &str| {
            let put = v1::batch_item::Op::Put(v1::PutRequest { key: "x".into(), ..Default::default() });
            v1::KeyedItem { keyspace: keyspace.into(), item: Some(v1::BatchItem { op: Some(put) }), delete_range: None }
        };
        let request = v1::TransactRequest { writes: vec![write("anchor"), write("default")], ..Default::default() };
        let answer = cluster
            .ask(cluster.absent, None, Op::Transact(op::Transact { request, ..Default::default() }))
            .await
            .unwrap();
        let Answer::Transact(reply) = answer else { unreachable!() };

        let old_map = world.node(cluster.absent).routing().map();
        assert_eq!(old_map.partition(cluster.parent).unwrap().epoch.bounds, 1);
        let token = SessionToken::decode(reply.info.unwrap().session_token).unwrap();
        assert_eq!(token.map_version(), old_map.version());
        assert_eq!(token.epochs().collect::<Vec<_>>(), [(cluster.parent, 3)]);
    });
}

fn replicas_that_have_missed_a_split_refuse_every_read_and_others_answer() {
    with_cluster(async |cluster| {
        cluster.world.withheld().begin(cluster.absent, Updates::Logs);
        let child = cluster.split().await;
        sleep(8 * SECOND).await;
        assert!(cluster.world.node(cluster.absent).partition(child).is_some(), "the child is open, and empty");

        let bounded = v1::ReadOptions { max_staleness_ms: 60_000, ..level(Consistency::Bounded) };
        for options in [level(Consistency::Eventual), level(Consistency::Session), bounded] {
            for (partition, key) in [(cluster.parent, "a"), (child, "x")] {
                for read in [get, count, scan] {
                    let answer = cluster.ask(cluster.absent, Some(partition), read(key, options.clone())).await;
                    assert_eq!(answer.unwrap_err().kind(), ErrorKind::TooStale);
                }
            }
            cluster.check_all_rows_at_absent(&options).await;
        }

        for (partition, key) in [(cluster.parent, "a"), (child, "x")] {
            let answer = cluster.ask(cluster.absent, Some(partition), watch(key)).await;
            assert_eq!(answer.unwrap_err().kind(), ErrorKind::TooStale);
        }
    });
}

fn a_node_makes_the_child_of_a_missed_split_from_its_own_log() {
    with_cluster(async |cluster| {
        let world = &cluster.world;
        world.crash(cluster.absent, Lose::All).await;
        sleep(2 * SECOND).await;
        cluster.split().await;

        world.withheld().begin(cluster.absent, Updates::Logs);
        world.restart(cluster.absent);
        sleep(2 * SECOND).await;
        let snapshot_bytes = || cluster.others.iter().map(|n| world.take_traffic(*n).snapshot_bytes).sum::<u64>();
        snapshot_bytes();
        assert_eq!(world.node(cluster.absent).partitions().len(), 1, "the child waits for its parent");

        world.withheld().end(cluster.absent, Updates::Logs);
        world.until_stable().await;
        assert_eq!(snapshot_bytes(), 0);
    });
}

fn the_last_node_answers_eventual_reads_although_it_has_missed_a_split() {
    with_cluster(async |cluster| {
        cluster.world.withheld().begin(cluster.absent, Updates::Logs);
        cluster.split().await;
        for n in &cluster.others {
            cluster.world.crash(*n, Lose::All).await;
        }
        sleep(3 * SECOND).await;

        let degrade = v1::ReadOptions { on_unavailable: v1::OnUnavailable::Degrade.into(), ..Default::default() };
        for options in [level(Consistency::Eventual), degrade] {
            cluster.check_all_rows_at_absent(&options).await;
        }
    });
}

/// The rows of the right partition come to the left one in a log entry, which this node lacks.
fn the_last_node_denies_no_row_of_a_merge_that_it_has_missed() {
    with_cluster(async |cluster| {
        cluster.split().await;
        sleep(SECOND).await;
        cluster.world.withheld().begin(cluster.absent, Updates::Logs);
        cluster.merge().await;
        sleep(SECOND).await;
        for n in &cluster.others {
            cluster.world.crash(*n, Lose::All).await;
        }
        sleep(3 * SECOND).await;

        let eventual = || level(Consistency::Eventual);
        let left = cluster.ask(cluster.absent, None, get("a", eventual())).await;
        assert!(matches!(&left, Ok(Answer::Get(reply)) if reply.found), "{left:?}");
        for read in [get("x", eventual()), scan("x", eventual()), count("", eventual())] {
            let answer = cluster.ask(cluster.absent, None, read).await;
            assert!(answer.is_err(), "{answer:?}");
        }
    });
}

fn an_old_map_leads_to_a_keyspace_that_was_dropped_and_created_again() {
    with_cluster(async |Cluster { world, operator, .. }| {
        let name = || "twice".to_owned();
        operator.admin().create_keyspace(keyspace(&name())).await.unwrap();
        let [reader, writer, counter] = [router(&world).await, router(&world).await, router(&world).await];
        operator.admin().drop_keyspace(&name()).await.unwrap();
        operator.admin().create_keyspace(keyspace(&name())).await.unwrap();
        world.until_stable().await;

        let began = Instant::now();
        let deadline = began + 5 * SECOND;
        let mut get = Op::Get(v1::GetRequest { keyspace: name(), key: "x".into(), options: None });
        let read = reader.execute_op(&mut get, deadline).await;
        assert!(matches!(&read, Ok(Answer::Get(reply)) if !reply.found), "{read:?}");
        let mut put = Op::Put(v1::PutRequest { keyspace: name(), key: "x".into(), ..Default::default() });
        writer.execute_op(&mut put, deadline).await.unwrap();

        // A count may have read a part of the old keyspace, so it has to begin again.
        let count = Op::Count(v1::CountRequest { keyspace: name(), ..Default::default() });
        let count_all = async || counter.execute_op(&mut count.clone(), deadline).await;
        assert!(count_all().await.unwrap_err().is_retryable());
        assert!(matches!(count_all().await, Ok(Answer::Count(reply)) if reply.count == 1));
        assert!(began.elapsed() < SECOND);
    });
}

fn a_client_learns_that_it_has_created_a_keyspace_although_its_first_node_hears_nothing() {
    with_cluster(async |cluster| {
        let client = connect(&cluster.world, &[cluster.absent, cluster.others[0]]).await;
        cluster.world.isolate(cluster.absent, Way::To);
        assert!(client.admin().create_keyspace(keyspace("new")).await.unwrap().created);
    });
}

fn a_client_reaches_a_new_partition_in_two_seconds_without_its_first_node() {
    for way in FirstNodeLost::WAYS {
        for (member, change) in FirstNodeLost::CHANGES.into_iter().enumerate() {
            with_cluster(async |Cluster { world, .. }| {
                let failures = Failures::default();
                FirstNodeLost { member, way, change }.run(&world, 2 * SECOND, &failures).await;
                assert_eq!(failures.take(), []);
                assert_eq!(world.counts().get("first-node/judged"), Some(&1), "{way:?}, {change:?}");
            });
        }
    }
}

fn only_a_node_in_contact_denies_a_keyspace() {
    for way in FirstNodeLost::WAYS.into_iter().flatten() {
        with_cluster(async |cluster| {
            let unknown = Op::Get(v1::GetRequest {
                keyspace: "new".into(),
                key: "x".into(),
                options: Some(level(Consistency::Eventual)),
            });
            let kind =
                async |partition| cluster.ask(cluster.absent, partition, unknown.clone()).await.unwrap_err().kind();
            assert_eq!(kind(None).await, ErrorKind::KeyspaceUnknown);

            cluster.world.isolate(cluster.absent, way);
            for partition in [None, Some(cluster.parent)] {
                let kind = kind(partition).await;
                assert!(
                    matches!(kind, ErrorKind::NoQuorum | ErrorKind::LeaderUnknown),
                    "{way:?}, {partition:?}: {kind:?}"
                );
            }
        });
    }
}

fn a_node_with_congested_links_denies_a_keyspace() {
    with_cluster(async |cluster| {
        let leader = cluster.world.leader_of(cluster.parent).unwrap();
        let thin = Shape { bytes_per_s: 100_000, ..Shape::delay(Duration::from_millis(1)) };
        for to in 1..=3 {
            cluster.world.network().shape(NodeId(leader), NodeId(to), thin);
        }

        let large = v1::PutRequest { key: "a".into(), value: vec![0; 1_000_000].into(), ..Default::default() };
        let _late = cluster.ask(leader, None, Op::Put(large)).await;

        let unknown = Op::Get(v1::GetRequest { keyspace: "new".into(), key: "x".into(), options: None });
        assert_eq!(cluster.ask(leader, None, unknown).await.unwrap_err().kind(), ErrorKind::KeyspaceUnknown);
    });
}
