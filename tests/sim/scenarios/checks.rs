//! Transactions over several partitions: their checks beside other transactions, and their last steps.

use crate::{
    client::{DEADLINE, Level, ask, get},
    scenarios::clocks::two_partitions,
    world::{Settings, World, simulate},
};
use futures_util::future::{join, join_all};
use meridian_log::memory::SyncTime;
use meridian_node::Partition;
use meridian_proto::{
    op::{self, Answer, Op},
    v1::{self, batch_item, condition::Must},
};
use meridian_transport::memory::Shape;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

crate::scenarios! {
    a_transaction_without_writes_confirms_only_rows_that_exist_together,
    a_row_expires_although_transactions_keep_reading_it,
    the_last_steps_share_the_entries_of_later_transactions,
    no_request_and_no_watcher_waits_for_a_deferred_step,
    bundled_steps_and_verifies_get_their_own_answers,
}

fn check(key: &'static str, must: Must) -> v1::RowCheck {
    v1::RowCheck {
        keyspace: "k".into(),
        key: key.into(),
        condition: Some(v1::Condition { must: Some(must) }),
        read_at: 0,
    }
}

/// Puts a value, or deletes the row.
fn write(key: String, value: Option<&'static str>) -> v1::KeyedItem {
    let op = match value {
        Some(value) => {
            batch_item::Op::Put(v1::PutRequest { key: key.into(), value: value.into(), ..Default::default() })
        }
        None => batch_item::Op::Delete(v1::DeleteRequest { key: key.into(), ..Default::default() }),
    };
    v1::KeyedItem { keyspace: "k".into(), item: Some(v1::BatchItem { op: Some(op) }), delete_range: None }
}

/// Returns whether the transaction was applied.
async fn transact(world: &World, n: u64, checks: Vec<v1::RowCheck>, writes: Vec<v1::KeyedItem>) -> bool {
    let request = v1::TransactRequest { checks, writes, ..Default::default() };
    match ask(world, n, Op::Transact(op::Transact { request, ..Default::default() }), 5 * DEADLINE).await {
        Ok(Answer::Transact(reply)) => reply.applied,
        other => panic!("{other:?}"),
    }
}

fn a_transaction_without_writes_confirms_only_rows_that_exist_together() {
    simulate(1, Settings::default(), async |world| {
        two_partitions(&world).await;
        let until = Instant::now() + Duration::from_secs(8);
        let switch = async {
            while Instant::now() < until {
                let on = ["z", "a", "b", "y"].map(|key| write(key.into(), Some("1")));
                let off = [("a", Some("0")), ("b", None), ("y", None), ("z", Some("0"))];
                transact(&world, 1, Vec::new(), on.into()).await;
                transact(&world, 1, Vec::new(), off.map(|(key, value)| write(key.into(), value)).into()).await;
            }
        };
        let value = |value: &'static str| Must::Value(value.into());
        let pairs = [
            (check("a", value("0")), check("z", value("1")), false),
            (check("b", Must::Absent(true)), check("y", Must::Present(true)), false),
            (check("b", Must::Present(true)), check("z", value("0")), false),
            (check("a", value("1")), check("y", Must::Present(true)), true),
            (check("b", Must::Absent(true)), check("z", value("0")), true),
        ];
        let confirm = async |(one, other, is_possible): &(v1::RowCheck, v1::RowCheck, bool)| {
            let mut confirmed = 0;
            while Instant::now() < until {
                confirmed +=
                    u32::from(transact(&world, 1 + world.draw(3), vec![one.clone(), other.clone()], Vec::new()).await);
                sleep(Duration::from_millis(world.draw(30))).await;
            }
            assert_eq!(confirmed > 0, *is_possible, "{one:?} and {other:?}: {confirmed} times");
        };
        // As docs/use/transactions.md says it for other languages.
        let read_and_confirm = async {
            while Instant::now() < until {
                let read = async |key| get(&world, 2, "k", key, &Level::Linearizable, DEADLINE).await.unwrap().row;
                if let (None, Some(z)) = (read("b").await, read("z").await)
                    && z.value == "1"
                {
                    let checks = vec![check("b", Must::Absent(true)), check("z", Must::Version(z.version))];
                    assert!(!transact(&world, 2, checks, Vec::new()).await);
                }
            }
        };
        join(join(switch, read_and_confirm), join_all(pairs.iter().map(confirm))).await;
    });
}

fn a_row_expires_although_transactions_keep_reading_it() {
    simulate(1, Settings::default(), async |world| {
        let mut writer = two_partitions(&world).await;
        let (keyspace, key, session) = ("k".into(), "a".into(), Some(writer.next()));
        let ticket = v1::PutRequest { keyspace, key, ttl_ms: 500, session, ..Default::default() };
        let (version, began) = (writer.settle(Op::Put(ticket)).await.version, Instant::now());
        let client = async |n: u64| {
            let mut uses = 0;
            let (ticket, own) = (check("a", Must::Version(version)), write(format!("z{n}"), Some("x")));
            while transact(&world, 1 + n % 3, vec![ticket.clone()], vec![own.clone()]).await {
                assert!(began.elapsed() < Duration::from_secs(1), "the row has outlived its TTL");
                uses += 1;
            }
            uses
        };
        assert!(join_all((0..24).map(client)).await.into_iter().sum::<u32>() > 24);
        assert!(!get(&world, 1, "k", "a", &Level::Linearizable, DEADLINE).await.unwrap().found);
    });
}

