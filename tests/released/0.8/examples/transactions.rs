//! Sells what is in stock: several clients read and write the same rows, and nothing is sold twice.
//!
//! Start a cluster with `meridian dev`, then run `cargo run --example transactions`. Another address can be given as an
//! argument.

use meridian::client::{Client, Error, Keyspace};

#[tokio::main]
async fn main() -> Result<(), Error> {
    let address = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7170".to_owned());
    run(Client::connect([address]).await?).await
}

pub(crate) async fn run(client: Client) -> Result<(), Error> {
    let rows = client.keyspace("default");
    rows.put("stock/apples", "3").await?;
    rows.delete_range("order/".."order0").await?;

    let buyers = ["anna", "ben", "carla", "dora", "emil"];
    let sales = buyers.map(|buyer| buy(&client, &rows, buyer));
    for (buyer, sold) in buyers.iter().zip(futures_util::future::join_all(sales).await) {
        println!("{buyer} {}", if sold? { "has bought an apple" } else { "comes too late" });
    }

    // Both rows are read as they were at one moment.
    let (left, orders) = client
        .transaction(async |t| {
            let left = t.get(&rows, "stock/apples").await?.map(|row| row.value);
            Ok((left, t.scan(&rows, "order/".."order0").await?.len()))
        })
        .await?;
    println!("{left:?} left, {orders} sold");
    Ok(())
}

/// Sells an apple, if there is one. If another client changes the stock meanwhile, the closure runs again.
async fn buy(client: &Client, rows: &Keyspace, buyer: &str) -> Result<bool, Error> {
    client
        .transaction(async |t| {
            let stock = t.get(rows, "stock/apples").await?;
            let left = stock.and_then(|row| String::from_utf8_lossy(&row.value).parse::<u32>().ok()).unwrap_or(0);
            if left == 0 {
                return Ok(false);
            }
            t.put(rows, "stock/apples", (left - 1).to_string());
            t.put(rows, format!("order/{buyer}"), "an apple");
            Ok(true)
        })
        .await
}
