//! Reads and deletes ranges of rows, in a keyspace whose keys are integers.
//!
//! Start a cluster with `meridian dev`, then run `cargo run --example ranges`. Another address can be given as an
//! argument.

use futures_util::TryStreamExt as _;
use meridian::{
    client::{Client, Error},
    proto::v1,
};

#[tokio::main]
async fn main() -> Result<(), Error> {
    let address = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7170".to_owned());
    run(Client::connect([address]).await?).await
}

pub(crate) async fn run(client: Client) -> Result<(), Error> {
    let settings = v1::CreateKeyspaceRequest {
        name: "numbers".to_owned(),
        keys: v1::KeyKind::Integer as i32,
        max: 1_000,
        partitions: 4,
        ..Default::default()
    };
    let created = client.admin().create_keyspace(settings).await?;
    println!("created: {}, warnings: {:?}", created.created, created.warnings);

    let numbers = client.integer_keyspace("numbers");
    let mut batch = numbers.batch();
    for n in (0..1_000).step_by(7) {
        batch = batch.put(n, format!("{}", n * n));
    }
    println!("written: {}", batch.await?.applied);

    // `rows()` fetches the rows page by page while the program takes them.
    let mut rows = numbers.scan(200..300).rows();
    while let Some(row) = rows.try_next().await? {
        println!("{} -> {}", row.key, String::from_utf8_lossy(&row.value));
    }

    // Awaiting a scan returns all of its rows at once.
    let last = numbers.scan(..).reverse().limit(3).keys_only().await?;
    println!("largest: {:?}", last.iter().map(|row| row.key).collect::<Vec<_>>());

    println!("rows: {}", numbers.count(..).await?);
    println!("deleted: {}", numbers.delete_range(500..=999).await?);
    println!("rows: {}", numbers.count(..).await?);
    Ok(())
}
