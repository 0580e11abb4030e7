//! An old node equals a young one: memory, disk and a start depend on the rows that exist, not on what has happened.
//!
//! Each test fills a cluster and measures it. It then runs [churns](churns::ALL), which leave the same rows behind, and lets the
//! cluster rest. It compares the measures, restarts a node, and compares the peak of the start with the running node.
//!
//! | module | what it is |
//! |---|---|
//! | `churns` | the table of events, with the exceptions |
//! | `measure` | what is compared, and by which rule |
//! | `simulated` | runs in virtual time, in which hours pass; they count the live heap |
//! | `real_clock` | runs with real processes; they read resident memory and files |

mod churns;
mod measure;
mod real_clock;
mod simulated;

use futures_util::TryStreamExt as _;
use meridian::{
    client::{Client, Keyspace},
    proto::v1,
};
use std::{net::SocketAddr, time::Duration};

/// The keyspace with the rows that stay.
const KEYSPACE: &str = "rows";
const ROWS: u64 = 1_024;
const VALUE: [u8; 200] = [b'v'; 200];
/// The deadline of calls. It is long, so that no test depends on the speed of the machine.
const DEADLINE: Duration = Duration::from_secs(60);

/// The nodes of a cluster under test.
#[tonic::async_trait(?Send)]
trait Nodes {
    fn addresses(&self) -> Vec<String>;

    /// The first node's port for etcd's API.
    fn etcd_address(&self) -> SocketAddr;

    /// Stops the last node, starts it again, and waits until the cluster is healthy.
    async fn restart(&mut self);

    /// Kills the last node, lets an empty one take its place, and waits until the cluster is healthy.
    async fn replace(&mut self);

    async fn client(&self) -> Client {
        Client::builder(self.addresses()).deadline(DEADLINE).connect_deadline(DEADLINE).connect().await.unwrap()
    }

    /// The keyspace with the rows, through a new client.
    async fn rows(&self) -> Keyspace {
        self.client().await.keyspace(KEYSPACE)
    }
}

/// The key of a row that stays. Consecutive events get keys in different partitions.
fn key(event: u64) -> String {
    format!("{:04}", event * 37 % ROWS)
}

/// Creates the keyspace with this many partitions, and its rows.
async fn fill(nodes: &dyn Nodes, partitions: u64) {
    let split_at = (1..partitions).map(|place| format!("{:04}", place * ROWS / partitions).into()).collect();
    let create = v1::CreateKeyspaceRequest { name: KEYSPACE.into(), split_at, ..Default::default() };
    nodes.client().await.admin().create_keyspace(create).await.unwrap();
    write_rows(&nodes.rows().await, &VALUE).await;
}

/// Gives all rows this value.
async fn write_rows(rows: &Keyspace, value: &[u8]) {
    for first in (0..ROWS).step_by(128) {
        let batch =
            (first..first + 128).fold(rows.batch(), |batch, row| batch.put(format!("{row:04}"), value.to_vec()));
        batch.await.unwrap();
    }
}

/// Checks that the cluster has the rows of [`fill`], and no others.
async fn assert_same_rows(nodes: &dyn Nodes) {
    let rows: Vec<_> = nodes.rows().await.scan(..).rows().try_collect().await.unwrap();
    assert_eq!(rows.len() as u64, ROWS);
    assert!(rows.iter().all(|row| row.value == VALUE[..]));
}
