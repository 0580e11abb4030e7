//! A job that only one of many workers runs: the one that holds the lock.
//!
//! If that worker fails, its lease ends after ten seconds, and another worker takes over. A worker that stood still for
//! longer may not know that yet: its transaction fails, because it requires the lock.
//!
//! Start a cluster with `meridian dev`, then run `cargo run --example one_worker`. Another address can be given as an
//! argument.

use meridian::client::{Client, Error};
use std::time::Duration;

#[tokio::main]
async fn main() -> Result<(), Error> {
    let address = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7170".to_owned());
    run(Client::connect([address]).await?).await
}

/// Waits for the lock, and does one step of the job.
async fn work(client: Client, worker: u32) -> Result<(), Error> {
    let lease = client.lease(Duration::from_secs(10)).await?;
    let guard = client.lock("report/lock", &lease).holder(format!("worker {worker}")).await?;
    let rows = client.keyspace("default");
    let step = client
        .transaction(async |t| {
            t.require_lock(&guard);
            let done = t.get(&rows, "report/steps").await?;
            let steps: u32 = done.and_then(|row| std::str::from_utf8(&row.value).ok()?.parse().ok()).unwrap_or(0);
            t.put(&rows, "report/steps", (steps + 1).to_string());
            Ok(steps + 1)
        })
        .await?;
    println!("worker {worker} has done step {step}");
    guard.unlock().await
}

pub(crate) async fn run(client: Client) -> Result<(), Error> {
    client.keyspace("default").delete("report/steps").await?;
    // Usually, each worker runs on a machine of its own.
    let worker = |number| work(client.clone(), number);
    tokio::try_join!(worker(1), worker(2), worker(3), worker(4))?;
    let steps = client.keyspace("default").get("report/steps").await?;
    println!("steps: {:?}", steps.map(|row| row.value));
    Ok(())
}
