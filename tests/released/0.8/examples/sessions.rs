//! Reads its own writes from any replica, and hands the session over to another process.
//!
//! Start a cluster with `meridian dev`, then run `cargo run --example sessions`. Another address can be given as an
//! argument.

use meridian::client::{Client, Error, Session};

#[tokio::main]
async fn main() -> Result<(), Error> {
    let address = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7170".to_owned());
    run(Client::connect([address]).await?).await
}

pub(crate) async fn run(client: Client) -> Result<(), Error> {
    let rows = client.keyspace("default");

    // The read may be served by a replica that lags behind. That replica then waits until it has the write.
    let session = client.session();
    rows.put("profile", "new").session(&session).await?;
    let (row, read) = rows.get("profile").session(&session).with_info().await?;
    println!("node {} has {:?}", read.node, row.map(|row| row.value));

    // The token is a few bytes, for example for a cookie. Another process continues the session with it.
    let token = session.token();
    let continued = Session::from_token(token)?;
    let row = rows.get("profile").session(&continued).await?;
    println!("with the token: {:?}", row.map(|row| row.value));
    Ok(())
}
