//! The systems that are compared, and the clients through which they are used.
//!
//! Every system has three replicas, stores its data on the same disk, and syncs a write before it answers it.

use crate::{
    etcd, meridian,
    process::{Servers, free_addresses},
    resp::Pipeline,
    shared::{Channels, Level, Nodes, REPLICAS, ScanKind, key_of, ready},
    valkey,
};
use anyhow::Context as _;
use bytes::Bytes;
use std::{
    ops::Range,
    path::{Path, PathBuf},
    sync::{Arc, atomic::AtomicU64},
};

/// A system.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum System {
    Meridian,
    /// Meridian with etcd's API.
    MeridianEtcd,
    Etcd,
    Valkey,
}

/// A system, and the kind of client through which it is used.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, clap::ValueEnum)]
pub(crate) enum Way {
    /// Meridian through its client library
    Meridian,
    /// Meridian through unary gRPC calls, as from any client
    MeridianUnary,
    /// Meridian through etcd's API, with the calls that etcd gets
    MeridianEtcd,
    /// etcd through unary gRPC calls, the only way there is
    Etcd,
    /// Valkey, with a connection for each client
    Valkey,
    /// Valkey, with one pipelined connection to each node for all clients
    ValkeyPipelined,
}

impl System {
    pub(crate) const ALL: [Self; 4] = [Self::Meridian, Self::MeridianEtcd, Self::Etcd, Self::Valkey];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Meridian => "Meridian",
            Self::MeridianEtcd => "Meridian-etcd",
            Self::Etcd => "etcd",
            Self::Valkey => "Valkey",
        }
    }

    /// The command that installs it.
    pub(crate) const fn install(self) -> &'static str {
        match self {
            Self::Meridian | Self::MeridianEtcd => "cargo build --release",
            Self::Etcd => "apt install etcd-server",
            Self::Valkey => "micromamba install --channel conda-forge valkey-server",
        }
    }

    /// The way through which it is filled.
    pub(crate) const fn filler(self) -> Way {
        match self {
            Self::Meridian => Way::Meridian,
            Self::MeridianEtcd => Way::MeridianEtcd,
            Self::Etcd => Way::Etcd,
            Self::Valkey => Way::Valkey,
        }
    }

    /// Starts the system with its data in `dir`, and waits until it is ready.
    pub(crate) async fn start(
        self,
        program: &Path,
        dir: &Path,
        (partitions, rows): (u64, u64),
    ) -> anyhow::Result<Cluster> {
        let dir = dir.join(self.name());
        std::fs::create_dir(&dir).with_context(|| format!("creating {}", dir.display()))?;
        let Nodes { servers, addresses } = match self {
            Self::Meridian => meridian::start(program, &dir, (partitions, rows), &[]).await?,
            Self::MeridianEtcd => {
                let addresses = free_addresses(REPLICAS)?;
                let mut servers = meridian::start(program, &dir, (1, rows), &addresses).await?.servers;
                let channels = Channels::new(&addresses)?;
                ready(&mut servers, async || etcd::leaders(&channels).await).await?;
                Nodes { servers, addresses }
            }
            Self::Etcd => etcd::start(program, &dir).await?,
            Self::Valkey => valkey::start(program, &dir).await?,
        };
        Ok(Cluster { system: self, servers, addresses })
    }

    pub(crate) fn program(self, meridian: &Path) -> PathBuf {
        match self {
            Self::Meridian | Self::MeridianEtcd => meridian.to_owned(),
            Self::Etcd => "etcd".into(),
            Self::Valkey => "valkey-server".into(),
        }
    }
}

impl Way {
    pub(crate) const fn system(self) -> System {
        match self {
            Self::Meridian | Self::MeridianUnary => System::Meridian,
            Self::MeridianEtcd => System::MeridianEtcd,
            Self::Etcd => System::Etcd,
            Self::Valkey | Self::ValkeyPipelined => System::Valkey,
        }
    }

    /// Its name in tables and charts.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Meridian => "Meridian, library",
            Self::MeridianUnary => "Meridian, unary gRPC",
            Self::MeridianEtcd => "Meridian, etcd's API",
            Self::Etcd => "etcd",
            Self::Valkey => "Valkey (weaker)",
            Self::ValkeyPipelined => "Valkey, pipelined (weaker)",
        }
    }

    pub(crate) const fn can_read(self, level: Level) -> bool {
        matches!(level, Level::Linearizable | Level::Eventual) || matches!(self.system(), System::Meridian)
    }

    /// Whether the system has transactions that compare and write rows.
    pub(crate) const fn can_transact(self) -> bool {
        self.can_scan()
    }

    /// Whether the system has ranges of keys. Valkey has ranges only within a sorted set.
    pub(crate) const fn can_scan(self) -> bool {
        matches!(self.system(), System::Meridian | System::MeridianEtcd | System::Etcd)
    }
}

