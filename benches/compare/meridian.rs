//! Meridian: three processes, used through the client library or through plain gRPC.

use crate::{
    grpc::Channel,
    process::{Servers, free_addresses},
    shared::{
        Channels, Leaders, Level, NUMBERED_PAGE_ROWS, NodeChoice, Nodes, REPLICAS, STALENESS_MAX, ScanKind, key_of,
        ready,
    },
};
use anyhow::{Context as _, ensure};
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use meridian::{
    client::{Client, Consistency, Expected, Keyspace, Session, Transaction},
    proto::v1::{self, batch_item, condition::Must},
    tls::{Certificates, NODE_NAME, Paths},
};
use std::{
    ops::Range,
    path::{Path, PathBuf},
    process::Command,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

/// The keyspace with all rows.
pub(crate) const KEYSPACE: &str = "compare";
/// Rows in a page of a long scan.
const PAGE_ROWS: u32 = 10_000;

/// The certificates of the nodes and of the clients, and their folder. Not set: connections are plain.
static TLS: OnceLock<(PathBuf, Arc<Certificates>)> = OnceLock::new();

/// Lets all later clusters and clients encrypt their connections.
pub(crate) fn encrypt(folder: &Path) -> anyhow::Result<()> {
    let folder = std::path::absolute(folder)?;
    let paths = Paths { folder: Some(folder.clone()), ca_file: None };
    let certificates = Certificates::of_client(paths, NODE_NAME).map_err(anyhow::Error::msg)?;
    let _first = TLS.set((folder, certificates));
    Ok(())
}

/// The certificates for plain gRPC calls.
pub(crate) fn certificates() -> Option<Arc<Certificates>> {
    TLS.get().map(|(_, certificates)| Arc::clone(certificates))
}

/// Starts the nodes. With `etcd_addresses`, they speak etcd's API there.
pub(crate) async fn start(
    program: &Path,
    dir: &Path,
    (partitions, rows): (u64, u64),
    etcd_addresses: &[String],
) -> anyhow::Result<Nodes> {
    let addresses = free_addresses(REPLICAS)?;
    let mut servers = Servers::default();
    for (index, address) in addresses.iter().enumerate() {
        let others: Vec<&str> = addresses.iter().filter(|other| *other != address).map(String::as_str).collect();
        let mut command = Command::new(program);
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("MERIDIAN_")) {
            command.env_remove(name);
        }
        // Shares the cores among the nodes, as deploy/cluster.sh does. More threads than cores would only make each
        // other wait.
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        command.env("TOKIO_WORKER_THREADS", (cores / REPLICAS).max(1).to_string());
        command.args(["start", "--listen", address, "--http", "127.0.0.1:0", "--join", &others.join(",")]);
        command.arg("--data").arg(dir.join(format!("n{index}")));
        if let Some(address) = etcd_addresses.get(index) {
            command.args(["--etcd-listen", address]);
        }
        if let Some((folder, _)) = TLS.get() {
            command.arg("--tls").arg(folder);
        }
        servers.start(format!("n{index}"), dir, command)?;
    }
    // `init` refuses if a node is silent for five seconds.
    for address in &addresses {
        ready(&mut servers, async || connect(vec![address.clone()]).await).await?;
    }
    let client = connect(addresses.clone()).await?;
    client.admin().init(REPLICAS as u32).await.context("forming the cluster")?;
    ready(&mut servers, async || is_whole(&addresses).await).await?;
    let split_at = (1..partitions).map(|n| key_of(n * rows / partitions)).collect();
    let request = v1::CreateKeyspaceRequest {
        name: KEYSPACE.to_owned(),
        layout: v1::Layout::Ordered.into(),
        replicas: REPLICAS as u32,
        split_at,
        ..Default::default()
    };
    client.admin().create_keyspace(request).await.context("creating the keyspace")?;
    ready(&mut servers, async || {
        let partitions = client.admin().partitions(KEYSPACE).await?.partitions;
        ensure!(partitions.iter().all(|partition| partition.leader != 0), "a partition has no leader");
        Ok(())
    })
    .await?;
    Ok(Nodes { servers, addresses })
}

