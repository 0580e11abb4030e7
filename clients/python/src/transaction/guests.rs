//! Checks that the keyspaces of a transaction belong to its cluster.
//!
//! A keyspace can come from any client, and that client may not have connected yet. A write in a transaction cannot wait
//! for that. So the run remembers such clients, and checks them before each read and before its commit. It also remembers
//! a refused cluster, so that it writes nothing even if the function catches the error.

use crate::client::{Call, Cluster, Deadline, Link};
use meridian::{
    client::{Error, ErrorKind, Outcome},
    error,
};
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::time::sleep;

/// A client that connected before its cluster was formed is asked this often for the id.
const ASK_EVERY: Duration = Duration::from_millis(20);

/// The clusters that one run has used, and that are not known to be its own.
pub(super) struct Guests {
    own: Arc<Link>,
    deadline: Deadline,
    clusters: Mutex<Vec<Cluster>>,
}

impl Guests {
    pub(super) fn new(own: Arc<Link>, deadline: Deadline) -> Self {
        Self { own, deadline, clusters: Mutex::default() }
    }

    /// Notes that the run uses a keyspace of this cluster. Fails if that is known to be another one.
    pub(super) fn admit(&self, cluster: Cluster) -> Result<(), Error> {
        let admitted = match (&cluster, self.own.cluster_id()) {
            (Cluster::Known(id), Some(own)) if id == own => return Ok(()),
            (Cluster::Unknown(link), _) if Arc::ptr_eq(link, &self.own) => return Ok(()),
            (Cluster::Known(id), Some(own)) => Err(mismatch(id, own)),
            _ => Ok(()),
        };
        let mut clusters = self.clusters.lock();
        if !clusters.contains(&cluster) {
            clusters.push(cluster);
        }
        admitted
    }

    /// Waits until all clusters are known. Fails if one of them is not that of the transaction.
    pub(super) async fn check(&self) -> Result<(), Error> {
        let clusters = self.clusters.lock().clone();
        for cluster in &clusters {
            let own = self.id_of(&self.own).await?;
            let id = match cluster {
                Cluster::Known(id) => id,
                Cluster::Unknown(link) => self.id_of(link).await?,
            };
            if id != own {
                return Err(mismatch(id, own));
            }
        }
        Ok(())
    }

    async fn id_of<'a>(&self, link: &'a Arc<Link>) -> Result<&'a str, Error> {
        link.client(Call::write(Some(self.deadline.left()))).await?;
        loop {
            if let Some(id) = link.cluster_id() {
                return Ok(id);
            }
            if self.deadline.left().is_zero() {
                let message = "a keyspace of the transaction belongs to nodes that form no cluster yet";
                return Err(error::Error::new(ErrorKind::NotInitialized, message).outcome(Outcome::NotApplied).into());
            }
            sleep(ASK_EVERY).await;
        }
    }
}

fn mismatch(id: &str, own: &str) -> Error {
    let message = format!("the keyspace or lock belongs to the cluster {id}, and the transaction to the cluster {own}");
    let error = error::Error::new(ErrorKind::ClusterMismatch, message).with("next", "use a client of that cluster");
    error.outcome(Outcome::NotApplied).into()
}