/// A running system.
pub(crate) struct Cluster {
    pub(crate) system: System,
    pub(crate) servers: Servers,
    /// `host:port` of every node, for clients.
    pub(crate) addresses: Vec<String>,
}

/// Makes callers for one way.
pub(crate) enum Connector {
    Meridian(::meridian::client::Client),
    MeridianUnary(Channels),
    Etcd(Channels),
    Valkey(Vec<String>),
    ValkeyPipelined(Vec<Pipeline>),
}

impl Connector {
    pub(crate) async fn open(way: Way, cluster: &Cluster) -> anyhow::Result<Self> {
        let addresses = cluster.addresses.clone();
        let mut connector = match way {
            Way::Meridian => Self::Meridian(meridian::connect(addresses).await?),
            Way::MeridianUnary => {
                Self::MeridianUnary(Channels::new(&addresses)?.encrypted(meridian::certificates().as_ref()))
            }
            Way::Etcd | Way::MeridianEtcd => Self::Etcd(Channels::new(&addresses)?),
            Way::Valkey => Self::Valkey(addresses),
            Way::ValkeyPipelined => Self::ValkeyPipelined(valkey::pipelines(&addresses).await?),
        };
        connector.refresh_leaders().await?;
        Ok(connector)
    }

    /// Finds the current leaders, for callers that have to know them.
    pub(crate) async fn refresh_leaders(&mut self) -> anyhow::Result<()> {
        match self {
            Self::MeridianUnary(channels) => channels.leaders.store(Arc::new(meridian::leaders(channels).await?)),
            Self::Etcd(channels) => channels.leaders.store(Arc::new(etcd::leaders(channels).await?)),
            // The library follows the leaders by itself, and Valkey's primary never changes.
            Self::Meridian(_) | Self::Valkey(_) | Self::ValkeyPipelined(_) => {}
        }
        Ok(())
    }

    /// The callers of this many clients.
    pub(crate) fn callers(&self, clients: usize) -> Vec<Caller> {
        (0..clients).map(|client| self.caller(client)).collect()
    }

    /// The caller of a client that shares no connection with others.
    pub(crate) async fn separate_caller(&self, cluster: &Cluster, client: usize) -> anyhow::Result<Caller> {
        Ok(match self {
            Self::Meridian(_) => Self::open(Way::Meridian, cluster).await?.caller(client),
            Self::MeridianUnary(channels) => Self::MeridianUnary(channels.separate()?).caller(client),
            Self::Etcd(channels) => Self::Etcd(channels.separate()?).caller(client),
            Self::Valkey(_) | Self::ValkeyPipelined(_) => self.caller(client),
        })
    }

    /// The caller of one client.
    pub(crate) fn caller(&self, client: usize) -> Caller {
        match self {
            Self::Meridian(library) => Caller::Meridian(
                meridian::Rows { client: library.clone(), keyspace: library.keyspace(meridian::KEYSPACE) },
                library.session(),
            ),
            Self::MeridianUnary(channels) => Caller::MeridianUnary(meridian::Unary::new(channels, client)),
            Self::Etcd(channels) => Caller::Etcd(etcd::Unary::new(channels, client)),
            Self::Valkey(addresses) => Caller::Valkey(valkey::Caller::with_own_connections(addresses, client)),
            Self::ValkeyPipelined(pipelines) => Caller::Valkey(valkey::Caller::with_pipelines(pipelines, client)),
        }
    }
}

/// What one client uses to send requests.
pub(crate) enum Caller {
    Meridian(meridian::Rows, ::meridian::client::Session),
    MeridianUnary(meridian::Unary),
    Etcd(etcd::Unary),
    Valkey(valkey::Caller),
}

impl Caller {
    pub(crate) async fn put(&mut self, key: Bytes, value: Bytes) -> anyhow::Result<()> {
        match self {
            Self::Meridian(rows, _) => Ok(rows.keyspace.put(key, value).await.map(drop)?),
            Self::MeridianUnary(unary) => unary.put(key, value).await,
            Self::Etcd(unary) => unary.put(key, value).await,
            Self::Valkey(valkey) => valkey.put(&key, &value).await,
        }
    }

