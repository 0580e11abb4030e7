//! etcd: three processes, used through unary gRPC calls. The few messages that are needed are defined here.

use crate::{
    grpc::Channel,
    process::{Servers, free_addresses},
    shared::{Channels, Leaders, Level, NUMBERED_PAGE_ROWS, NodeChoice, Nodes, REPLICAS, ScanKind, key_of, ready},
};
use anyhow::{Context as _, ensure};
use bytes::Bytes;
use std::{
    ops::Range,
    path::Path,
    process::Command,
    sync::atomic::{AtomicU64, Ordering},
};

/// Larger than the default of 2 GiB, since etcd keeps all old values.
const QUOTA_BYTES: u64 = 16 << 30;
/// Rows in a request of a long scan.
const PAGE_ROWS: usize = 10_000;
/// Most puts in one transaction: etcd's default limit.
const TXN_OPS_MAX: usize = 128;

#[derive(Clone, PartialEq, prost::Message)]
struct RangeRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    range_end: Bytes,
    #[prost(int64, tag = "3")]
    limit: i64,
    /// 2 is descending. The default is to sort by key.
    #[prost(int32, tag = "5")]
    sort_order: i32,
    #[prost(bool, tag = "7")]
    serializable: bool,
    #[prost(bool, tag = "8")]
    keys_only: bool,
    #[prost(bool, tag = "9")]
    count_only: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    kvs: Vec<KeyValue>,
    #[prost(int64, tag = "4")]
    count: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct KeyValue {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(int64, tag = "3")]
    mod_revision: i64,
    #[prost(bytes = "bytes", tag = "5")]
    value: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct PutRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct PutResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<Header>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Header {
    #[prost(uint64, tag = "2")]
    member_id: u64,
    #[prost(int64, tag = "3")]
    revision: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct TxnRequest {
    #[prost(message, repeated, tag = "1")]
    compare: Vec<Compare>,
    #[prost(message, repeated, tag = "2")]
    success: Vec<RequestOp>,
}

/// A condition on the revision in which a key was last written; 0 if it does not exist.
#[derive(Clone, PartialEq, prost::Message)]
struct Compare {
    /// 0 is "equal", 1 is "greater".
    #[prost(int32, tag = "1")]
    result: i32,
    /// 2 is the revision of the last write.
    #[prost(int32, tag = "2")]
    target: i32,
    #[prost(bytes = "bytes", tag = "3")]
    key: Bytes,
    #[prost(int64, optional, tag = "6")]
    mod_revision: Option<i64>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RequestOp {
    #[prost(message, optional, tag = "2")]
    put: Option<PutRequest>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct TxnResponse {
    #[prost(bool, tag = "2")]
    succeeded: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct StatusRequest {}

#[derive(Clone, PartialEq, prost::Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<Header>,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

pub(crate) async fn start(program: &Path, dir: &Path) -> anyhow::Result<Nodes> {
    let (addresses, peers) = (free_addresses(REPLICAS)?, free_addresses(REPLICAS)?);
    let members: Vec<String> =
        peers.iter().enumerate().map(|(index, peer)| format!("n{index}=http://{peer}")).collect();
    let mut servers = Servers::default();
    for (index, (address, peer)) in addresses.iter().zip(&peers).enumerate() {
        let (client, peer) = (format!("http://{address}"), format!("http://{peer}"));
        let mut command = Command::new(program);
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("ETCD_")) {
            command.env_remove(name);
        }
        command.args(["--name", &format!("n{index}"), "--log-level", "warn"]);
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        command.args(["--initial-cluster", &members.join(","), "--initial-cluster-state", "new"]);
        command.args(["--quota-backend-bytes", &QUOTA_BYTES.to_string()]);
        command.arg("--data-dir").arg(dir.join(format!("n{index}")));
        servers.start(format!("n{index}"), dir, command)?;
    }
    let channels = Channels::new(&addresses)?;
    ready(&mut servers, async || leaders(&channels).await).await?;
    Ok(Nodes { servers, addresses })
}

/// The leader. Fails if a node knows none.
pub(crate) async fn leaders(channels: &Channels) -> anyhow::Result<Leaders> {
    let mut found = None;
    for (index, mut channel) in channels.of(0).into_iter().enumerate() {
        let status: StatusResponse = channel.call("/etcdserverpb.Maintenance/Status", &StatusRequest {}).await?;
        let member = status.header.context("a status without its header")?.member_id;
        ensure!(status.leader != 0, "there is no leader");
        if status.leader == member {
            found = Some(index);
        }
    }
    Ok(Leaders { intervals: vec![(Bytes::new(), found.context("no node leads")?)] })
}

/// A caller of plain gRPC.
pub(crate) struct Unary {
    nodes: Vec<Channel>,
    choice: NodeChoice,
}

impl Unary {
    pub(crate) fn new(channels: &Channels, client: usize) -> Self {
        Self {
            nodes: channels.of(client),
            choice: NodeChoice::new(&channels.leaders, channels.addresses.len(), client),
        }
    }

    fn node(&mut self, level: Level) -> &mut Channel {
        let index = self.choice.at(&[], level);
        &mut self.nodes[index]
    }

    pub(crate) async fn put(&mut self, key: Bytes, value: Bytes) -> anyhow::Result<()> {
        let node = self.node(Level::Linearizable);
        let _done: PutResponse = node.call("/etcdserverpb.KV/Put", &PutRequest { key, value }).await?;
        Ok(())
    }

    pub(crate) async fn get(&mut self, key: Bytes, level: Level) -> anyhow::Result<bool> {
        let serializable = level == Level::Eventual;
        let request = RangeRequest { key, serializable, ..Default::default() };
        let found: RangeResponse = self.node(level).call("/etcdserverpb.KV/Range", &request).await?;
        Ok(!found.kvs.is_empty())
    }

    async fn end(&mut self, compare: Vec<Compare>, keys: &[Bytes], value: &Bytes) -> anyhow::Result<bool> {
        let put = |key: &Bytes| RequestOp { put: Some(PutRequest { key: key.clone(), value: value.clone() }) };
        let request = TxnRequest { compare, success: keys.iter().map(put).collect() };
        let done: TxnResponse = self.node(Level::Linearizable).call("/etcdserverpb.KV/Txn", &request).await?;
        Ok(done.succeeded)
    }

    pub(crate) async fn transact(&mut self, keys: [Bytes; 2], value: Bytes) -> anyhow::Result<()> {
        let exists = |key: &Bytes| Compare { result: 1, target: 2, key: key.clone(), mod_revision: Some(0) };
        ensure!(self.end(keys.iter().map(exists).collect(), &keys[..1], &value).await?, "a row is missing");
        Ok(())
    }

    pub(crate) async fn update(&mut self, keys: &[Bytes], value: Bytes) -> anyhow::Result<()> {
        loop {
            let mut same = Vec::new();
            for key in keys {
                let request = RangeRequest { key: key.clone(), ..Default::default() };
                let found: RangeResponse =
                    self.node(Level::Linearizable).call("/etcdserverpb.KV/Range", &request).await?;
                let revision = found.kvs.first().context("a row is missing")?.mod_revision;
                same.push(Compare { result: 0, target: 2, key: key.clone(), mod_revision: Some(revision) });
            }
            if self.end(same, keys, &value).await? {
                return Ok(());
            }
        }
    }

    pub(crate) async fn scan(&mut self, form: ScanKind, (from, to): (Bytes, Bytes), limit: u32) -> anyhow::Result<u64> {
        let request = RangeRequest {
            key: from,
            range_end: to,
            limit: limit.into(),
            sort_order: if form == ScanKind::Reverse { 2 } else { 0 },
            keys_only: form == ScanKind::Keys,
            count_only: form == ScanKind::Count,
            serializable: false,
        };
        let found: RangeResponse = self.node(Level::Linearizable).call("/etcdserverpb.KV/Range", &request).await?;
        Ok(if form == ScanKind::Count { found.count.unsigned_abs() } else { found.kvs.len() as u64 })
    }

    /// etcd has no offset. This reads all keys up to the end of the page, and then the rows of the page.
    pub(crate) async fn page(&mut self, offset: u64) -> anyhow::Result<Vec<Bytes>> {
        let node = self.node(Level::Linearizable);
        let limit = i64::try_from(offset + NUMBERED_PAGE_ROWS + 1)?;
        let keys =
            RangeRequest { key: key_of(0), range_end: "\0".into(), limit, keys_only: true, ..Default::default() };
        let keys: RangeResponse = node.call("/etcdserverpb.KV/Range", &keys).await?;
        let Some([first, .., end]) = keys.kvs.get(offset as usize..) else { return Ok(Vec::new()) };
        let rows = RangeRequest { key: first.key.clone(), range_end: end.key.clone(), ..Default::default() };
        let rows: RangeResponse = node.call("/etcdserverpb.KV/Range", &rows).await?;
        Ok(rows.kvs.into_iter().map(|row| row.key).collect())
    }

    pub(crate) async fn scan_long(&mut self, numbers: Range<u64>, seen: &AtomicU64) -> anyhow::Result<()> {
        for from in numbers.clone().step_by(PAGE_ROWS) {
            let to = (from + PAGE_ROWS as u64).min(numbers.end);
            let page = self.scan(ScanKind::Rows, (key_of(from), key_of(to)), PAGE_ROWS as u32).await?;
            seen.fetch_add(page, Ordering::Relaxed);
        }
        Ok(())
    }

    pub(crate) async fn put_many(&mut self, rows: Vec<(Bytes, Bytes)>) -> anyhow::Result<()> {
        for rows in rows.chunks(TXN_OPS_MAX) {
            let put = |(key, value): &(Bytes, Bytes)| Some(PutRequest { key: key.clone(), value: value.clone() });
            let success = rows.iter().map(|row| RequestOp { put: put(row) }).collect();
            let request = TxnRequest { compare: Vec::new(), success };
            let done: TxnResponse = self.node(Level::Linearizable).call("/etcdserverpb.KV/Txn", &request).await?;
            ensure!(done.succeeded, "the transaction did not succeed");
        }
        Ok(())
    }
}