/// Fails unless each node says that all nodes are alive and all partitions complete.
async fn is_whole(addresses: &[String]) -> anyhow::Result<()> {
    for address in addresses {
        let status = connect(vec![address.clone()]).await?.admin().status().await?;
        let alive = status.nodes.iter().filter(|node| node.alive).count();
        ensure!(status.healthy && alive == REPLICAS, "{alive} nodes are alive; {:?}", status.problems);
    }
    Ok(())
}

pub(crate) async fn connect(addresses: Vec<String>) -> anyhow::Result<Client> {
    let client = Client::builder(addresses);
    let client = match TLS.get() {
        Some((folder, _)) => client.tls_dir(folder),
        None => client,
    };
    Ok(client.connect().await?)
}

/// The leaders of all partitions.
pub(crate) async fn leaders(channels: &Channels) -> anyhow::Result<Leaders> {
    let admin = connect(channels.addresses.clone()).await?.admin();
    let nodes = admin.nodes().await?;
    let mut intervals = Vec::new();
    for partition in admin.partitions(KEYSPACE).await?.partitions {
        let leader = nodes.iter().filter_map(|status| status.node.as_ref()).find(|node| node.id == partition.leader);
        let index = leader.and_then(|node| channels.addresses.iter().position(|address| *address == node.address));
        intervals.push((partition.start, index.context("a partition has no leader")?));
    }
    Ok(Leaders { intervals })
}

pub(crate) async fn get(keyspace: &Keyspace, session: &Session, key: Bytes, level: Level) -> anyhow::Result<bool> {
    let get = keyspace.get(key);
    let get = match level {
        Level::Linearizable => get.consistency(Consistency::Linearizable),
        Level::Lease => get.consistency(Consistency::Lease),
        Level::Bounded => get.consistency(Consistency::Bounded(STALENESS_MAX)),
        Level::Session => get.session(session),
        Level::Eventual => get.consistency(Consistency::Eventual),
    };
    Ok(get.await?.is_some())
}

pub(crate) async fn scan(
    keyspace: &Keyspace,
    form: ScanKind,
    (from, to): (Bytes, Bytes),
    limit: u32,
) -> anyhow::Result<u64> {
    if form == ScanKind::Count {
        return Ok(keyspace.count(from..to).await?);
    }
    let scan = keyspace.scan(from..to).limit(limit.into()).page_rows(limit);
    let rows = match form {
        ScanKind::Reverse => scan.reverse().await?,
        ScanKind::Keys => scan.keys_only().await?,
        ScanKind::Rows | ScanKind::Count => scan.await?,
    };
    Ok(rows.len() as u64)
}

pub(crate) async fn page(keyspace: &Keyspace, offset: u64) -> anyhow::Result<Vec<Bytes>> {
    let rows = keyspace.scan(key_of(0)..).offset(offset).limit(NUMBERED_PAGE_ROWS).await?;
    Ok(rows.into_iter().map(|row| row.key).collect())
}

pub(crate) async fn scan_long(keyspace: &Keyspace, numbers: Range<u64>, seen: &AtomicU64) -> anyhow::Result<()> {
    let mut pages = keyspace.scan(key_of(numbers.start)..key_of(numbers.end)).page_rows(PAGE_ROWS).pages();
    while let Some(page) = pages.try_next().await? {
        seen.fetch_add(page.rows.len() as u64, Ordering::Relaxed);
    }
    Ok(())
}

/// The rows of the comparison, as a program with the client library uses them.
pub(crate) struct Rows {
    pub(crate) client: Client,
    pub(crate) keyspace: Keyspace,
}

pub(crate) async fn transact(rows: &Rows, keys: [Bytes; 2], value: Bytes) -> anyhow::Result<()> {
    let run = async |t: Transaction| {
        keys.iter().for_each(|key| t.require(&rows.keyspace, key, Expected::Present));
        t.put(&rows.keyspace, &keys[0], &value);
        Ok(())
    };
    Ok(rows.client.transaction(run).await?)
}