/// The leading replica of the partition with this key.
fn leader(world: &World, key: &str) -> Arc<Partition> {
    let map = world.map().unwrap();
    let id = map.locate(map.keyspace_by_name("k").unwrap().id, key.as_bytes()).unwrap().id;
    world.node(world.leader_of(id).unwrap()).partition(id).unwrap()
}

fn puts(keys: &[&str]) -> Vec<v1::KeyedItem> {
    keys.iter().map(|key| write((*key).to_owned(), Some("x"))).collect()
}

fn the_last_steps_share_the_entries_of_later_transactions() {
    simulate(1, Settings::default(), async |world| {
        two_partitions(&world).await;
        let entries = || ["a", "z"].iter().map(|key| leader(&world, key).group().applied().index).sum::<u64>();
        let before = entries();
        for n in 0..100 {
            assert!(transact(&world, 1 + n % 3, Vec::new(), puts(&[&format!("a{n}"), &format!("z{n}")])).await);
        }
        let added = entries() - before;
        assert!((200..250).contains(&added), "{added} entries");
    });
}

/// Commits `a` and `z`, and runs `then` at once. Returns for how long the commit has kept `z` locked after its answer.
async fn locked_for(world: &World, then: impl Future) -> Duration {
    sleep(Duration::from_millis(400)).await;
    let anchor = leader(world, "a").group().replica().node.0;
    assert!(transact(world, anchor, Vec::new(), puts(&["a", "z"])).await);
    let began = Instant::now();
    let holder =
        || leader(world, "z").group().read(|machine, _| machine.store().open_transactions().next().map(|open| open.id));
    let first = holder().expect("the client is answered first");
    let unlocked = async {
        while holder() == Some(first) {
            sleep(Duration::from_millis(1)).await;
        }
        began.elapsed()
    };
    join(unlocked, then).await.0
}

fn no_request_and_no_watcher_waits_for_a_deferred_step() {
    // An entry takes at least 12 ms, so each of the two deferrals lasts about 50 ms.
    let links = Shape::delay(Duration::from_millis(6));
    let disks = SyncTime { slow_share: 0.0, ..SyncTime::default() };
    simulate(1, Settings { links, disks, ..Settings::default() }, async |world| {
        let mut writer = two_partitions(&world).await;
        for _ in 0..10 {
            locked_for(&world, async {}).await;
        }
        let unhurried = locked_for(&world, async {}).await;
        assert!((100..200).contains(&unhurried.as_millis()), "{unhurried:?}");
        let is_hurried = |by: &str, took: Duration| {
            assert!(took + Duration::from_millis(55) < unhurried, "{by}: {took:?} of {unhurried:?}")
        };
        for n in 1..=3 {
            is_hurried("a get", locked_for(&world, get(&world, n, "k", "z", &Level::Linearizable, DEADLINE)).await);
            let bounded = v1::ReadOptions {
                consistency: v1::Consistency::Bounded.into(),
                max_staleness_ms: 20,
                ..Default::default()
            };
            let scan = v1::ScanRequest {
                keyspace: "k".into(),
                prefix: "z".into(),
                options: Some(bounded),
                ..Default::default()
            };
            is_hurried("a scan of any replica", locked_for(&world, ask(&world, n, Op::Scan(scan), DEADLINE)).await);
        }
        is_hurried("a put", locked_for(&world, writer.put("k", "z", "y")).await);
        for keys in [["z", "b"], ["b", "z"]] {
            is_hurried("a transaction", locked_for(&world, transact(&world, 1, Vec::new(), puts(&keys))).await);
        }
        let watched = leader(&world, "z");
        let n = watched.group().replica().node.0;
        world.on(n, meridian_node::hold_history(&world.node(n), &watched, Instant::now() + DEADLINE)).await.unwrap();
        is_hurried("the history of a watcher", locked_for(&world, async {}).await);
    });
}

fn bundled_steps_and_verifies_get_their_own_answers() {
    let links = Shape::delay(Duration::from_millis(1));
    simulate(1, Settings { links, ..Settings::default() }, async |world| {
        let mut writer = two_partitions(&world).await;
        let version = writer.put("k", "z", "x").await.version;
        let client = async |n: u64| {
            let holds = n.is_multiple_of(2);
            let checks = vec![check("z", Must::Version(version + u64::from(!holds)))];
            assert_eq!(transact(&world, 1 + n % 3, checks.clone(), Vec::new()).await, holds);
            let key = format!("z{n}");
            assert_eq!(transact(&world, 1 + n % 3, checks, puts(&[&format!("a{n}"), &key])).await, holds);
            assert_eq!(get(&world, 1, "k", &key, &Level::Linearizable, DEADLINE).await.unwrap().found, holds);
        };
        let [anchor, other] = ["a", "z"].map(|key| leader(&world, key).group().replica().node);
        assert_ne!(anchor, other, "steps travel between nodes");
        join_all((0..120).map(client)).await;
    });
}
