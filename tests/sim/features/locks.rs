//! Clients that wait in the queue of a lock. Some give up, and some die in the queue or while they hold the lock.
//!
//! A new leader begins with an empty queue, so the order is checked when the faults have ended.

use super::context::{Context, key_of, pause};
use bytes::Bytes;
use meridian_proto::{
    op::{Answer, Op},
    v1::{self, condition::Must},
};
use rand::{RngExt as _, rngs::StdRng};
use std::sync::Arc;

pub(super) const KEYSPACE: &str = "coordination";
/// Number of clients.
pub(super) const CLIENTS: u64 = 3;

fn key() -> Bytes {
    key_of("lock", 1)
}

/// One wait for the lock.
struct Waiter {
    number: u64,
    since: u64,
}

impl Waiter {
    fn new(rng: &mut StdRng) -> Self {
        Self { number: rng.random_range(1..u64::MAX), since: 0 }
    }

    fn get(&self, release: bool) -> Op {
        let options =
            v1::ReadOptions { lock_waiter: self.number, waits_since: self.since, release, ..Default::default() };
        Op::Get(v1::GetRequest { keyspace: KEYSPACE.into(), key: key(), options: Some(options) })
    }

    /// Asks node `n` once. Returns whether it is the turn of this waiter.
    async fn ask(&mut self, context: &Context, n: u64) -> Result<bool, String> {
        let answer = context.send(n, self.get(false)).await.map_err(|error| error.to_string())?;
        let Answer::Get(v1::GetReply { found, read: Some(read), .. }) = answer else { panic!("{answer:?}") };
        if read.waits_since == 0 || self.since != 0 && read.waits_since != self.since {
            context.fail("lock-place-lost", format!("the waiter since {} has got {read:?}", self.since));
        }
        self.since = read.waits_since;
        Ok(!found && !read.is_reserved)
    }
}

fn take() -> Op {
    let condition = Some(v1::Condition { must: Some(Must::Absent(true)) });
    Op::Put(v1::PutRequest { keyspace: KEYSPACE.into(), key: key(), condition, ttl_ms: 1_500, ..Default::default() })
}

fn delete(condition: Option<v1::Condition>) -> Op {
    Op::Delete(v1::DeleteRequest { keyspace: KEYSPACE.into(), key: key(), condition, ..Default::default() })
}

/// A client.
pub(super) async fn contend(context: Arc<Context>, client: u64) {
    let rng = &mut context.stream(&format!("lock {client}"));
    let mut waiter = Waiter::new(rng);
    while context.goes_on() {
        pause(rng, 50..400).await;
        let Some(n) = context.any_node(rng) else { continue };
        let has_turn = waiter.ask(&context, n).await.unwrap_or(false);
        match rng.random_range(0..20) {
            0 => context.world.count("locks/died"),
            1 => drop(context.send(n, waiter.get(true)).await),
            _ if has_turn => hold(&context, n, rng).await,
            _ => continue,
        }
        waiter = Waiter::new(rng);
    }
}

/// Takes the lock, and mostly releases it. Otherwise it expires.
async fn hold(context: &Context, n: u64, rng: &mut StdRng) {
    let Ok(Answer::Write(v1::WriteReply { applied: true, version, .. })) = context.send(n, take()).await else {
        return;
    };
    context.world.count("locks/taken");
    pause(rng, 10..300).await;
    if rng.random_bool(0.9) {
        let _expires_instead =
            context.send(n, delete(Some(v1::Condition { must: Some(Must::Version(version)) }))).await;
    }
}

/// Checks that a free lock goes to the first waiter that lives, and to no later one.
pub(super) async fn check(context: &Context) {
    let rng = &mut context.stream("lock at rest");
    let Some(n) = context.any_node(rng) else { return };
    let _stays_absent = Waiter::new(rng).ask(context, n).await;
    let numbers = [(); 3].map(|()| Waiter::new(rng).number);
    let attempt = || async {
        context.send(n, delete(None)).await.map_err(|error| error.to_string())?;
        let mut waiters = numbers.map(|number| Waiter { number, since: 0 });
        let mut turns = Vec::new();
        for waiter in &mut waiters {
            turns.push(waiter.ask(context, n).await);
        }
        for waiter in &waiters {
            let _leaves_by_itself = context.send(n, waiter.get(true)).await;
        }
        if turns == [Ok(true), Ok(false), Ok(false)] { Ok(()) } else { Err(format!("the turns are {turns:?}")) }
    };
    context.demand("a free lock goes to the first waiter", attempt).await;
}