pub(crate) async fn update(rows: &Rows, key: Bytes, value: Bytes) -> anyhow::Result<()> {
    let run = async |t: Transaction| {
        t.get(&rows.keyspace, &key).await?;
        t.put(&rows.keyspace, &key, &value);
        Ok(())
    };
    Ok(rows.client.transaction(run).await?)
}

pub(crate) async fn transfer(rows: &Rows, keys: [Bytes; 2], value: Bytes) -> anyhow::Result<()> {
    let run = async |t: Transaction| {
        for key in &keys {
            t.get(&rows.keyspace, key).await?;
            t.put(&rows.keyspace, key, &value);
        }
        Ok(())
    };
    // On hot rows, some clients lose many races in a row.
    Ok(rows.client.transaction_within(std::time::Duration::from_secs(60), run).await?)
}

pub(crate) async fn put_many(keyspace: &Keyspace, rows: Vec<(Bytes, Bytes)>) -> anyhow::Result<()> {
    let batch = rows.into_iter().fold(keyspace.batch(), |batch, (key, value)| batch.put(key, value));
    for item in batch.await?.items {
        item?;
    }
    Ok(())
}

/// A caller of plain gRPC.
pub(crate) struct Unary {
    nodes: Vec<Channel>,
    choice: NodeChoice,
    /// The session token of the client's last read.
    seen: Bytes,
}

impl Unary {
    pub(crate) fn new(channels: &Channels, client: usize) -> Self {
        let choice = NodeChoice::new(&channels.leaders, channels.addresses.len(), client);
        Self { nodes: channels.of(client), choice, seen: Bytes::new() }
    }

    fn node(&mut self, key: &[u8], level: Level) -> &mut Channel {
        let index = self.choice.at(key, level);
        &mut self.nodes[index]
    }

    pub(crate) async fn put(&mut self, key: Bytes, value: Bytes) -> anyhow::Result<()> {
        let node = self.node(&key, Level::Linearizable);
        let request = v1::PutRequest { keyspace: KEYSPACE.to_owned(), key, value, ..Default::default() };
        let reply: v1::WriteReply = node.call("/meridian.v1.Kv/Put", &request).await?;
        ensure!(reply.applied, "the put was not applied");
        Ok(())
    }

    pub(crate) async fn get(&mut self, key: Bytes, level: Level) -> anyhow::Result<bool> {
        let of =
            |consistency: v1::Consistency| v1::ReadOptions { consistency: consistency.into(), ..Default::default() };
        let options = match level {
            Level::Linearizable => of(v1::Consistency::Linearizable),
            Level::Lease => of(v1::Consistency::Lease),
            Level::Bounded => {
                let max_staleness_ms = STALENESS_MAX.as_millis() as u64;
                v1::ReadOptions { max_staleness_ms, ..of(v1::Consistency::Bounded) }
            }
            Level::Session => v1::ReadOptions { session_token: self.seen.clone(), ..of(v1::Consistency::Session) },
            Level::Eventual => of(v1::Consistency::Eventual),
        };
        let node = self.node(&key, level);
        let request = v1::GetRequest { keyspace: KEYSPACE.to_owned(), key, options: Some(options) };
        let reply: v1::GetReply = node.call("/meridian.v1.Kv/Get", &request).await?;
        if level == Level::Session {
            self.seen = reply.read.context("an answer says what was read")?.session_token;
        }
        Ok(reply.found)
    }

    async fn end(&mut self, checks: Vec<(Bytes, Must)>, key: Bytes, value: Bytes) -> anyhow::Result<bool> {
        let node = self.node(&key, Level::Linearizable);
        let keyspace = || KEYSPACE.to_owned();
        let check = |(key, must)| v1::RowCheck {
            keyspace: keyspace(),
            key,
            condition: Some(v1::Condition { must: Some(must) }),
            read_at: 0,
        };
        let put = batch_item::Op::Put(v1::PutRequest { key, value, ..Default::default() });
        let write =
            v1::KeyedItem { keyspace: keyspace(), item: Some(v1::BatchItem { op: Some(put) }), delete_range: None };
        let checks = checks.into_iter().map(check).collect();
        let request = v1::TransactRequest { checks, writes: vec![write], ..Default::default() };
        let reply: v1::TransactReply = node.call("/meridian.v1.Kv/Transact", &request).await?;
        Ok(reply.applied)
    }

