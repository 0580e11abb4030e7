//! Service discovery: servers announce their addresses, and clients find those that run.
//!
//! Each server ties a row to a lease. The library renews the lease while the server runs. When the server ends, or its
//! machine fails, the lease ends and the row goes away.
//!
//! Start a cluster with `meridian dev`, then run `cargo run --example services`. Another address can be given as an
//! argument.

use meridian::client::{Client, Error, Lease};
use std::time::Duration;

#[tokio::main]
async fn main() -> Result<(), Error> {
    let address = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7170".to_owned());
    run(Client::connect([address]).await?).await
}

/// Announces a server for as long as the lease exists: keep it until the server ends.
async fn announce(client: &Client, service: &str, address: &str) -> Result<Lease, Error> {
    let lease = client.lease(Duration::from_secs(10)).await?;
    client.keyspace("default").put(format!("services/{service}/{address}"), address).lease(&lease).await?;
    Ok(lease)
}

/// The addresses of all servers that run.
async fn find(client: &Client, service: &str) -> Result<Vec<String>, Error> {
    let rows = client.keyspace("default").scan_prefix(format!("services/{service}/")).await?;
    Ok(rows.iter().map(|row| String::from_utf8_lossy(&row.value).into_owned()).collect())
}

pub(crate) async fn run(client: Client) -> Result<(), Error> {
    let first = announce(&client, "web", "10.0.0.1:80").await?;
    let second = announce(&client, "web", "10.0.0.2:80").await?;
    println!("two servers run: {:?}", find(&client, "web").await?);

    // The first server ends in order. Without this, its row would go away after ten seconds.
    first.revoke().await?;
    while find(&client, "web").await?.len() > 1 {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    println!("one is left: {:?}", find(&client, "web").await?);
    second.revoke().await
}
