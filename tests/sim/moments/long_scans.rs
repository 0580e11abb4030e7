//! Scans of several pages, and snapshots: their moment, what they cost, and how long they last.

use super::{
    HOLDS_END_WITHIN, KEYS, KEYSPACE, count_up, fill, form, history_bytes, leaders, put, scan, sum_over_replicas,
    write_on,
};
use crate::{
    client::{DEADLINE, ask},
    gateways::router,
    world::{PATIENCE, Settings, World, simulate},
};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _};
use meridian_base::{
    error::{Error, ErrorKind},
    feature::Level,
    key::{Layout, PartitionId, hex, version_at},
};
use meridian_log::memory::{Lose, SyncTime};
use meridian_node::{Budgets, SplitAt, merge_partitions, raise_feature_level, split_partition};
use meridian_placement::{SplitBy, SplitPoints};
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use std::{pin::pin, sync::Arc, time::Duration};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

crate::scenarios! {
    a_loop_over_busy_rows_is_one_moment_at_each_level,
    a_repeated_scan_of_quiet_rows_writes_no_log_entry,
    loops_and_snapshots_agree_with_single_gets_beside_a_slow_disk,
    a_slow_reader_outlasts_busy_rows_a_split_a_merge_and_a_power_loss,
    a_loop_can_rewrite_more_rows_than_the_history_holds,
    a_scan_whose_unread_rows_do_not_fit_fails_with_a_cursor,
    a_dropped_loop_frees_the_history_and_its_cursor_works_much_later,
    the_pages_of_a_snapshot_renew_it,
    a_loop_needs_a_quorum_only_for_its_rows_or_degrades,
    full_nodes_answer_a_loop,
    a_read_of_the_future_waits_and_pushes_no_partition,
}

/// The least that a replica may remember.
const SMALL_HISTORY: u64 = 4 << 20;
const LARGE_ROW_BYTES: usize = 256 << 10;
/// So many large rows take twice the small history.
const LARGE_ROWS: usize = 32;
/// The leaders are balanced by then. A new one keeps a hold for the scans that it does not know.
const LEADERS_SETTLE: Duration = Duration::from_secs(60);
/// Longer than a hold lasts without a renewal.
const LONG: Duration = Duration::from_secs(330);

fn paged(page_rows: u32) -> v1::ScanRequest {
    v1::ScanRequest { page_rows, ..scan(&v1::ReadOptions::default()) }
}

fn small_history() -> Settings {
    Settings { budgets: Budgets { history_bytes_max: SMALL_HISTORY, ..Budgets::default() }, ..Settings::default() }
}

async fn rows_of(pages: impl Stream<Item = Result<v1::ScanReply, Error>>) -> Result<Vec<v1::Row>, Error> {
    pages.map_ok(|page| page.rows).try_concat().await
}

async fn page(world: &World, request: &v1::ScanRequest) -> Result<v1::ScanReply, Error> {
    let Answer::Scan(page) = ask(world, 2, Op::Scan(request.clone()), DEADLINE).await? else { panic!("a page") };
    Ok(page)
}

/// Reads all pages as a stream of this node.
async fn streamed(world: &World, n: u64, request: v1::ScanRequest) -> Result<Vec<v1::Row>, Error> {
    world.on(n, rows_of(world.life(n).expect("runs").responder.scan_pages(request, DEADLINE))).await
}

async fn put_large(world: &World, key: &str, filler: u8) {
    let put = v1::PutRequest { value: vec![filler; LARGE_ROW_BYTES].into(), ..put(key, 0) };
    ask(world, 1, Op::Put(put), PATIENCE).await.expect("a scan does not stop writers");
}

fn partitions(world: &World) -> Vec<PartitionId> {
    let map = world.map().expect("formed");
    map.partitions_of(map.keyspace_by_name(KEYSPACE).expect("created").id).map(|one| one.id).collect()
}

