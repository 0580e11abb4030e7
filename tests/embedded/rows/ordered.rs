//! Ordered watches, and what builds on them: mirrors, and backups that follow changes.

use crate::support::{Cluster, PATIENCE, eventually, put, text, virtual_time};
use futures_util::{FutureExt as _, TryStreamExt as _};
use meridian::{
    backup::{self, Connected, CreateOptions, FollowOptions, Report, Rows, Target, Timeline},
    client::{Client, Event, Events, Keyspace, Mirror, Row, Time},
    env::Scope,
    key::{PartitionId, Span, version_at},
    node::config::{BudgetSettings, NodeConfig},
    proto::v1,
    server::dev::DevConfig,
};
use std::time::Duration;
use tokio::{sync::mpsc, time::timeout};

async fn group(events: &mut Events) -> Vec<Event> {
    timeout(PATIENCE, events.next_group()).await.expect("events in time").unwrap()
}

/// A node that remembers 4 MiB of changes for each partition.
async fn forgetful() -> Cluster {
    let budgets = BudgetSettings { history_bytes_max: Some(0), ..BudgetSettings::default() };
    let template = NodeConfig { budgets, ..NodeConfig::default() };
    Cluster::of(DevConfig { nodes: 1, replicas: 1, template, ..DevConfig::default() }, None).await
}

