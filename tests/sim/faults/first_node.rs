//! The node that gives a client its map is disconnected from the other nodes, or frozen, while those change the map.
//!
//! A client that reaches a quorum must get answers, whichever node it asked first. Like all progress, that can only be demanded
//! without other faults. So this comes at the end of a plan with servers.

use crate::{
    faults::{Way, slow::members},
    gateways::connect,
    plan::{Plan, stream},
    verdict::{Failure, Failures},
    world::World,
};
use futures_util::future::join_all;
use meridian_base::error::{Error, ErrorKind};
use meridian_client::Client;
use meridian_proto::{
    op::{Answer, Op},
    v1::{self, Consistency},
};
use rand::RngExt as _;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const KEYSPACE: &str = "first";
const SPLIT_KEY: &str = "m";
/// A key of the right partition.
const KEY: &str = "x";
/// The other nodes notice the loss, and elect new leaders.
const ELECTED_AFTER: Duration = Duration::from_millis(2_500);
/// Pause before a client repeats a call.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// What happens to a client's first node, and to the map meanwhile.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct FirstNodeLost {
    /// Its position among the members of the cluster.
    pub(crate) member: usize,
    /// Which of its messages to and from other nodes are lost. `None`: it is frozen.
    pub(crate) way: Option<Way>,
    pub(crate) change: MapChange,
}

/// How the row gets into a partition that the first node does not know.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum MapChange {
    Split,
    Merge,
    Create,
}

/// The calls that must work. Each has a client of its own, so that none gains from the search of another.
#[derive(Clone, Copy, Debug)]
enum Probe {
    Get(Consistency),
    Put,
    Count,
    Lease,
    ListPartitions,
}

impl FirstNodeLost {
    pub(crate) const WAYS: [Option<Way>; 4] = [None, Some(Way::Both), Some(Way::To), Some(Way::From)];
    pub(crate) const CHANGES: [MapChange; 3] = [MapChange::Split, MapChange::Merge, MapChange::Create];

    pub(crate) fn of(plan: &Plan) -> Option<Self> {
        let rng = &mut stream(plan.seed, "first node");
        let drawn = Self {
            member: rng.random_range(0..8),
            way: Self::WAYS[rng.random_range(0..Self::WAYS.len())],
            change: Self::CHANGES[rng.random_range(0..Self::CHANGES.len())],
        };
        // A spell leaves links and disks slow.
        (plan.servers && plan.spell.is_none()).then_some(drawn)
    }

    /// Causes the fault, which stays. Demands that each call is answered `within` this time.
    pub(crate) async fn run(self, world: &World, within: Duration, failures: &Failures) {
        let mut nodes = members(world);
        let first = self.member % nodes.len();
        nodes.rotate_left(first);
        if nodes.len() < 3 {
            return;
        }

        let operator = connect(world, &nodes[1..]).await;
        let mut probes = vec![Probe::Put, Probe::Count, Probe::Lease, Probe::ListPartitions];
        probes.extend([Consistency::Linearizable, Consistency::Lease, Consistency::Eventual].map(Probe::Get));
        let clients = join_all(probes.iter().map(|_| connect(world, &nodes))).await;

        // The cluster that the run has left may need the first node for a quorum.
        if let Err(error) = self.change_without(world, nodes[0], &operator).await {
            return world.note(format_args!("{self:?} is not judged: {error}"));
        }

        let answers = join_all(probes.iter().zip(&clients).map(|(probe, client)| probe.insist(client, within))).await;
        for (probe, answer) in probes.iter().zip(answers) {
            if let Err(error) = answer {
                let kind = if error.kind() == ErrorKind::KeyspaceUnknown { "keyspace-denied" } else { "locked-out" };
                failures.add(Failure::new(kind, format!("{self:?}: {probe:?}: {error}")));
            }
        }
        world.count("first-node/judged");
    }

    /// Takes the first node away, changes the map, and shows that a client of the other nodes gets answers.
    async fn change_without(self, world: &World, first: u64, operator: &Client) -> Result<(), Error> {
        let admin = operator.admin();
        let create =
            || admin.create_keyspace(v1::CreateKeyspaceRequest { name: KEYSPACE.into(), ..Default::default() });
        let at = v1::SplitPartitionRequest { keyspace: KEYSPACE.into(), partition: 0, at: SPLIT_KEY.into() };
        let mut left = 0;
        if self.change != MapChange::Create {
            create().await?;
        }
        if self.change == MapChange::Merge {
            left = admin.split_partition(at.clone()).await?.partition;
        }

        match self.way {
            Some(way) => world.isolate(first, way),
            None => world.life(first).expect("it runs").scope.pause(),
        }
        sleep(ELECTED_AFTER).await;

        match self.change {
            MapChange::Create => create().await.map(drop)?,
            MapChange::Split => admin.split_partition(at).await.map(drop)?,
            MapChange::Merge => admin.merge_partition(left, 0).await.map(drop)?,
        }
        for probe in [Probe::Lease, Probe::Put] {
            probe.insist(operator, 2 * ELECTED_AFTER).await?;
        }
        Ok(())
    }
}

impl Probe {
    /// Repeats the call after errors that may pass.
    async fn insist(self, client: &Client, within: Duration) -> Result<(), Error> {
        let deadline = Instant::now() + within;
        loop {
            match self.call(client, deadline).await {
                Err(error) if error.is_retryable() && Instant::now() + RETRY_PAUSE < deadline => {
                    sleep(RETRY_PAUSE).await
                }
                ended => return ended,
            }
        }
    }

    async fn call(self, client: &Client, deadline: Instant) -> Result<(), Error> {
        let keyspace = KEYSPACE.to_owned();
        let mut op = match self {
            Self::Get(level) => {
                let options = Some(v1::ReadOptions { consistency: level.into(), ..Default::default() });
                Op::Get(v1::GetRequest { keyspace, key: KEY.into(), options })
            }
            Self::Put => Op::Put(v1::PutRequest { keyspace, key: KEY.into(), ..Default::default() }),
            Self::Count => Op::Count(v1::CountRequest { keyspace, ..Default::default() }),
            Self::Lease => {
                let grant = v1::LeaseRequest { id: 0, ttl_ms: 60_000, revoke: false };
                return Ok(client.lease_call(grant, deadline).await.map(drop)?);
            }
            Self::ListPartitions => {
                let admin = client.admin().within(deadline - Instant::now());
                return Ok(admin.partitions(KEYSPACE).await.map(drop)?);
            }
        };

        match (self, client.route(&mut op, deadline).await?) {
            (Self::Get(Consistency::Eventual), _) => {}
            (_, Answer::Get(reply)) => assert!(reply.found, "{self:?} finds the row"),
            (_, Answer::Count(reply)) => assert_eq!(reply.count, 1),
            _ => {}
        }
        Ok(())
    }
}
