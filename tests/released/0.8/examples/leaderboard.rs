//! A leaderboard. The programs in this folder do the same in five languages, and work on the same rows.
//!
//! Start a cluster with `meridian dev`, then run `cargo run --example leaderboard 127.0.0.1:7170 Ann 42`.

use meridian::client::{
    Client, Keyspace,
    keys::{key, parts},
};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [address, name, score] = arguments.as_slice() else { anyhow::bail!("usage: leaderboard ADDRESS NAME SCORE") };
    let score = score.parse::<i32>()?.into();
    let client = Client::connect([address]).await?;
    let rows = client.keyspace("default");

    set_score(&client, &rows, name, score).await?;
    let ahead = rows.count(key("board")?..key(("board", -score))?).await?;
    println!("rank {}", ahead + 1);
    for row in rows.scan_prefix(key("board")?).limit(3).await? {
        let (_, negated, player): (String, i64, String) = parts(row.key)?;
        println!("{} {player}", -negated);
    }

    client.close().await;
    Ok(())
}

/// The row of a player holds the key of that player's entry. Negated scores sort the best entry first.
async fn set_score(client: &Client, rows: &Keyspace, name: &str, score: i64) -> anyhow::Result<()> {
    let player = key(("player", name))?;
    let entry = key(("board", -score, name))?;
    let moved = client.transaction(async |t| {
        if let Some(old) = t.get(rows, &player).await? {
            t.delete(rows, old.value);
        }
        t.put(rows, &player, &entry);
        t.put(rows, &entry, "");
        Ok(())
    });
    Ok(moved.await?)
}
