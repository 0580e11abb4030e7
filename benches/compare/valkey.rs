//! Valkey: one primary with two replicas, so that each row has three copies, as in the other systems.
//!
//! The primary syncs its log before it answers. Its guarantees are still weaker than those of the others: it waits for no
//! replica, so an acknowledged write can be lost with it, and it answers reads without asking whether it is still the primary.

use crate::{
    process::{Servers, free_addresses},
    resp::{Connection, Pipeline, Reply},
    shared::{Level, NUMBERED_PAGE_ROWS, Nodes, REPLICAS, key_of, ready},
};
use anyhow::{bail, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use std::{path::Path, process::Command};

/// The index of the primary among the nodes.
const PRIMARY: usize = 0;
/// A sorted set whose members are keys followed by their values, so that one command reads rows. All scores are 0.
const ROWS: &[u8] = b"rows";
/// The same without the values, for ranks.
const KEYS: &[u8] = b"keys";
/// Members that one command adds.
const FILL_MEMBERS: usize = 500;

pub(crate) async fn start(program: &Path, dir: &Path) -> anyhow::Result<Nodes> {
    let addresses = free_addresses(REPLICAS)?;
    let mut servers = Servers::default();
    for (index, address) in addresses.iter().enumerate() {
        let data = dir.join(format!("n{index}"));
        std::fs::create_dir(&data)?;
        let mut command = Command::new(program);
        command.args(["--port", port(address), "--bind", "127.0.0.1", "--save", "", "--dir"]).arg(data);
        command.args(["--appendonly", "yes", "--appendfsync", "always"]);
        if index != PRIMARY {
            command.args(["--replicaof", "127.0.0.1", port(&addresses[PRIMARY])]);
        }
        servers.start(format!("n{index}"), dir, command)?;
    }
    ready(&mut servers, async || replicas_follow(&addresses).await).await?;
    Ok(Nodes { servers, addresses })
}

fn port(address: &str) -> &str {
    address.rsplit_once(':').map_or("", |(_, port)| port)
}

async fn replicas_follow(addresses: &[String]) -> anyhow::Result<()> {
    for address in &addresses[PRIMARY + 1..] {
        let info = Connection::open(address).await?.call(&[b"INFO", b"replication"]).await?;
        let Reply::Text(info) = info else { bail!("INFO has no answer") };
        ensure!(String::from_utf8_lossy(&info).contains("master_link_status:up"), "{address} does not follow yet");
    }
    Ok(())
}

pub(crate) async fn fill_sorted_sets(addresses: &[String], rows: u64, value_bytes: usize) -> anyhow::Result<()> {
    let mut primary = Connection::open(&addresses[PRIMARY]).await?;
    for (set, value) in [(ROWS, vec![b'v'; value_bytes]), (KEYS, Vec::new())] {
        for first in (0..rows).step_by(FILL_MEMBERS) {
            let numbers = (first..rows).take(FILL_MEMBERS);
            let members: Vec<Vec<u8>> = numbers.map(|number| [&key_of(number)[..], &value].concat()).collect();
            let mut words: Vec<&[u8]> = vec![b"ZADD", set];
            words.extend(members.iter().flat_map(|member| [&b"0"[..], member]));
            primary.call(&words).await?;
        }
    }
    Ok(())
}

/// Opens one pipeline to each node.
pub(crate) async fn pipelines(addresses: &[String]) -> anyhow::Result<Vec<Pipeline>> {
    try_join_all(addresses.iter().map(|address| Pipeline::open(address))).await
}

/// One client.
pub(crate) struct Caller {
    links: Links,
    /// The node that answers its eventual reads.
    home: usize,
}

/// How a client reaches each node.
enum Links {
    /// The address, and a connection of its own from the first request on.
    Own(Vec<(String, Option<Connection>)>),
    Shared(Vec<Pipeline>),
}

impl Caller {
    pub(crate) fn with_own_connections(addresses: &[String], client: usize) -> Self {
        let links = Links::Own(addresses.iter().map(|address| (address.clone(), None)).collect());
        Self { links, home: client % REPLICAS }
    }

    pub(crate) fn with_pipelines(pipelines: &[Pipeline], client: usize) -> Self {
        Self { links: Links::Shared(pipelines.to_vec()), home: client % REPLICAS }
    }

    async fn call(&mut self, node: usize, words: &[&[u8]]) -> anyhow::Result<Reply> {
        match &mut self.links {
            Links::Shared(pipelines) => pipelines[node].call(words).await,
            Links::Own(nodes) => match &mut nodes[node] {
                (_, Some(connection)) => connection.call(words).await,
                (address, closed) => closed.insert(Connection::open(address).await?).call(words).await,
            },
        }
    }

    pub(crate) async fn put(&mut self, key: &[u8], value: &[u8]) -> anyhow::Result<()> {
        self.call(PRIMARY, &[b"SET", key, value]).await.map(drop)
    }

    pub(crate) async fn get(&mut self, key: &[u8], level: Level) -> anyhow::Result<bool> {
        let node = if level == Level::Eventual { self.home } else { PRIMARY };
        Ok(matches!(self.call(node, &[b"GET", key]).await?, Reply::Text(_)))
    }

    async fn members(&mut self, words: &[&[u8]]) -> anyhow::Result<Vec<Bytes>> {
        let Reply::Texts(members) = self.call(PRIMARY, words).await? else { bail!("the answer is no list") };
        Ok(members)
    }

    pub(crate) async fn scan(&mut self, from: &[u8], limit: u32) -> anyhow::Result<u64> {
        let from = [b"[", from].concat();
        let limit = limit.to_string();
        let members = self.members(&[b"ZRANGE", ROWS, &from, b"+", b"BYLEX", b"LIMIT", b"0", limit.as_bytes()]).await?;
        Ok(members.len() as u64)
    }

    pub(crate) async fn rank(&mut self, key: &[u8]) -> anyhow::Result<u64> {
        let Reply::Number(rank) = self.call(PRIMARY, &[b"ZRANK", KEYS, key]).await? else { bail!("a key is missing") };
        Ok(rank)
    }

    pub(crate) async fn page(&mut self, offset: u64) -> anyhow::Result<Vec<Bytes>> {
        let [first, last] = [offset, offset + NUMBERED_PAGE_ROWS - 1].map(|position| position.to_string());
        self.members(&[b"ZRANGE", ROWS, first.as_bytes(), last.as_bytes()]).await
    }

    pub(crate) async fn put_many(&mut self, rows: &[(Bytes, Bytes)]) -> anyhow::Result<()> {
        let mut words: Vec<&[u8]> = vec![b"MSET"];
        words.extend(rows.iter().flat_map(|(key, value)| [&key[..], &value[..]]));
        self.call(PRIMARY, &words).await.map(drop)
    }
}
