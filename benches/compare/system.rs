//! The systems that are compared, and the clients through which they are used.
//!
//! Every system has three replicas, stores its data on the same disk, and syncs a write before it answers it.

use crate::{
    etcd, meridian,
    process::{Servers, free_addresses},
    redis,
    shared::{Channels, Elections, Level, Nodes, REPLICAS, ScanKind, ready},
};
use anyhow::Context as _;
use bytes::Bytes;
use std::{
    ops::Range,
    path::{Path, PathBuf},
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

/// A system.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum System {
    Meridian,
    /// Meridian with etcd's API.
    MeridianEtcd,
    Etcd,
    Redis,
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
    /// Redis Cluster through connections of each client's own
    Redis,
}

impl System {
    pub(crate) const ALL: [Self; 4] = [Self::Meridian, Self::MeridianEtcd, Self::Etcd, Self::Redis];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Meridian => "Meridian",
            Self::MeridianEtcd => "Meridian-etcd",
            Self::Etcd => "etcd",
            Self::Redis => "Redis",
        }
    }

    /// The command that installs it.
    pub(crate) const fn install(self) -> &'static str {
        match self {
            Self::Meridian | Self::MeridianEtcd => "cargo build --release",
            Self::Etcd => "apt install etcd-server",
            Self::Redis => "apt install redis-server",
        }
    }

    /// The way through which it is filled.
    pub(crate) const fn filler(self) -> Way {
        match self {
            Self::Meridian => Way::Meridian,
            Self::MeridianEtcd => Way::MeridianEtcd,
            Self::Etcd => Way::Etcd,
            Self::Redis => Way::Redis,
        }
    }

    /// Starts the system with its data in `dir`, and waits until it is ready.
    pub(crate) async fn start(
        self,
        program: &Path,
        dir: &Path,
        (partitions, rows): (u64, u64),
        elections: Elections,
    ) -> anyhow::Result<Cluster> {
        let dir = dir.join(self.name());
        std::fs::create_dir(&dir).with_context(|| format!("creating {}", dir.display()))?;
        let Nodes { servers, addresses } = match self {
            Self::Meridian => meridian::start(program, &dir, (partitions, rows), elections, &[]).await?,
            Self::MeridianEtcd => {
                let addresses = free_addresses(REPLICAS)?;
                let mut servers = meridian::start(program, &dir, (1, rows), elections, &addresses).await?.servers;
                let channels = Channels::new(&addresses)?;
                ready(&mut servers, async || etcd::leaders(&channels).await).await?;
                Nodes { servers, addresses }
            }
            Self::Etcd => etcd::start(program, &dir).await?,
            Self::Redis => redis::start(program, &dir, elections).await?,
        };
        Ok(Cluster { system: self, servers, addresses })
    }

    /// Fails unless all nodes take part.
    pub(crate) async fn is_whole(self, addresses: &[String]) -> anyhow::Result<()> {
        match self {
            Self::Meridian => meridian::is_whole(addresses).await,
            Self::Etcd | Self::MeridianEtcd => etcd::leaders(&Channels::new(addresses)?).await.map(drop),
            Self::Redis => redis::masters(addresses).await.map(drop),
        }
    }

    /// How long to measure after the leader was lost. With default settings Redis replaces a master after 15 to 23 s.
    pub(crate) const fn loss_patience(self) -> Duration {
        Duration::from_secs(match self {
            Self::Meridian | Self::MeridianEtcd | Self::Etcd => 10,
            Self::Redis => 30,
        })
    }

    pub(crate) fn program(self, meridian: &Path) -> PathBuf {
        match self {
            Self::Meridian | Self::MeridianEtcd => meridian.to_owned(),
            Self::Etcd => "etcd".into(),
            Self::Redis => "redis-server".into(),
        }
    }
}

impl Way {
    pub(crate) const fn system(self) -> System {
        match self {
            Self::Meridian | Self::MeridianUnary => System::Meridian,
            Self::MeridianEtcd => System::MeridianEtcd,
            Self::Etcd => System::Etcd,
            Self::Redis => System::Redis,
        }
    }

    /// Its name in tables and charts.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Meridian => "Meridian, library",
            Self::MeridianUnary => "Meridian, unary gRPC",
            Self::MeridianEtcd => "Meridian, etcd's API",
            Self::Etcd => "etcd",
            Self::Redis => "Redis (weaker)",
        }
    }

    pub(crate) const fn can_read(self, level: Level) -> bool {
        matches!(level, Level::Linearizable | Level::Eventual) || matches!(self.system(), System::Meridian)
    }

    /// Whether the system has transactions that compare and write rows.
    pub(crate) const fn can_transact(self) -> bool {
        self.can_scan()
    }

    /// Whether the system has range queries.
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

impl Cluster {
    /// Index of the node that leads. If the system has several groups, that of the first group.
    pub(crate) async fn leader(&self) -> anyhow::Result<usize> {
        let leaders = match self.system {
            System::Meridian => meridian::leaders(&Channels::new(&self.addresses)?).await?,
            System::Etcd | System::MeridianEtcd => etcd::leaders(&Channels::new(&self.addresses)?).await?,
            System::Redis => return Ok(redis::masters(&self.addresses).await?[0]),
        };
        leaders.of(&[]).context("no node leads")
    }
}