    /// Returns whether the row exists.
    pub(crate) async fn get(&mut self, key: Bytes, level: Level) -> anyhow::Result<bool> {
        match self {
            Self::Meridian(rows, session) => meridian::get(&rows.keyspace, session, key, level).await,
            Self::MeridianUnary(unary) => unary.get(key, level).await,
            Self::Etcd(unary) => unary.get(key, level).await,
            Self::Valkey(valkey) => valkey.get(&key, level).await,
        }
    }

    /// Writes the first row if both exist, in one request.
    pub(crate) async fn transact(&mut self, keys: [Bytes; 2], value: Bytes) -> anyhow::Result<()> {
        match self {
            Self::Meridian(rows, _) => meridian::transact(rows, keys, value).await,
            Self::MeridianUnary(unary) => unary.transact(keys, value).await,
            Self::Etcd(unary) => unary.transact(keys, value).await,
            Self::Valkey(_) => anyhow::bail!("it has no such transactions"),
        }
    }

    /// Reads a row and writes it, until nobody else has changed it meanwhile.
    pub(crate) async fn update(&mut self, key: Bytes, value: Bytes) -> anyhow::Result<()> {
        match self {
            Self::Meridian(rows, _) => meridian::update(rows, key, value).await,
            Self::MeridianUnary(unary) => unary.update(key, value).await,
            Self::Etcd(unary) => unary.update(&[key], value).await,
            Self::Valkey(_) => anyhow::bail!("it has no such transactions"),
        }
    }

    /// Reads two rows and writes both, until nobody else has changed one meanwhile.
    pub(crate) async fn transfer(&mut self, keys: [Bytes; 2], value: Bytes) -> anyhow::Result<()> {
        match self {
            Self::Meridian(rows, _) => meridian::transfer(rows, keys, value).await,
            Self::Etcd(unary) => unary.update(&keys, value).await,
            Self::MeridianUnary(_) | Self::Valkey(_) => {
                anyhow::bail!("it is not measured with transfers")
            }
        }
    }

    /// Reads at most `limit` rows of a range, linearizably. Returns their number.
    pub(crate) async fn scan(&mut self, form: ScanKind, range: (Bytes, Bytes), limit: u32) -> anyhow::Result<u64> {
        match self {
            Self::Meridian(rows, _) => meridian::scan(&rows.keyspace, form, range, limit).await,
            Self::MeridianUnary(unary) => unary.scan(form, range, limit).await,
            Self::Etcd(unary) => unary.scan(form, range, limit).await,
            Self::Valkey(valkey) => valkey.scan(&range.0, limit).await,
        }
    }

    /// The number of rows before a key.
    pub(crate) async fn rank(&mut self, key: Bytes) -> anyhow::Result<u64> {
        match self {
            Self::Valkey(valkey) => valkey.rank(&key).await,
            _ => self.scan(ScanKind::Count, (key_of(0), key), 0).await,
        }
    }

    /// Reads the page of rows at an offset. Returns their keys, which Valkey's values follow.
    pub(crate) async fn page(&mut self, offset: u64) -> anyhow::Result<Vec<Bytes>> {
        match self {
            Self::Meridian(rows, _) => meridian::page(&rows.keyspace, offset).await,
            Self::MeridianUnary(unary) => unary.page(offset).await,
            Self::Etcd(unary) => unary.page(offset).await,
            Self::Valkey(valkey) => valkey.page(offset).await,
        }
    }

    /// Reads all rows with these numbers, in large pages. Adds their number to `seen` as they arrive.
    pub(crate) async fn scan_long(&mut self, numbers: Range<u64>, seen: &AtomicU64) -> anyhow::Result<()> {
        match self {
            Self::Meridian(rows, _) => meridian::scan_long(&rows.keyspace, numbers, seen).await,
            Self::MeridianUnary(unary) => unary.scan_long(numbers, seen).await,
            Self::Etcd(unary) => unary.scan_long(numbers, seen).await,
            Self::Valkey(_) => anyhow::bail!("there are no ranges over its keys"),
        }
    }

    /// Writes many rows with few requests.
    pub(crate) async fn put_many(&mut self, rows: Vec<(Bytes, Bytes)>) -> anyhow::Result<()> {
        match self {
            Self::Meridian(library, _) => meridian::put_many(&library.keyspace, rows).await,
            Self::MeridianUnary(_) => anyhow::bail!("Meridian is filled through the library"),
            Self::Etcd(unary) => unary.put_many(rows).await,
            Self::Valkey(valkey) => valkey.put_many(&rows).await,
        }
    }
}
