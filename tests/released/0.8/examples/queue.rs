//! A work queue with delayed jobs and redelivery. `docs/use/ranges.md` explains the recipe and its price.
//!
//! Start a cluster with `meridian dev`, then run `cargo run --example queue`. Another address can be given as an argument.

use bytes::Bytes;
use meridian::client::{
    Client, Error, Expected, Keyspace, Time,
    keys::{key, parts},
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use std::time::Duration;

/// A worker picks one of this many jobs, so that it seldom meets another worker.
const CHOICES: u64 = 64;
/// A job that is not finished in this time becomes due again.
pub(crate) const CLAIM_MS: i64 = 30_000;
const IDLE_MS_MAX: u64 = 1_000;

#[tokio::main]
async fn main() -> Result<(), Error> {
    let address = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7170".to_owned());
    let rows = Client::connect([address]).await?.keyspace("default");
    add(&rows, now_ms(), "1", "resize a photo").await?;
    add(&rows, now_ms() + 500, "2", "send a reminder").await?;

    let mut worker = Worker { rows, random: StdRng::seed_from_u64(std::process::id().into()), attempts: 0 };
    for _ in 0..2 {
        let job = worker.next_job().await?;
        println!("working on {:?}", job.task);
        if !worker.finish(&job).await? {
            println!("too late: another worker has the job");
        }
    }
    println!("{} attempts", worker.attempts);
    Ok(())
}

pub(crate) fn now_ms() -> i64 {
    Time::ago(Duration::ZERO).unix_ms().cast_signed()
}

/// Each job needs an id of its own.
pub(crate) async fn add(rows: &Keyspace, due_ms: i64, id: &str, task: &str) -> Result<(), Error> {
    rows.put(key(("jobs", due_ms, id))?, task).await.map(drop)
}

pub(crate) struct Job {
    claim: String,
    pub(crate) task: Bytes,
}

pub(crate) struct Worker {
    pub(crate) rows: Keyspace,
    pub(crate) random: StdRng,
    /// Counts the tries to claim a job.
    pub(crate) attempts: u64,
}

impl Worker {
    /// Waits for a job. A watch would wake all workers for each one.
    pub(crate) async fn next_job(&mut self) -> Result<Job, Error> {
        let mut idle_ms = 10;
        loop {
            if let Some(job) = self.claim(now_ms()).await? {
                return Ok(job);
            }
            tokio::time::sleep(Duration::from_millis(self.random.random_range(1..=idle_ms))).await;
            idle_ms = IDLE_MS_MAX.min(2 * idle_ms);
        }
    }

    /// Moves a due job to the time at which its claim ends. `None` if no job is due.
    pub(crate) async fn claim(&mut self, now_ms: i64) -> Result<Option<Job>, Error> {
        loop {
            let due = self.rows.scan(key("jobs")?..key(("jobs", now_ms + 1))?).limit(CHOICES).await?;
            let Some(row) = due.choose(&mut self.random) else { return Ok(None) };
            let (_, _, id): (String, i64, String) = parts(&row.key)?;
            let claim = key(("jobs", now_ms + CLAIM_MS, id))?;

            self.attempts += 1;
            let moving = self.rows.batch().delete_when(&row.key, Expected::Present).put(&claim, &row.value);
            if moving.atomic().await?.applied {
                return Ok(Some(Job { claim, task: row.value.clone() }));
            }
        }
    }

    /// Removes the job together with its effect, here a count. False if another worker has claimed it meanwhile.
    pub(crate) async fn finish(&self, job: &Job) -> Result<bool, Error> {
        let finishing = self.rows.batch().delete_when(&job.claim, Expected::Present).increment("finished", 1);
        Ok(finishing.atomic().await?.applied)
    }
}
