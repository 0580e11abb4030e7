//! Counts the instructions that the nodes execute for each operation, with valgrind's callgrind.
//!
//! Unlike times, the counts hardly depend on what else the machine does. Clients send their requests in steps, all at once,
//! and the next step begins after the last answer. So the sizes of bundles depend little on speed. What idle nodes execute
//! in the same time is subtracted. The kernel's work and cache misses are not counted: use paired runs for those.

use crate::{
    figures::{Table, thousands},
    load::{self, Data},
    options::Options,
    process::Servers,
    shared::{Level, key_of},
    system::{Caller, Cluster, Connector, Way},
};
use anyhow::{Context as _, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use std::{
    fs,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// Rows of the cluster. Few, because valgrind is slow.
const ROWS: u64 = 4_096;
/// How often a step is tried before counting begins. Valgrind translates all new code, which can take longer than a deadline.
const WARM_UP_TRIES: usize = 10;
/// How long each load is counted, and idle nodes too. It is a multiple of the periods of the nodes' own work, so that every count has
/// the same amount of that work.
const WINDOW: Duration = Duration::from_secs(10);

/// Runs the binary beside it under callgrind, which is about fifty times slower. Groups never sleep, so idle nodes cost
/// the same all the time.
const SCRIPT: &str = r#"#!/bin/sh
cd "$(dirname "$0")" || exit
exec valgrind --quiet --tool=callgrind --instr-atstart=no --fair-sched=yes --callgrind-out-file=counts.%p ./meridian "$@" \
  --set raft.heartbeat_ms=2s --set raft.election_min_ms=6s --set raft.election_max_ms=8s --set raft.sleep_after_ms=0
"#;

/// Adds a row for each way to one cluster.
pub(crate) async fn measure(table: &mut Table, ways: &[Way], options: &Options, dir: &Path) -> anyhow::Result<()> {
    let Some(system) = ways.first().map(|way| way.system()) else { return Ok(()) };
    let dir = std::path::absolute(dir.join("instructions"))?;
    fs::create_dir(&dir)?;
    symlink(std::path::absolute(&options.binary)?, dir.join("meridian"))?;
    let script = dir.join("counted");
    fs::write(&script, SCRIPT)?;
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
    let cluster = system.start(&script, &dir, (options.partitions, ROWS)).await;
    let cluster = cluster.context("starting nodes under valgrind (apt install valgrind)")?;
    load::fill(&cluster, &Data::new(ROWS, options.value_bytes as usize)).await?;
    tell(&cluster.servers, &["instrumentation", "on"])?;
    let mut counter = Counter { cluster: &cluster, dir, dumps: 0 };
    let value = Bytes::from(vec![7; options.value_bytes as usize]);
    for way in ways {
        let connector = Connector::open(*way, &cluster).await?;
        let mut row = vec![way.name().to_owned()];
        let idle = counter.idle().await?;
        for clients in [1, options.clients as usize] {
            for value in [Some(&value), None] {
                row.push(thousands(counter.per_operation(&mut connector.callers(clients), value, idle).await?));
            }
        }
        eprintln!("instructions: {}", row.join("; "));
        table.push(row);
    }
    Ok(())
}

pub(crate) fn table() -> Table {
    Table::new(
        "Instructions of all nodes for each operation",
        &["Way", "put, one client", "get, one client", "put, many clients", "get, many clients"],
    )
}

/// Lets each caller put `value`, or else get a row.
async fn step(callers: &mut [Caller], value: Option<&Bytes>, number: u64) -> anyhow::Result<()> {
    let clients = callers.len() as u64;
    let calls = callers.iter_mut().zip(0..).map(async |(caller, client)| {
        let key = key_of((client * ROWS / clients + number) % ROWS);
        match value {
            Some(value) => caller.put(key, value.clone()).await,
            None => caller.get(key, Level::Linearizable).await.map(drop),
        }
    });
    try_join_all(calls).await.map(drop)
}

struct Counter<'a> {
    cluster: &'a Cluster,
    dir: PathBuf,
    dumps: u32,
}

impl Counter<'_> {
    /// The instructions of all nodes in a window without requests.
    async fn idle(&mut self) -> anyhow::Result<u64> {
        // The nodes finish the work of the load before, and valgrind translates the code of their periodic work.
        sleep(WINDOW).await;
        self.take()?;

        sleep(WINDOW).await;
        self.take()
    }

    async fn per_operation(&mut self, callers: &mut [Caller], value: Option<&Bytes>, idle: u64) -> anyhow::Result<f64> {
        for _ in 0..WARM_UP_TRIES {
            if step(callers, value, 0).await.is_ok() && step(callers, value, 0).await.is_ok() {
                break;
            }
        }
        self.take()?;

        let until = Instant::now() + WINDOW;
        let mut steps = 0;
        while Instant::now() < until {
            step(callers, value, steps).await?;
            steps += 1;
        }
        Ok((self.take()? as f64 - idle as f64) / (steps * callers.len() as u64) as f64)
    }

    /// The instructions of all nodes since the last call.
    fn take(&mut self) -> anyhow::Result<u64> {
        tell(&self.cluster.servers, &["dump"])?;
        self.dumps += 1;
        let of_node = |pid: u32| {
            let path = self.dir.join(format!("counts.{pid}.{}", self.dumps));
            let text = fs::read_to_string(&path).with_context(|| format!("reading {}", path.display()))?;
            let total = text.lines().find_map(|line| line.strip_prefix("totals: ")?.trim().parse::<u64>().ok());
            total.with_context(|| format!("{} has no total", path.display()))
        };
        self.cluster.servers.running().map(of_node).sum()
    }
}

/// Gives a command to the callgrind of each node.
fn tell(servers: &Servers, words: &[&str]) -> anyhow::Result<()> {
    for pid in servers.running() {
        let output = Command::new("vgdb").arg(format!("--pid={pid}")).args(words).output().context("running vgdb")?;
        ensure!(output.status.success(), "vgdb {words:?}: {}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}