fn a_loop_over_busy_rows_is_one_moment_at_each_level() {
    for layout in [Layout::Ordered, Layout::Hashed] {
        simulate(21, Settings { feature_level: Level::OLDEST, ..Settings::default() }, async |world| {
            let writer = form(&world, 3, layout).await;
            sleep(LEADERS_SETTLE).await;
            let mut writing = JoinSet::new();
            writing.spawn(write_on(world.clone(), writer));
            let client = router(&world).await;

            let mut reversed = v1::ScanRequest { limit: Some(5), ..paged(2) };
            reversed.set_order(v1::Order::Descending);
            let cases =
                [(paged(1), "abhixy"), (reversed, "yxihb"), (v1::ScanRequest { offset: 1, ..paged(3) }, "bhixy")];
            for (round, (request, expected)) in cases.into_iter().cycle().take(30).enumerate() {
                for rows in
                    [rows_of(client.iterate(request.clone(), DEADLINE)).await, streamed(&world, 2, request).await]
                {
                    let rows = rows.expect("writers do not stop readers");
                    assert_eq!(rows.iter().map(|row| row.key[0]).collect::<Vec<_>>(), expected.as_bytes());
                    assert!(rows.iter().all(|row| row.value == rows[0].value), "{layout:?}: {rows:?}");
                }

                if round == 15 {
                    let holds_ranges = |here: &meridian_node::Partition| {
                        here.group().read(|machine, _| machine.store().holds_ranges())
                    };
                    assert_eq!(
                        sum_over_replicas(&world, |here| holds_ranges(here).into()),
                        0,
                        "release 0.8 cannot read them"
                    );
                    assert_eq!(
                        world.on(1, raise_feature_level(&world.node(1), Instant::now() + PATIENCE)).await,
                        Ok(true)
                    );
                }
            }

            assert!(writing.try_join_next().is_none());
            sleep(HOLDS_END_WITHIN).await;
            assert_eq!(history_bytes(&world), 0);
        });
    }
}

fn a_repeated_scan_of_quiet_rows_writes_no_log_entry() {
    for layout in [Layout::Ordered, Layout::Hashed] {
        simulate(22, Settings::default(), async |world| {
            form(&world, 3, layout).await;
            sleep(LEADERS_SETTLE).await;
            let client = router(&world).await;
            let mut entries = Vec::new();
            for _ in 0..20 {
                assert_eq!(rows_of(client.iterate(paged(2), DEADLINE)).await.expect("read").len(), KEYS.len());
                sleep(Duration::from_secs(2)).await;
                entries.push(sum_over_replicas(&world, |here| here.group().status().applied.index));
            }
            assert_eq!(entries[0], entries[19], "{entries:?}");
        });
    }
}

