//! The certificates of this node, and whether its cluster accepts only encrypted connections.
//!
//! The placement driver knows whether the cluster requires TLS, and every node learns it with the map. A cluster that is
//! formed by a node with `tls.dir` requires TLS from the beginning; `meridian cluster encrypt` changes other clusters.
//!
//! Invariant: a process with `tls.dir` and without a map uses only encrypted connections.

use crate::{Process, StartError};
use futures_util::future::join_all;
use meridian_base::error::{Error, ErrorKind};
use meridian_env::Clock;
use meridian_node::{
    Node,
    config::{NodeConfig, SettingError},
    identity::DataDir,
    map_where,
};
use meridian_placement::{self as placement, Command, Map, Reply};
use meridian_proto::{
    internal::{PlainClientsRequest, internode_client::InternodeClient},
    v1,
};
use meridian_tls::Certificates;
use meridian_transport::security::Security;
use std::{path::PathBuf, sync::Arc, time::Duration};
use tokio::time::{Instant, timeout};

/// How long a node waits for the others before it lets the cluster require TLS.
const ASK_MAX: Duration = Duration::from_secs(2);
/// Most addresses of clients that an error names.
const CLIENTS_SHOWN: usize = 10;

/// This file is in the data directory from the time when the node has a wildcard certificate until no node has one.
pub(crate) const WILDCARDS_FILE: &str = "WILDCARDS";

/// Reads the certificates that the configuration names.
pub(crate) fn open(
    config: &NodeConfig,
    clock: Arc<dyn Clock>,
    data: Option<&DataDir>,
) -> Result<Arc<Security>, StartError> {
    let fault = |message| StartError::Config(vec![SettingError { setting: "tls.dir".to_owned(), message }]);
    let read = |folder: &PathBuf| Certificates::of_node(folder.clone(), &config.tls_name, clock);
    let certificates = config.tls_dir.as_ref().map(read).transpose().map_err(fault)?;
    if let Some(certificates) = &certificates {
        let had_wildcard = data.is_some_and(|data| data.join(WILDCARDS_FILE).exists());
        certificates.accept_wildcards(had_wildcard || config.tls_accept_wildcards);
    }
    // The start deals with a map that cannot be read.
    let has_map = data.is_some_and(|data| matches!(data.map(), Ok(Some(_))));
    let requires_tls = certificates.is_some() && !has_map;
    Ok(Arc::new(Security::new(certificates, requires_tls)))
}

impl Process {
    /// Lets the cluster accept only encrypted connections from now on.
    pub(crate) async fn require_tls(
        &self,
        request: v1::RequireTlsRequest,
        deadline: Instant,
    ) -> Result<v1::RequireTlsReply, Error> {
        let running = self.running()?;
        let node = running.responder.node();
        if !request.anyway && !node.routing().map().requires_tls() {
            let obstacles = self.obstacles(node).await;
            if !obstacles.is_empty() {
                let message =
                    format!("not all nodes and clients can use encrypted connections yet: {}", obstacles.join("; "));
                return Err(Error::field("anyway", message));
            }
        }
        let changed = match node.driver().execute(&Command::RequireTls, deadline).await? {
            Reply::Reported { changed } => changed,
            other => return Err(Error::new(ErrorKind::Internal, format!("the placement driver answered {other:?}"))),
        };
        map_where(node, deadline, Map::requires_tls).await;
        if changed {
            tracing::info!("the cluster accepts only encrypted connections from now on");
        }
        Ok(v1::RequireTlsReply { changed })
    }

    /// Nodes and clients that would no longer reach the cluster.
    async fn obstacles(&self, node: &Node) -> Vec<String> {
        let map = node.routing().map();
        let present = map.nodes().values().filter(|other| other.standing.is_present());
        let found = join_all(present.map(|other| self.obstacles_of(node, other))).await;
        found.into_iter().flatten().collect()
    }

    async fn obstacles_of(&self, node: &Node, other: &placement::Node) -> Vec<String> {
        let id = other.id;
        let (has_certificate, plain_clients) = if id == node.id() {
            let plain_clients = self.security.plain_clients().iter().map(ToString::to_string).collect();
            (self.security.certificates().is_some(), self.security.has_plain_clients().then_some(plain_clients))
        } else {
            match timeout(ASK_MAX, self.ask_about_tls(&other.address)).await {
                Ok(Ok(answer)) => answer,
                _ => return vec![format!("{id} is out of contact")],
            }
        };
        let certificate = (!has_certificate).then(|| format!("{id} has no certificate: start it with --tls"));
        let clients = plain_clients.map(|clients| {
            let shown = clients.iter().take(CLIENTS_SHOWN).map(String::as_str).collect::<Vec<_>>().join(", ");
            let more = if clients.len() > CLIENTS_SHOWN { ", …" } else { "" };
            let from = if clients.is_empty() { "" } else { ", from " };
            format!("clients were connected to {id} without TLS in the last minute{from}{shown}{more}")
        });
        certificate.into_iter().chain(clients).collect()
    }

    /// Asks the node at `address` whether it has a certificate, and which clients were connected to it without TLS in the
    /// last minute. `None`: none.
    async fn ask_about_tls(&self, address: &str) -> Result<(bool, Option<Vec<String>>), Error> {
        let status = self.status_at(address).await?;
        if !status.has_plain_clients {
            return Ok((status.has_certificate, None));
        }
        let named = InternodeClient::new(self.channel(address).await?).plain_clients(PlainClientsRequest {}).await;
        // The addresses are only a help. If the call fails, the clients must be reported all the same.
        let addresses = named.map(|reply| reply.into_inner().addresses).unwrap_or_default();
        Ok((status.has_certificate, Some(addresses)))
    }
}
