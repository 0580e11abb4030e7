//! Reads and writes single rows: puts, gets, conditions, counters and batches.
//!
//! Start a cluster with `meridian dev`, then run `cargo run --example basics`. Another address can be given as an
//! argument.

use meridian::client::{Client, Consistency, Error, Expected};

#[tokio::main]
async fn main() -> Result<(), Error> {
    let address = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7170".to_owned());
    run(Client::connect([address]).await?).await
}

pub(crate) async fn run(client: Client) -> Result<(), Error> {
    let rows = client.keyspace("default");

    // An unmet condition is no error: nothing has changed, and `applied` is false.
    let written = rows.put("user/anna", "Anna").if_absent().await?;
    println!("put: applied {}, version {}", written.applied, written.version);

    // Replace a value only if nobody has changed it.
    let swapped = rows.compare_and_set("user/anna", Expected::value("Anna"), "Anna B.").return_previous().await?;
    println!("compare and set: applied {}, before {:?}", swapped.applied, swapped.previous.map(|row| row.value));

    let visits = rows.increment("visits", 1).await?;
    println!("visits: {:?}", visits.number);

    // An eventual read can be served by any replica, and may return an old value.
    let (row, read) = rows.get("user/anna").consistency(Consistency::Eventual).with_info().await?;
    println!("eventual get from node {}: {:?}", read.node, row.map(|row| row.value));

    let batch = rows.batch().put("user/ben", "Ben").put("user/cleo", "Cleo").delete("user/dora").await?;
    for item in batch.items {
        println!("batch item: there was a row before: {}", item?.existed);
    }

    match rows.delete("user/nobody").must_exist().await {
        Ok(_) => println!("deleted"),
        Err(error) => println!("{error}; retryable {}, outcome {:?}", error.is_retryable(), error.outcome()),
    }
    Ok(())
}
