//! How soon many watchers learn of changes, what a watch costs a node, and how soon rows go away when their time has
//! passed.

use crate::{
    figures::{Table, thousands},
    load::{self, Data},
    meridian,
    options::Options,
    shared::key_of,
    system::System,
};
use ::meridian::{client::Keyspace, env};
use anyhow::Context as _;
use futures_util::TryStreamExt as _;
use std::{path::Path, time::Duration};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout},
};

/// Watches, each of a row of its own.
const WATCHES: u64 = 10_000;
/// Puts to these rows per second, and for how long.
const PUTS_PER_S: u64 = 5_000;
const PUTS_FOR: Duration = Duration::from_secs(10);
/// Clients that send them.
const WRITERS: u64 = 100;
/// Rows with a time to live. They are written over the time that the first one lives.
const DUE_ROWS: u64 = 2_000;
const TTL: Duration = Duration::from_secs(3);
/// Pause before memory is measured.
const REST: Duration = Duration::from_secs(10);
/// Most time to wait for an event.
const PATIENCE: Duration = Duration::from_secs(30);

/// When a change with this version was acknowledged, or when its event came.
type Times = Vec<(u64, Instant)>;

/// Measures a cluster of its own.
pub(crate) async fn measure(options: &Options, dir: &Path) -> anyhow::Result<Table> {
    let shape = (options.partitions, options.rows.max(WATCHES));
    let mut cluster = System::Meridian.start(&options.binary, dir, shape).await?;
    load::fill(&cluster, &Data::new(shape.1, options.value_bytes as usize)).await?;
    let rows = meridian::connect(cluster.addresses.clone()).await?.keyspace(meridian::KEYSPACE);
    sleep(REST).await;
    let before = cluster.servers.memory().anonymous;
    let mut watching = JoinSet::new();
    let (started, mut starts) = tokio::sync::mpsc::channel(1);
    for number in 0..WATCHES {
        let (rows, started) = (rows.clone(), started.clone());
        watching.spawn(async move {
            let mut events = rows.watch(key_of(number)..=key_of(number)).keys_only().events();
            events.started().await?;
            started.send(()).await?;
            drop(started);
            let mut times = Times::new();
            for _ in 0..PUTS_PER_S * PUTS_FOR.as_secs() / WATCHES {
                let event = timeout(PATIENCE, events.try_next()).await.context("an event is missing")??;
                times.push((event.context("a watch has no end")?.version, Instant::now()));
            }
            anyhow::Ok((number, times))
        });
    }
    drop(started);
    while starts.recv().await.is_some() {}
    sleep(REST).await;
    let bytes = cluster.servers.memory().anonymous.saturating_sub(before) as f64 / WATCHES as f64;
    let acknowledged = put_all(&rows).await?;
    let mut late = Vec::new();
    while let Some(watched) = watching.join_next().await {
        let (number, events) = watched??;
        for (version, came) in events {
            let (_, at) =
                acknowledged[number as usize].iter().find(|(one, _)| *one == version).context("no such put")?;
            late.push(came.saturating_duration_since(*at).as_secs_f64() * 1e3);
        }
    }
    let events = [middle(&mut late, 0.5), middle(&mut late, 0.99)];
    let mut late = removals(&rows).await?;
    let due = [middle(&mut late, 0.5), middle(&mut late, 0.99)];
    cluster.servers.check()?;

    let mut table = Table::new("Watches, and rows with a time to live", &["What", "figure"]);
    let (count, rate) = (thousands(WATCHES as f64), thousands(PUTS_PER_S as f64));
    table.push(vec![
        format!("event after the put was acknowledged, with {count} watches and {rate} puts per second: p50 and p99"),
        format!("{:.1} and {:.1} ms", events[0], events[1]),
    ]);
    table.push(vec!["memory per watch, all nodes".to_owned(), format!("{bytes:.0} bytes")]);
    table.push(vec![
        "event of a removed row after its time to live: p50 and p99".to_owned(),
        format!("{:.0} and {:.0} ms", due[0], due[1]),
    ]);
    Ok(table)
}

/// Writes all watched rows in turn, at a fixed rate. Returns for each row when its puts were acknowledged.
async fn put_all(rows: &Keyspace) -> anyhow::Result<Vec<Times>> {
    let begin = Instant::now();
    let mut writing = JoinSet::new();
    for writer in 0..WRITERS {
        let rows = rows.clone();
        writing.spawn(async move {
            let mut done = Vec::new();
            for put in (writer..PUTS_PER_S * PUTS_FOR.as_secs()).step_by(WRITERS as usize) {
                sleep_until(begin + Duration::from_secs(1).mul_f64(put as f64 / PUTS_PER_S as f64)).await;
                let number = put % WATCHES;
                let version = rows.put(key_of(number), "changed").await?.version;
                done.push((number, version, Instant::now()));
            }
            anyhow::Ok(done)
        });
    }
    let mut acknowledged = vec![Times::new(); WATCHES as usize];
    while let Some(done) = writing.join_next().await {
        for (number, version, at) in done?? {
            acknowledged[number as usize].push((version, at));
        }
    }
    Ok(acknowledged)
}

/// How many milliseconds after their time rows were seen to be removed.
async fn removals(rows: &Keyspace) -> anyhow::Result<Vec<f64>> {
    let mut events = rows.watch_prefix("due/").keys_only().events();
    events.started().await?;
    let writing = env::spawn({
        let rows = rows.clone();
        async move {
            let mut due = Vec::new();
            for number in 0..DUE_ROWS {
                let key = format!("due/{number:06}");
                let asked = Instant::now();
                rows.put(&key, "").ttl(TTL).await?;
                due.push(asked + TTL);
                sleep(TTL / DUE_ROWS as u32).await;
            }
            anyhow::Ok(due)
        }
    });
    let mut removed = vec![None; DUE_ROWS as usize];
    while removed.contains(&None) {
        let event =
            timeout(PATIENCE, events.try_next()).await.context("a row stays")??.context("a watch has no end")?;
        if event.value.is_none() {
            let number: usize = std::str::from_utf8(&event.key[4..])?.parse()?;
            removed[number] = Some(Instant::now());
        }
    }
    let due = writing.await??;
    let late = removed.into_iter().flatten().zip(due).map(|(came, due)| came.saturating_duration_since(due));
    Ok(late.map(|late| late.as_secs_f64() * 1e3).collect())
}

/// The value below which this share of the values lies.
fn middle(values: &mut [f64], share: f64) -> f64 {
    values.sort_unstable_by(f64::total_cmp);
    values[((values.len() - 1) as f64 * share) as usize]
}