/// Makes callers for one way.
pub(crate) enum Connector {
    Meridian(::meridian::client::Client),
    MeridianUnary(Channels),
    Etcd(Channels),
    Redis(Vec<String>),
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
            Way::Redis => Self::Redis(addresses),
        };
        connector.refresh_leaders().await?;
        Ok(connector)
    }

    /// Finds the current leaders, for callers that have to know them.
    pub(crate) async fn refresh_leaders(&mut self) -> anyhow::Result<()> {
        match self {
            Self::MeridianUnary(channels) => channels.leaders.store(Arc::new(meridian::leaders(channels).await?)),
            Self::Etcd(channels) => channels.leaders.store(Arc::new(etcd::leaders(channels).await?)),
            // These clients follow the redirections of the nodes.
            Self::Meridian(_) | Self::Redis(_) => {}
        }
        Ok(())
    }

    /// The callers of this many clients.
    pub(crate) fn callers(&self, clients: usize) -> Vec<Caller> {
        (0..clients).map(|client| self.caller(client)).collect()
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
            Self::Redis(addresses) => Caller::Redis(redis::Caller::new(addresses, client)),
        }
    }
}

/// What one client uses to send requests.
pub(crate) enum Caller {
    Meridian(meridian::Rows, ::meridian::client::Session),
    MeridianUnary(meridian::Unary),
    Etcd(etcd::Unary),
    Redis(redis::Caller),
}

impl Caller {
    pub(crate) async fn put(&mut self, key: Bytes, value: Bytes) -> anyhow::Result<()> {
        match self {
            Self::Meridian(rows, _) => Ok(rows.keyspace.put(key, value).await.map(drop)?),
            Self::MeridianUnary(unary) => unary.put(key, value).await,
            Self::Etcd(unary) => unary.put(key, value).await,
            Self::Redis(redis) => redis.put(&key, &value).await,
        }
    }

    /// Returns whether the row exists.
    pub(crate) async fn get(&mut self, key: Bytes, level: Level) -> anyhow::Result<bool> {
        match self {
            Self::Meridian(rows, session) => meridian::get(&rows.keyspace, session, key, level).await,
            Self::MeridianUnary(unary) => unary.get(key, level).await,
            Self::Etcd(unary) => unary.get(key, level).await,
            Self::Redis(redis) => redis.get(&key, level).await,
        }
    }

    /// Writes the first row if both exist, in one request.
    pub(crate) async fn transact(&mut self, keys: [Bytes; 2], value: Bytes) -> anyhow::Result<()> {
        match self {
            Self::Meridian(rows, _) => meridian::transact(rows, keys, value).await,
            Self::MeridianUnary(unary) => unary.transact(keys, value).await,
            Self::Etcd(unary) => unary.transact(keys, value).await,
            Self::Redis(_) => anyhow::bail!("it has no such transactions"),
        }
    }

    /// Reads a row and writes it, until nobody else has changed it meanwhile.
    pub(crate) async fn update(&mut self, key: Bytes, value: Bytes) -> anyhow::Result<()> {
        match self {
            Self::Meridian(rows, _) => meridian::update(rows, key, value).await,
            Self::MeridianUnary(unary) => unary.update(key, value).await,
            Self::Etcd(unary) => unary.update(&[key], value).await,
            Self::Redis(_) => anyhow::bail!("it has no such transactions"),
        }
    }

    /// Reads two rows and writes both, until nobody else has changed one meanwhile.
    pub(crate) async fn transfer(&mut self, keys: [Bytes; 2], value: Bytes) -> anyhow::Result<()> {
        match self {
            Self::Meridian(rows, _) => meridian::transfer(rows, keys, value).await,
            Self::Etcd(unary) => unary.update(&keys, value).await,
            Self::MeridianUnary(_) | Self::Redis(_) => {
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
            Self::Redis(_) => anyhow::bail!("there are no ranges over its keys"),
        }
    }

    /// Reads all rows with these numbers, in large pages. Adds their number to `seen` as they arrive.
    pub(crate) async fn scan_long(&mut self, numbers: Range<u64>, seen: &AtomicU64) -> anyhow::Result<()> {
        match self {
            Self::Meridian(rows, _) => meridian::scan_long(&rows.keyspace, numbers, seen).await,
            Self::MeridianUnary(unary) => unary.scan_long(numbers, seen).await,
            Self::Etcd(unary) => unary.scan_long(numbers, seen).await,
            Self::Redis(_) => anyhow::bail!("there are no ranges over its keys"),
        }
    }

    /// Whether it tries other nodes without [`Self::turn`].
    pub(crate) const fn finds_nodes_itself(&self) -> bool {
        matches!(self, Self::Meridian(..))
    }

    /// Sends the next requests to another node.
    pub(crate) fn turn(&mut self) {
        match self {
            Self::MeridianUnary(unary) => unary.choice.turn(),
            Self::Etcd(unary) => unary.choice.turn(),
            Self::Redis(redis) => redis.turn(),
            Self::Meridian(..) => {}
        }
    }

    /// Writes many rows with few requests.
    pub(crate) async fn put_many(&mut self, rows: Vec<(Bytes, Bytes)>) -> anyhow::Result<()> {
        match self {
            Self::Meridian(library, _) => meridian::put_many(&library.keyspace, rows).await,
            Self::MeridianUnary(_) => anyhow::bail!("Meridian is filled through the library"),
            Self::Etcd(unary) => unary.put_many(rows).await,
            Self::Redis(redis) => redis.put_many(&rows).await,
        }
    }
}
