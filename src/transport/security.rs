//! Decides which connections between nodes are encrypted.
//!
//! | the node | calls other nodes | accepts |
//! |---|---|---|
//! | has no certificate | plainly | plain connections |
//! | has one, in a cluster that also accepts plain connections | with TLS; plainly if the other end does not speak TLS | both |
//! | has one, in a cluster that requires TLS | with TLS | encrypted connections |
//! | has none, in a cluster that requires TLS | not at all | none: it has to be started with `--tls` |
//!
//! Invariant: in a cluster that requires TLS, nothing is sent on a plain connection, and nothing that comes on one is
//! read beyond its first byte.

use meridian_env::{names, net, race::Race};
use meridian_tls::{Accepted, Certificates, Protocol, Stream, speaks_no_tls};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};
use tokio::{sync::watch, time::Instant};

/// How long one attempt to connect waits for a look-up. A later answer serves the next attempt.
const LOOK_UP_MAX: Duration = Duration::from_secs(1);
/// How long a client that has left still counts as one that uses plain connections.
const PLAIN_FOR: Duration = Duration::from_secs(60);
/// Most addresses of such clients that a node remembers. All others count as one without an address.
const PLAIN_CLIENTS_MAX: usize = 1_000;

/// What is wrong with a node without certificates in a cluster that requires TLS.
pub const NO_CERTIFICATE: &str = "this cluster accepts only encrypted connections: start this node with --tls";

/// The certificates of a node, and whether its cluster requires TLS.
#[derive(Debug)]
pub struct Security {
    certificates: Option<Arc<Certificates>>,
    requires_tls: watch::Sender<bool>,
    plain_clients: Mutex<PlainClients>,
}

/// Clients without TLS, by address.
type PlainClients = BTreeMap<Option<IpAddr>, PlainClient>;

/// The connections of a client without TLS.
#[derive(Debug, Default)]
struct PlainClient {
    connected: usize,
    last_left: Option<Instant>,
}

impl PlainClient {
    /// Whether the client was connected in the last minute.
    fn counts(&self) -> bool {
        self.connected > 0 || self.last_left.is_some_and(|left| left.elapsed() < PLAIN_FOR)
    }
}

impl Default for Security {
    fn default() -> Self {
        Self::new(None, false)
    }
}

impl Security {
    /// For a node with these certificates, if it has any.
    #[must_use]
    pub fn new(certificates: Option<Arc<Certificates>>, requires_tls: bool) -> Self {
        Self { certificates, requires_tls: watch::Sender::new(requires_tls), plain_clients: Mutex::default() }
    }

    /// The certificates of this node.
    #[must_use]
    pub const fn certificates(&self) -> Option<&Arc<Certificates>> {
        self.certificates.as_ref()
    }

    /// Whether the cluster accepts only encrypted connections.
    #[must_use]
    pub fn requires_tls(&self) -> bool {
        *self.requires_tls.borrow()
    }

    /// Says whether the cluster accepts only encrypted connections. If it does, plain connections end now.
    pub fn set_requires_tls(&self, requires_tls: bool) {
        self.requires_tls.send_if_modified(|before| std::mem::replace(before, requires_tls) != requires_tls);
    }

    /// Returns when the cluster accepts only encrypted connections.
    pub async fn tls_required(&self) {
        let mut changes = self.requires_tls.subscribe();
        // This cannot fail, because the sender exists as long as `self`.
        drop(changes.wait_for(|requires_tls| *requires_tls).await);
    }

