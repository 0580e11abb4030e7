//! A rate limiter that all servers of a service share: each user may make 50 calls in a minute.
//!
//! The minute begins with the user's first call. So up to twice as many calls can pass around its end.
//!
//! Start a cluster with `meridian dev`, then run `cargo run --example rate_limiter`. Another address can be given as an
//! argument.

use meridian::client::{Client, Error, Keyspace, keys::key};
use std::time::Duration;

const CALLS_MAX: i64 = 50;

#[tokio::main]
async fn main() -> Result<(), Error> {
    let address = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7170".to_owned());
    let rows = Client::connect([address]).await?.keyspace("default");

    let mut admitted = 0;
    for _ in 0..60 {
        admitted += u32::from(admits(&rows, "Ann", Duration::from_secs(60)).await?);
    }
    println!("{admitted} of 60 calls were admitted");
    Ok(())
}

/// The first increment starts the TTL, and later ones keep it.
pub(crate) async fn admits(rows: &Keyspace, user: &str, window: Duration) -> Result<bool, Error> {
    let counted = rows.increment(key(("calls", user))?, 1).ttl(window).await?;
    Ok(counted.number.is_some_and(|calls| calls <= CALLS_MAX))
}
