//! What a backup needs of a cluster, and how the client library provides it.

mod nodes;

pub use nodes::Nodes;
pub(crate) use nodes::{insist, may_pass};

use super::{
    Missing, SavedQuota,
    manifest::{Binary, Shape},
};
use futures_util::future::{BoxFuture, try_join};
use meridian_base::{
    error::{Error, ErrorKind},
    key::{KeyspaceId, VERSION_COUNTER_BITS},
};
use meridian_client::Client;
use meridian_placement::{Map, backups::Part};
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use std::{collections::BTreeMap, time::Duration};

/// A cluster whose rows are copied. The simulation has its own, and so have the data directories of stopped nodes.
pub trait Cluster: Send + Sync {
    /// Executes an operation.
    fn execute(&self, op: Op) -> BoxFuture<'_, Result<Answer, Error>>;

    /// The id of the cluster, and the keyspaces that the user sees.
    fn describe(&self) -> BoxFuture<'_, Result<(String, Vec<Shape>), Error>>;

    /// The quotas that the user sees.
    fn quotas(&self) -> BoxFuture<'_, Result<Vec<SavedQuota>, Error>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }

    /// The revision that a restore must pass, for each store of etcd's API that the user sees. A store is left out if that is unknown.
    fn etcd_revisions(&self) -> BoxFuture<'_, BTreeMap<String, u64>> {
        Box::pin(async { BTreeMap::new() })
    }

    /// The rows that it knows to lack, in the keyspaces that the user sees.
    fn absent(&self) -> BoxFuture<'_, Result<Vec<Missing>, Error>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    /// Its nodes, if it runs. Without them, a backup knows nothing of partitions, and no changes can be followed.
    fn nodes(&self) -> Option<Nodes> {
        None
    }

    /// Its users.
    fn users(&self) -> BoxFuture<'_, Result<v1::ListUsersReply, Error>> {
        Box::pin(async { Ok(v1::ListUsersReply::default()) })
    }

    /// Whether the user has no right on a keyspace of this name. Such a user cannot tell whether it exists.
    fn is_denied<'a>(&'a self, _keyspace: &'a str) -> BoxFuture<'a, Result<bool, Error>> {
        Box::pin(async { Ok(false) })
    }

    /// Whether the nodes of another cluster answer at its addresses now.
    fn is_replaced(&self) -> BoxFuture<'_, bool> {
        Box::pin(async { false })
    }
}

impl Shape {
    /// The shape of a keyspace, with the partitions that it has in this map.
    #[must_use]
    pub fn of(keyspace: v1::Keyspace, map: &Map) -> Self {
        let partitions = map.partitions_of(KeyspaceId(keyspace.id));
        Self {
            id: keyspace.id,
            integers_below: (keyspace.keys() == v1::KeyKind::Integer).then_some(keyspace.max),
            is_hashed: keyspace.layout() == v1::Layout::Hashed,
            replicas: keyspace.replicas,
            history_ms: keyspace.history_ms,
            split_at: partitions.skip(1).map(|partition| Binary(partition.span.start.clone())).collect(),
            leaders_in: keyspace.leaders_in,
            name: keyspace.name,
        }
    }
}

/// The time of the cluster in milliseconds since 1970. The clock of this machine may be wrong.
pub(crate) async fn now_ms(cluster: &dyn Cluster) -> Result<u64, Error> {
    match cluster.execute(Op::OpenSession(v1::OpenSessionRequest {})).await? {
        Answer::OpenSession(session) => Ok(session.opened >> VERSION_COUNTER_BITS),
        _ => Err(mismatched()),
    }
}

pub(crate) fn mismatched() -> Error {
    Error::new(ErrorKind::Internal, "an answer does not match its request")
}

/// A cluster that is reached with the client library.
#[derive(Clone, Debug)]
pub struct Connected {
    /// The connection.
    pub client: Client,
    /// Most time for one request.
    pub deadline: Duration,
    /// How long a request is repeated while the cluster is busy, elects a leader or does not answer.
    pub patience: Duration,
}

impl Connected {
    /// Repeats an attempt after errors that may pass.
    pub(crate) async fn insist<T, E: Into<Error>, F: Future<Output = Result<T, E>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<T, Error> {
        insist(self.patience, attempt).await
    }
}

