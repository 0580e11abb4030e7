//! The checks of transactions over several partitions, beside other transactions.

use crate::{
    client::{DEADLINE, Level, ask, get},
    scenarios::clocks::two_partitions,
    world::{Settings, World, simulate},
};
use futures_util::future::{join, join_all};
use meridian_proto::{
    op::{self, Answer, Op},
    v1::{self, batch_item, condition::Must},
};
use std::time::Duration;
use tokio::time::{Instant, sleep};

crate::scenarios! {
    a_transaction_without_writes_confirms_only_rows_that_exist_together,
    a_row_expires_although_transactions_keep_reading_it,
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
    v1::KeyedItem { keyspace: "k".into(), item: Some(v1::BatchItem { op: Some(op) }) }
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
