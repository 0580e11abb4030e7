//! Connections that outlive a command: the one that the lines of `meridian shell` share, and the last one of the process.

use meridian_client::Client;
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc};

/// The connection of the last command, for the next one. All clones share it.
#[derive(Clone, Default, Debug)]
pub struct Kept {
    connection: Arc<Mutex<Option<Connection>>>,
    /// The id of the cluster that has answered at each list of endpoints.
    clusters: Arc<Mutex<BTreeMap<Vec<String>, String>>>,
}

#[derive(Debug)]
struct Connection {
    made_with: Vec<String>,
    client: Client,
}

impl Kept {
    /// The connection, if it was made with these options.
    #[must_use]
    pub fn client(&self, made_with: &[String]) -> Option<Client> {
        let kept = self.connection.lock();
        kept.as_ref().filter(|kept| kept.made_with == made_with).map(|kept| kept.client.clone())
    }

    /// Keeps a connection that was made with these options, instead of the last one.
    pub fn keep(&self, endpoints: &[String], made_with: Vec<String>, client: Client) {
        self.clusters.lock().extend(client.cluster_id().map(|id| (endpoints.to_vec(), id)));
        *self.connection.lock() = Some(Connection { made_with, client });
    }

    /// The cluster of earlier commands with these endpoints. Later ones must not move to another unnoticed.
    #[must_use]
    pub fn cluster_at(&self, endpoints: &[String]) -> Option<String> {
        self.clusters.lock().get(endpoints).cloned()
    }

    /// Lets the next command connect again.
    pub fn forget(&self) {
        *self.connection.lock() = None;
    }
}

/// The client that was connected last. The process closes it before it ends. All clones share it.
#[derive(Clone, Default, Debug)]
pub struct LastClient(Arc<Mutex<Option<Client>>>);

impl LastClient {
    /// Notes a new client.
    pub fn set(&self, client: Client) {
        *self.0.lock() = Some(client);
    }

    /// Closes the client, if there is one.
    pub async fn close(&self) {
        let last = self.0.lock().take();
        if let Some(client) = last {
            client.close().await;
        }
    }
}