impl Cluster for Connected {
    fn absent(&self) -> BoxFuture<'_, Result<Vec<Missing>, Error>> {
        Box::pin(async move {
            let admin = self.client.admin().sharing_connection();
            let incomplete = self.insist(|| admin.incomplete_keyspaces()).await?;
            let map = self.client.router().routing().map();
            let mut absent = Vec::new();
            for keyspace in incomplete.into_iter().filter(|keyspace| !keyspace.is_usable) {
                for v1::KeyspacePart { start, end, is_of_hashes } in keyspace.parts {
                    absent.push(Missing::absent(&map, &keyspace.name, &Part { start, end, is_of_hashes }));
                }
            }
            Ok(absent)
        })
    }

    fn quotas(&self) -> BoxFuture<'_, Result<Vec<SavedQuota>, Error>> {
        Box::pin(async move {
            let admin = self.client.admin().sharing_connection();
            Ok(self.insist(|| admin.quotas()).await?.into_iter().map(SavedQuota::of).collect())
        })
    }

    fn etcd_revisions(&self) -> BoxFuture<'_, BTreeMap<String, u64>> {
        Box::pin(async move {
            // The rows are saved even if this call fails.
            let admin = self.client.admin().sharing_connection();
            let stores = self.insist(|| admin.etcd_stores()).await.unwrap_or_default();
            let revision_of = |store: v1::EtcdStore| {
                // The replicas may lag, or answer too late. The driver has noted each revision that the clock does not pass anyway.
                let told = store.figures.map(|figures| figures.revision);
                Some((store.keyspace, told.max(store.noted_revision)?))
            };
            stores.into_iter().filter_map(revision_of).collect()
        })
    }

    fn nodes(&self) -> Option<Nodes> {
        Some(Nodes::new(self.client.router().clone(), self.deadline, self.patience))
    }

    fn users(&self) -> BoxFuture<'_, Result<v1::ListUsersReply, Error>> {
        Box::pin(async move {
            let admin = self.client.admin();
            self.insist(|| admin.users_and_roles()).await
        })
    }

    fn is_denied<'a>(&'a self, keyspace: &'a str) -> BoxFuture<'a, Result<bool, Error>> {
        Box::pin(async move {
            let admin = self.client.admin();
            match self.insist(|| admin.partitions(keyspace)).await {
                Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(true),
                Err(error) if error.kind() != ErrorKind::KeyspaceUnknown => Err(error),
                _ => Ok(false),
            }
        })
    }

    fn is_replaced(&self) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let known = self.client.router().routing().map();
            match self.client.admin().status().await.map_err(Error::from) {
                Ok(status) => !status.cluster_id.is_empty() && status.cluster_id != known.cluster_id(),
                Err(error) => error.kind() == ErrorKind::ClusterMismatch,
            }
        })
    }

    fn execute(&self, op: Op) -> BoxFuture<'_, Result<Answer, Error>> {
        Box::pin(self.insist(move || self.client.run(op.clone(), self.deadline)))
    }

    fn describe(&self) -> BoxFuture<'_, Result<(String, Vec<Shape>), Error>> {
        Box::pin(async move {
            let admin = self.client.admin().sharing_connection();
            let listed = self.insist(|| async {
                let (keyspaces, status) = try_join(admin.keyspaces(), admin.status()).await?;
                let answering = status.cluster_id;
                if keyspaces.is_empty() && answering.is_empty() {
                    return Err(Error::new(
                        ErrorKind::NotInitialized,
                        "the node that answers is still forming a cluster",
                    ));
                }
                Ok((keyspaces, answering))
            });
            let ((keyspaces, answering), map) = (listed.await?, self.client.router().routing().map());
            // A proxy may drop the header that names the cluster. The rows of another one must not go into this target.
            if !answering.is_empty() && answering != map.cluster_id() {
                let message = format!("another cluster answers at these addresses now: {answering}");
                return Err(Error::new(ErrorKind::ClusterMismatch, message));
            }
            Ok((map.cluster_id().to_owned(), keyspaces.into_iter().map(|keyspace| Shape::of(keyspace, &map)).collect()))
        })
    }
}