    pub(crate) async fn transact(&mut self, keys: [Bytes; 2], value: Bytes) -> anyhow::Result<()> {
        let checks = keys.iter().map(|key| (key.clone(), Must::Present(true))).collect();
        ensure!(self.end(checks, keys[0].clone(), value).await?, "a row is missing");
        Ok(())
    }

    pub(crate) async fn update(&mut self, key: Bytes, value: Bytes) -> anyhow::Result<()> {
        let mut options = None;
        loop {
            let (node, is_first) = (self.node(&key, Level::Linearizable), options.is_none());
            let request = v1::GetRequest { keyspace: KEYSPACE.to_owned(), key: key.clone(), options };
            let reply: v1::GetReply = node.call("/meridian.v1.Kv/Get", &request).await?;
            let version = reply.row.context("a row is missing")?.version;
            let yields = is_first && reply.read.is_some_and(|read| read.is_reserved);
            if !yields && self.end(vec![(key.clone(), Must::Version(version))], key.clone(), value.clone()).await? {
                return Ok(());
            }
            options = Some(v1::ReadOptions { reserve_for: rand::random_range(1..u64::MAX), ..Default::default() });
        }
    }

    pub(crate) async fn scan(&mut self, form: ScanKind, (from, to): (Bytes, Bytes), limit: u32) -> anyhow::Result<u64> {
        let node = self.node(&from, Level::Linearizable);
        let request = range(from, to);
        if form == ScanKind::Count {
            let (keyspace, range) = (request.keyspace, request.range);
            let request = v1::CountRequest { keyspace, range, ..Default::default() };
            let reply: v1::CountReply = node.call("/meridian.v1.Kv/Count", &request).await?;
            return Ok(reply.count);
        }
        let order = if form == ScanKind::Reverse { v1::Order::Descending } else { v1::Order::Ascending };
        let keys_only = form == ScanKind::Keys;
        let (limit, page_rows) = (Some(limit.into()), limit);
        let mut request = v1::ScanRequest { limit, page_rows, keys_only, order: order.into(), ..request };
        let mut rows = 0;
        loop {
            let page: v1::ScanReply = node.call("/meridian.v1.Kv/Scan", &request).await?;
            rows += page.rows.len() as u64;
            if page.next_page_token.is_empty() {
                return Ok(rows);
            }
            request.page_token = page.next_page_token;
        }
    }

    pub(crate) async fn page(&mut self, offset: u64) -> anyhow::Result<Vec<Bytes>> {
        let limit = Some(NUMBERED_PAGE_ROWS);
        let mut request = v1::ScanRequest { keyspace: KEYSPACE.to_owned(), offset, limit, ..Default::default() };
        let mut keys = Vec::new();
        loop {
            let page: v1::ScanReply =
                self.node(&[], Level::Linearizable).call("/meridian.v1.Kv/Scan", &request).await?;
            keys.extend(page.rows.into_iter().map(|row| row.key));
            if page.next_page_token.is_empty() {
                return Ok(keys);
            }
            request.page_token = page.next_page_token;
        }
    }

    pub(crate) async fn scan_long(&mut self, numbers: Range<u64>, seen: &AtomicU64) -> anyhow::Result<()> {
        let range = range(key_of(numbers.start), key_of(numbers.end));
        let request = v1::ScanRequest { page_rows: PAGE_ROWS, ..range };
        let mut pages = self.node(&[], Level::Linearizable).open("/meridian.v1.Kv/ScanStream", &request).await?;
        while let Some(page) = pages.next::<v1::ScanReply>().await? {
            seen.fetch_add(page.rows.len() as u64, Ordering::Relaxed);
        }
        Ok(())
    }
}

/// A linearizable scan of a range.
fn range(from: Bytes, to: Bytes) -> v1::ScanRequest {
    let lower = Some(v1::Bound { key: from, inclusive: true });
    let upper = Some(v1::Bound { key: to, inclusive: false });
    let range = Some(v1::KeyRange { lower, upper });
    v1::ScanRequest { keyspace: KEYSPACE.to_owned(), range, ..Default::default() }
}
