//! A configuration that a program follows live: it has all settings in memory, and learns of every change within
//! milliseconds.
//!
//! Start a cluster with `meridian dev`, then run `cargo run --example live_config`. Another address can be given as an
//! argument.

use meridian::client::{Client, Error, Mirror};

#[tokio::main]
async fn main() -> Result<(), Error> {
    let address = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7170".to_owned());
    run(Client::connect([address]).await?).await.map(drop)
}

pub(crate) async fn run(client: Client) -> Result<Mirror, Error> {
    let rows = client.keyspace("default");
    rows.put("config/greeting", "hello").await?;
    let mut config = client.mirror(rows.watch_prefix("config/")).await?;
    println!("{:?}", config.get("config/greeting"));

    // Somebody changes a setting, for example with `meridian kv put config/greeting "good morning"`.
    rows.put("config/greeting", "good morning").await?;
    config.changed().await;
    println!("{:?}", config.get("config/greeting"));

    // While the cluster does not answer, the settings stay as they are.
    if let Some(error) = config.error() {
        eprintln!("the settings may be old: {error}");
    }
    Ok(config)
}