/// Writes the row `large` until the node has forgotten all earlier changes.
async fn overflow(rows: &Keyspace) {
    let before = Time::from_version(rows.put("large", "").await.unwrap().version);
    eventually("forgotten changes", async || {
        for _ in 0..5 {
            rows.put("large", vec![b'x'; 500_000]).await.unwrap();
        }
        rows.get("large").at(before).await.err()
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn changes_come_by_version_past_quiet_partitions_a_split_and_a_dead_leader() {
    let _time = virtual_time();
    let mut cluster = Cluster::start(3, 3).await;
    cluster.create_split("three", &["m", "quiet"], 3).await;
    let client = cluster.client().await;
    let rows = client.keyspace("three");
    // One partition is ahead. The watch must not lose the writes that the others make before they catch up.
    let now = rows.put("a", "").await.unwrap().version;
    cluster.client().await.keyspace("three").get("z").at(Time::from_version(now + version_at(900))).await.unwrap();
    let mut events = rows.watch(..).events();
    events.started().await.unwrap();
    let (writer, mut written, mut seen) = (cluster.client().await.keyspace("three"), Vec::new(), Vec::new());
    for round in 0..3 {
        for key in ["b", "n", "k", "o"] {
            written.push((writer.put(key, "").deadline(PATIENCE).await.unwrap().version, key.to_owned()));
        }
        if round == 0 {
            let request = v1::SplitPartitionRequest { keyspace: "three".into(), partition: 0, at: "f".into() };
            client.admin().split_partition(request).await.unwrap();
        } else if round == 1 {
            cluster.kill_leader("three").await;
            events = rows.watch(..).from(events.token().unwrap()).events();
        }
        // The watch is one event behind.
        while seen.len() + usize::from(round < 2) < written.len() {
            seen.extend(group(&mut events).await.iter().map(|event| (event.version, text(&event.key))));
        }
    }
    written.sort();
    assert_eq!(seen, written);
}

#[tokio::test(start_paused = true)]
async fn quiet_partitions_confirm_from_memory() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    cluster.create_split("four", &["b", "c", "d"], 3).await;
    let rows = cluster.client().await.keyspace("four");
    let mut events = rows.watch(..).events();
    events.started().await.unwrap();

    // Only the last partition is written to. The first one renews its ceiling every 50 ms.
    let began = tokio::time::Instant::now();
    let first = PartitionId(cluster.followed("four").await.id);
    let entries = || cluster.dev.node(0).unwrap().node().unwrap().partition(first).unwrap().group().applied().index;
    let before = entries();
    for _ in 0..200 {
        let version = rows.put("z", "").await.unwrap().version;
        assert_eq!(group(&mut events).await[0].version, version);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let renewals = began.elapsed().as_millis() as u64 / 50;
    let logged = entries() - before;
    assert!(renewals < 50 && logged.abs_diff(renewals) <= 5, "{logged} entries, {renewals} renewals");
}

#[tokio::test(start_paused = true)]
async fn a_transaction_of_several_pages_comes_together() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    cluster.create_split("two", &["m"], 1).await;
    let (rows, mut kv) = (cluster.client().await.keyspace("two"), cluster.kv(0).await);
    let request = v1::WatchRowsRequest { keyspace: "two".into(), ordered: true, ..Default::default() };
    let mut replies = kv.watch_rows(request).await.unwrap().into_inner();
    assert!(replies.message().await.unwrap().unwrap().ordered);
    let mut events = rows.watch(..).ordered().events();
    events.started().await.unwrap();
    ["a", "b", "c"].iter().fold(rows.batch().atomic(), |batch, key| batch.put(*key, vec![0; 600_000])).await.unwrap();
    let mut changes = Vec::new();
    while changes.is_empty() {
        changes = timeout(PATIENCE, replies.message()).await.unwrap().unwrap().unwrap().changes;
    }
    assert_eq!(changes.len(), 3);
    events.ready().await.unwrap();
    assert_eq!(events.next_ready().unwrap().unwrap().key, "a");
    let mut rest = rows.watch(..).ordered().from(events.token().unwrap()).events();
    kv.put(put("two", "z", "")).await.unwrap();
    assert_eq!((group(&mut rest).await.len(), group(&mut rest).await.len()), (2, 1));
}

#[tokio::test(start_paused = true)]
async fn a_watch_goes_on_in_order_from_the_token_of_an_unordered_one_and_repeats_nothing() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    cluster.create_split("two", &["m"], 1).await;
    let rows = cluster.client().await.keyspace("two");
    let mut events = rows.watch(..).unordered().events();
    events.started().await.unwrap();
    let mut written = Vec::new();
    for key in ["a", "x", "b", "y", "c", "z"] {
        written.push((rows.put(key, "").await.unwrap().version, key.into()));
    }
    written.sort();

    // One partition gets ahead in the token.
    let mut seen = Vec::new();
    for _ in 0..2 {
        seen.extend(group(&mut events).await.into_iter().map(|event| (event.version, event.key)));
    }
    written.retain(|write| !seen.contains(write));
    assert!(written.iter().any(|write| *write < seen[1]));
    for expected in written {
        events = rows.watch(..).from(events.token().unwrap()).events();
        let event = timeout(PATIENCE, events.try_next()).await.unwrap().unwrap().unwrap();
        assert_eq!((event.version, event.key), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_large_deletion_comes_by_key_in_small_replies_and_is_one_group() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    cluster.create_split("two", &["12"], 1).await;
    let rows = cluster.client().await.keyspace("two");
    let mut kv = cluster.kv(0).await;
    let keys: Vec<String> = (0..40).map(|number| format!("{number:02}")).collect();
    for key in &keys {
        rows.put(key, vec![0; 500_000]).await.unwrap();
    }
    let request = v1::WatchRowsRequest { keyspace: "two".into(), previous: true, ..Default::default() };
    let mut token = kv.watch_rows(request.clone()).await.unwrap().into_inner().message().await.unwrap().unwrap().token;
    let [mut events, mut groups] = [(); 2].map(|()| rows.watch(..).previous().from(token.clone()).events());
    assert_eq!(rows.delete_range(..).await.unwrap(), 40);

    assert_eq!(group(&mut groups).await.len(), 40);
    events.ready().await.unwrap();
    assert!(events.next_ready_group().unwrap().is_empty(), "the watch holds only a part of the group");
    assert_eq!(events.next_ready().unwrap().unwrap().key, "00");

    // The client takes 4 MiB at most. It continues from the token of each reply.
    let mut seen = Vec::new();
    while seen.len() < keys.len() {
        let mut replies = kv.watch_rows(v1::WatchRowsRequest { token, ..request.clone() }).await.unwrap().into_inner();
        let reply =
            eventually("changes", async || replies.message().await.unwrap().filter(|reply| !reply.changes.is_empty()))
                .await;
        seen.extend(reply.changes.iter().map(|change| text(&change.key)));
        token = reply.token;
    }
    assert_eq!(seen, keys);
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_mirror_follows_its_rows_also_after_their_changes_were_forgotten() {
    let _time = virtual_time();
    let cluster = forgetful().await;
    let rows = cluster.client().await.keyspace("default");
    rows.batch().put("c/gone", "1").put("c/kept", "1").put("other", "1").await.unwrap();
    let (before, addresses) = (rows.scan_prefix("c/").await.unwrap(), cluster.dev.addresses());
    // The program with the mirror is paused during the writes, so the mirror falls behind.
    let program = Scope::random();
    let mirror = program.run(async {
        let client = Client::builder(addresses).deadline(PATIENCE).connect().await.unwrap();
        client.mirror(client.keyspace("default").watch_prefix("c/")).await.unwrap()
    });
    let mut mirror = mirror.await;
    program.pause();
    let copy = |mirror: &Mirror| mirror.read(|rows| rows.values().cloned().collect::<Vec<_>>());
    let mut copies = vec![(copy(&mirror), before)];
    for is_forgotten in [false, true, false] {
        rows.delete(mirror.read(|rows| rows.keys().next().unwrap().clone())).await.unwrap();
        let version = rows.put(format!("c/new{}", copies.len()), "2").await.unwrap().version;
        if is_forgotten {
            overflow(&rows).await;
        }
        program.resume();
        let waited = mirror.wait_for(version).await;
        program.pause();
        copies.push((waited.map(|()| copy(&mirror)).unwrap_or_default(), rows.scan_prefix("c/").await.unwrap()));
    }
    assert!(copies.iter().all(|(copy, rows)| copy == rows), "{copies:#?}");
    assert!(mirror.error().is_none() && mirror.changed().now_or_never().is_some() && mirror.get("c/new3").is_some());
}

/// Follows changes until a report is the last one. Returns all reports.
pub(crate) async fn follow_until(
    cluster: &Connected,
    target: &Target,
    is_last: impl Fn(&Report) -> bool,
) -> Vec<Report> {
    let options = FollowOptions {
        create: CreateOptions { file_bytes: 1 << 20, ..CreateOptions::default() },
        users: false,
        every: Duration::from_millis(20),
        behind_max: PATIENCE,
        backup_every: Duration::from_secs(3_600),
        keep_ms: None,
    };
    let ((sender, mut receiver), mut reports) = (mpsc::channel(1), Vec::new());
    let mut following = backup::follow(cluster, target, &options, sender);
    while !reports.last().is_some_and(&is_last) {
        assert!(reports.len() < 100, "{reports:?}");
        tokio::select! {
            ended = &mut following => panic!("{ended:?}"),
            report = receiver.recv() => reports.extend(report),
        }
    }
    reports
}

#[tokio::test(start_paused = true)]
async fn followed_changes_restore_each_version_and_forgotten_ones_are_a_gap() {
    let _time = virtual_time();
    let cluster = forgetful().await;
    cluster.create_split("two", &["m"], 1).await;
    let (client, target) = (cluster.client().await, Target::in_memory());
    let connected = Connected { client: client.clone(), deadline: PATIENCE, patience: PATIENCE };
    follow_until(&connected, &target, |report| matches!(report, Report::Backup(_))).await;
    let mut versions = Vec::new();
    for (round, key) in ["a", "z", "a", "z"].into_iter().enumerate() {
        for name in ["default", "two"] {
            versions.push(client.keyspace(name).put(key, vec![round as u8; 600_000]).await.unwrap().version);
        }
    }
    let is_stored = |report: &Report| matches!(report, Report::Changes { to, .. } if to.version >= versions[7]);
    assert!(follow_until(&connected, &target, is_stored).await.len() > 1, "they need several files");
    let timeline = Timeline::read(&target).await.unwrap();
    for at in versions.iter().copied().map(Time::from_version) {
        for saved in timeline.open(&target, (None, Some(at)), None).await.unwrap().keyspaces() {
            let (mut rows, mut restored) = (Rows::new(&target, None, saved, Span::all()), Vec::new());
            while let Some(rows) = rows.next().await.unwrap() {
                restored.extend(rows.into_iter().map(|row| Row {
                    key: row.key,
                    value: row.value,
                    version: row.version,
                }));
            }
            assert!(restored == client.keyspace(&saved.shape.name).scan(..).at(at).await.unwrap(), "{at:?}");
        }
    }
    overflow(&client.keyspace("two")).await;
    let reports = follow_until(&connected, &target, |report| matches!(report, Report::Gap { .. })).await;
    let [Report::Backup(backup), Report::Gap { from, to, .. }] = &reports[..] else { panic!("{reports:?}") };
    assert_eq!((*from, *to), (timeline.newest().unwrap(), backup.moment()));
}

#[tokio::test(start_paused = true)]
async fn transactions_over_several_partitions_are_whole_in_watches_and_mirrors() {
    const ROUNDS: usize = 40;
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    cluster.create_split("three", &["m", "t"], 3).await;
    let client = cluster.client().await;
    let rows = client.keyspace("three");
    let (mut events, mut mirror) = (rows.watch(..).ordered().events(), client.mirror(rows.watch(..)).await.unwrap());
    events.started().await.unwrap();
    let write = async |keys: [&'static str; 2]| {
        for round in (0..ROUNDS).map(|round| round.to_string()) {
            rows.batch().atomic().put(keys[0], &round).put(keys[1], &round).deadline(PATIENCE).await.unwrap();
        }
    };
    let look = async {
        let mut values = [None, None, None, None];
        while values.iter().any(|value| *value != Some((ROUNDS - 1).to_string())) {
            timeout(PATIENCE, mirror.changed()).await.expect("a change in time");
            values = mirror.read(|rows| ["a", "n", "o", "z"].map(|key| Some(text(&rows.get(key.as_bytes())?.value))));
            assert!(values[0] == values[1] && values[2] == values[3], "{values:?}");
        }
    };
    tokio::join!(write(["a", "n"]), write(["o", "z"]), look);
    let mut count = 0;
    while count < 4 * ROUNDS {
        let keys: String = group(&mut events).await.iter().map(|event| text(&event.key)).collect();
        assert!(["an", "oz", "anoz"].contains(&&*keys), "{keys}");
        count += keys.len();
    }
}