/// As `reads_agree_with_single_gets_beside_a_slow_disk`.
fn loops_and_snapshots_agree_with_single_gets_beside_a_slow_disk() {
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

        let until = Instant::now() + Duration::from_secs(20);
        let number = |row: &v1::Row| -> u64 { str::from_utf8(&row.value).unwrap().parse().unwrap() };
        let read_together = async {
            let client = router(&world).await;
            let mut states = Vec::new();
            while Instant::now() < until {
                let mut open =
                    Op::Snapshot(v1::SnapshotRequest { keyspaces: vec![KEYSPACE.into()], ..Default::default() });
                let opened = client.execute_op(&mut open, Instant::now() + DEADLINE).await;
                let Ok(Answer::Snapshot(v1::SnapshotReply { at, one_moment: true })) = opened else {
                    panic!("{opened:?}")
                };

                for request in [scan(&v1::ReadOptions { at, ..Default::default() }), paged(2)] {
                    let rows = rows_of(client.iterate(request, DEADLINE)).await.expect("read");
                    states.push([number(&rows[0]), number(&rows[4])]);
                }
            }
            states
        };
        let read_apart = async {
            let get = async |key: &'static str| {
                let get = v1::GetRequest { keyspace: KEYSPACE.into(), key: key.into(), ..Default::default() };
                let Ok(Answer::Get(reply)) = ask(&world, 2, Op::Get(get), DEADLINE).await else { panic!("read") };
                number(&reply.row.expect("exists"))
            };
            let mut bounds = Vec::new();
            while Instant::now() < until {
                bounds.push((get("x").await, get("a").await));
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

fn a_slow_reader_outlasts_busy_rows_a_split_a_merge_and_a_power_loss() {
    for layout in [Layout::Ordered, Layout::Hashed] {
        simulate(23, small_history(), async |world| {
            let mut writer = form(&world, 3, layout).await;
            let client = router(&world).await;
            let range =
                Some(v1::KeyRange { lower: None, upper: Some(v1::Bound { key: "z".into(), inclusive: false }) });
            let mut pages = pin!(client.iterate(v1::ScanRequest { range, ..paged(1) }, PATIENCE));
            let mut rows = Vec::new();

            while let Some(page) = pages.try_next().await.expect("the scan keeps its moment") {
                rows.extend(page.rows);
                for key in KEYS.into_iter().chain(["xx"]) {
                    writer.put(KEYSPACE, key, "later").await;
                }
                // These rows lie outside of the range, and push the changes above out of the history.
                for number in 0..2 * LARGE_ROWS {
                    put_large(&world, &format!("z{}", number % 8), 0).await;
                }

                let all = partitions(&world);
                let (node, deadline) = (world.node(1), Instant::now() + PATIENCE);
                match rows.len() {
                    1 => {
                        let at = if layout == Layout::Ordered {
                            SplitAt::Position("y".into())
                        } else {
                            SplitAt::Middle(SplitBy::Bytes)
                        };
                        world.on(1, split_partition(&node, all[all.len() - 1], at, deadline)).await.expect("split");
                    }
                    2 => drop(world.on(1, merge_partitions(&node, all[1], None, deadline)).await.expect("merged")),
                    3 => {
                        drop(node);
                        for n in world.all() {
                            world.crash(n, Lose::All).await;
                        }
                        world.all().into_iter().for_each(|n| drop(world.restart(n)));
                        sleep(LONG).await;
                    }
                    4 => sleep(LONG).await,
                    _ => {}
                }
            }
            let rows: Vec<_> = rows.iter().map(|row| (&row.key[..], &row.value[..])).collect();
            assert_eq!(rows, KEYS.map(|key| (key.as_bytes(), &b"0"[..])));
        });
    }
}

/// One partition with large rows.
async fn form_large(world: &World) -> Vec<String> {
    world.form(3).await;
    world.create_keyspace(1, KEYSPACE, Layout::Ordered, SplitPoints::Even(1)).await;
    let keys: Vec<String> = (0..2 * LARGE_ROWS).map(|number| format!("{number:02}")).collect();
    for key in &keys {
        put_large(world, key, 0).await;
    }
    keys
}

fn a_loop_can_rewrite_more_rows_than_the_history_holds() {
    simulate(24, small_history(), async |world| {
        let keys = form_large(&world).await;
        let client = router(&world).await;
        let mut pages = pin!(client.iterate(paged(2), DEADLINE));
        let mut read = Vec::new();

        while let Some(page) = pages.try_next().await.expect("rows that were read are given up first") {
            for row in page.rows {
                assert_eq!(row.value[0], 0);
                read.push(String::from_utf8(row.key.into()).unwrap());
                put_large(&world, read.last().unwrap(), 1).await;
                // An unread row has changed, too, so the scan needs its hold.
                put_large(&world, &keys[(read.len() + 2).min(keys.len() - 1)], 2).await;
            }
            assert!(history_bytes(&world) <= 3 * SMALL_HISTORY * 3 / 2);
        }
        assert_eq!(read, keys);
    });
}

fn a_scan_whose_unread_rows_do_not_fit_fails_with_a_cursor() {
    simulate(25, small_history(), async |world| {
        let keys = form_large(&world).await;
        let client = router(&world).await;
        let mut pages = pin!(client.iterate(paged(2), DEADLINE));
        let first = pages.try_next().await.expect("read").expect("has rows");
        for key in &keys {
            put_large(&world, key, 1).await;
        }

        let error = pages.try_next().await.expect_err("the old rows are gone");
        assert_eq!(error.kind(), ErrorKind::HistoryCompacted, "{error}");
        assert!(error.metadata.contains(&("cursor".into(), hex(&first.next_page_token))), "{error:?}");

        let rest = v1::ScanRequest { page_token: first.next_page_token, ..paged(2) };
        let rest = rows_of(client.iterate(rest, DEADLINE)).await.expect("read at a new moment");
        assert!(rest.len() == keys.len() - 2 && rest.iter().all(|row| row.value[0] == 1));
    });
}

fn a_dropped_loop_frees_the_history_and_its_cursor_works_much_later() {
    simulate(26, Settings::default(), async |world| {
        let mut writer = form(&world, 3, Layout::Ordered).await;
        let client = router(&world).await;
        let mut pages = client.iterate(paged(2), DEADLINE).boxed();
        let page_token = pages.try_next().await.expect("read").expect("has rows").next_page_token;
        writer.put(KEYSPACE, "h", "later").await;
        sleep(HOLDS_END_WITHIN).await;
        assert!(history_bytes(&world) > 0);

        drop(pages);
        sleep(HOLDS_END_WITHIN).await;
        assert_eq!(history_bytes(&world), 0);
        let next = page(&world, &v1::ScanRequest { page_token, ..paged(2) }).await.expect("read");
        assert_eq!((&next.rows[0].value[..], next.reads[0].moment), (&b"later"[..], 0));
    });
}

fn the_pages_of_a_snapshot_renew_it() {
    simulate(27, Settings::default(), async |world| {
        let mut writer = form(&world, 3, Layout::Ordered).await;
        let options = Some(v1::ReadOptions { snapshot: true, ..Default::default() });
        let mut found = page(&world, &v1::ScanRequest { options, ..paged(1) }).await.expect("read");

        for key in &KEYS[1..4] {
            for key in KEYS {
                writer.put(KEYSPACE, key, "later").await;
            }
            sleep(LONG / 2).await;
            // The token decides, whatever the options say.
            found =
                page(&world, &v1::ScanRequest { page_token: found.next_page_token, ..paged(1) }).await.expect("read");
            assert_eq!((&found.rows[0].key, &found.rows[0].value), (&Bytes::from(*key), &Bytes::from("0")));
        }

        sleep(LONG).await;
        let abandoned = page(&world, &v1::ScanRequest { page_token: found.next_page_token, ..paged(1) }).await;
        assert_eq!((abandoned.expect_err("expired").kind(), history_bytes(&world)), (ErrorKind::HistoryCompacted, 0));
    });
}

fn a_loop_needs_a_quorum_only_for_its_rows_or_degrades() {
    simulate(4, Settings { replicas: 1, ..Settings::default() }, async |world| {
        form(&world, 7, Layout::Ordered).await;
        let hosts = leaders(&world);
        assert!(!hosts[..2].contains(&hosts[2]), "{hosts:?}");
        world.crash(hosts[2], Lose::All).await;

        let limited = v1::ScanRequest { limit: Some(4), ..paged(1) };
        assert_eq!(streamed(&world, hosts[0], limited).await.expect("read").len(), 4);

        let first_page = async |request| {
            let mut pages = world.life(hosts[0]).expect("runs").responder.scan_pages(request, DEADLINE).boxed();
            world.on(hosts[0], pages.next()).await.expect("answered")
        };
        first_page(paged(1)).await.expect_err("no row comes before the moment is known");

        let mut degrading = paged(1);
        degrading.options.get_or_insert_default().set_on_unavailable(v1::OnUnavailable::Degrade);
        let weaker = first_page(degrading).await.expect("read");
        assert!(weaker.rows.len() == 1 && weaker.reads.iter().all(|read| read.degraded && !read.one_moment));
    });
}

fn full_nodes_answer_a_loop() {
    for full in [ErrorKind::MemoryFull, ErrorKind::DiskFull] {
        simulate(28, Settings::default(), async |world| {
            form(&world, 3, Layout::Ordered).await;
            let mut filling = JoinSet::new();
            filling.spawn(fill(world.clone(), full));
            sleep(Duration::from_secs(3)).await;
            assert_eq!(ask(&world, 1, Op::Put(put("c", 0)), DEADLINE).await.expect_err("full").kind(), full);

            let client = router(&world).await;
            let mut pages = pin!(client.iterate(paged(1), DEADLINE));
            pages.try_next().await.expect("read");
            let delete = v1::DeleteRequest { keyspace: KEYSPACE.into(), key: "y".into(), ..Default::default() };
            ask(&world, 1, Op::Delete(delete), DEADLINE).await.expect("deleted");
            sleep(2 * HOLDS_END_WITHIN).await;
            assert_eq!(rows_of(pages).await.expect("read").len(), KEYS.len() - 1, "{full:?}");
        });
    }
}

fn a_read_of_the_future_waits_and_pushes_no_partition() {
    simulate(29, Settings::default(), async |world| {
        let mut writer = form(&world, 3, Layout::Ordered).await;
        let at = version_at(world.wall_ms() + 800);
        let request = scan(&v1::ReadOptions { at, ..Default::default() });
        let read = page(&world, &request);
        let write = async {
            sleep(Duration::from_millis(200)).await;
            writer.put(KEYSPACE, "a", "before that time").await.version
        };

        let (read, version) = tokio::join!(biased; read, write);
        assert!(version < at && version_at(world.wall_ms() + 20) >= at);
        assert_eq!(read.expect("read").rows[0].value, "before that time");
    });
}