    /// Uses a plain connection, for as long as the cluster accepts such connections. `None`: it no longer does.
    pub async fn while_plain<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            done = work => Some(done),
            () = self.tls_required() => None,
        }
    }

    /// Counts a connection without TLS from this address until the result is dropped.
    pub fn count_plain_client(&self, from: Option<IpAddr>) -> impl Drop + '_ {
        struct Connected<'a>(&'a Security, Option<IpAddr>);
        impl Drop for Connected<'_> {
            fn drop(&mut self) {
                if let Some(client) = self.0.plain_clients.lock().get_mut(&self.1) {
                    (client.connected, client.last_left) = (client.connected - 1, Some(Instant::now()));
                }
            }
        }
        let mut clients = self.plain_clients.lock();
        clients.retain(|_, client| client.counts());
        let from = from.filter(|from| clients.len() < PLAIN_CLIENTS_MAX || clients.contains_key(&Some(*from)));
        clients.entry(from).or_default().connected += 1;
        Connected(self, from)
    }

    /// Whether a client was connected without TLS in the last minute.
    #[must_use]
    pub fn has_plain_clients(&self) -> bool {
        self.plain_clients.lock().values().any(PlainClient::counts)
    }

    /// The addresses of the clients that were connected without TLS in the last minute.
    #[must_use]
    pub fn plain_clients(&self) -> Vec<IpAddr> {
        let clients = self.plain_clients.lock();
        clients.iter().filter(|(_, client)| client.counts()).filter_map(|(from, _)| *from).collect()
    }

    /// Connects to the node at `address`, through the proxy at `via` if that is another address.
    ///
    /// # Errors
    /// Why there is no connection.
    pub async fn connect(&self, address: &str, via: &str, protocol: Protocol) -> io::Result<Stream> {
        let found = names::of_nodes().addresses(via, LOOK_UP_MAX).await?;
        let connected = Race::new(found, |at| self.connect_at(address, at, protocol)).first().await;
        connected.map_err(|errors| {
            let says_more = |error: &io::Error| error.raw_os_error().is_none();
            let error = errors.into_iter().max_by_key(says_more).expect("a name has an address");
            let text = error.to_string();
            io::Error::new(
                error.kind(),
                names::of_nodes().explain(via, text.split(" (os error").next().unwrap_or_default()),
            )
        })
    }

    /// The same through one IP address.
    pub(crate) async fn connect_at(&self, address: &str, via: SocketAddr, protocol: Protocol) -> io::Result<Stream> {
        match &self.certificates {
            Some(certificates) => {
                match certificates.connect(open(via).await?, address, protocol).await {
                    // The node was started without `--tls`.
                    Err(error) if speaks_no_tls(&error) && !self.requires_tls() => {}
                    connected => return connected,
                }
            }
            None if self.requires_tls() => return Err(io::Error::other(NO_CERTIFICATE)),
            None => {}
        }
        Ok(Stream::Plain(open(via).await?))
    }

    /// Accepts a connection whose first byte says that it is encrypted.
    ///
    /// # Errors
    /// Why it is refused.
    pub async fn accept(&self, stream: net::Stream) -> io::Result<Accepted> {
        match &self.certificates {
            Some(certificates) => certificates.accept(stream).await,
            None => Err(io::Error::other("this node was started without --tls")),
        }
    }
}

async fn open(address: SocketAddr) -> io::Result<net::Stream> {
    let stream = net::Stream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::sleep;

    #[tokio::test(start_paused = true)]
    async fn plain_clients_count_for_another_minute() {
        let security = Security::default();
        assert!(!security.has_plain_clients());
        let here = Some(IpAddr::from([127, 0, 0, 1]));
        let clients = [security.count_plain_client(here), security.count_plain_client(None)];
        sleep(PLAIN_FOR * 2).await;
        assert!(security.has_plain_clients());
        assert_eq!(security.plain_clients(), Vec::from_iter(here));
        drop(clients);
        sleep(PLAIN_FOR / 2).await;
        assert!(security.has_plain_clients());
        sleep(PLAIN_FOR / 2).await;
        assert!(!security.has_plain_clients() && security.plain_clients().is_empty());
    }

    #[tokio::test]
    async fn a_node_remembers_a_limited_number_of_plain_clients() {
        let security = Security::default();
        let address = |n: usize| Some(IpAddr::from((n as u128).to_be_bytes()));
        let clients: Vec<_> = (0..2 * PLAIN_CLIENTS_MAX).map(|n| security.count_plain_client(address(n))).collect();
        assert_eq!(security.plain_clients().len(), PLAIN_CLIENTS_MAX);
        drop(clients);
        assert!(security.has_plain_clients());
    }

    #[tokio::test]
    async fn plain_connections_end_when_tls_is_required() {
        let security = Security::default();
        assert_eq!(security.while_plain(async { 1 }).await, Some(1));
        let (ended, ()) = tokio::join!(security.while_plain(std::future::pending::<()>()), async {
            security.set_requires_tls(true);
        });
        assert_eq!(ended, None);
    }
}
