//! Counts refused connections, and logs them at a limited rate.
//!
//! Each pair of host and reason gets a line of its own, so that one noisy client hides no other.

use meridian_telemetry as telemetry;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};
use tokio::time::Instant;

/// Time between two lines about the same host and reason.
const LOG_EVERY: Duration = Duration::from_secs(10);
/// Most lines within that time.
const LINES_MAX: usize = 10;

/// One for the process, as its log and its metrics are.
static LOGGED: Mutex<Logged> = Mutex::new(Logged(BTreeMap::new()));

/// When the latest lines were written.
struct Logged(BTreeMap<(Option<IpAddr>, String), Instant>);

impl Logged {
    fn admit(&mut self, host: Option<IpAddr>, reason: &str) -> bool {
        self.0.retain(|_, at| at.elapsed() < LOG_EVERY);
        let key = (host, reason.to_owned());
        let is_admitted = self.0.len() < LINES_MAX && !self.0.contains_key(&key);
        if is_admitted {
            self.0.insert(key, Instant::now());
        }
        is_admitted
    }
}

fn note(kind: &'static str, from: Option<SocketAddr>, reason: &str) {
    metrics::counter!(telemetry::CONNECTIONS_REFUSED_TOTAL, "kind" => kind).increment(1);
    if LOGGED.lock().admit(from.map(|from| from.ip()), reason) {
        tracing::warn!(from = from.map(tracing::field::display), "a connection was refused: {reason}");
    }
}

/// Notes a TLS handshake that has failed, unless the client has just left, as health checks do.
pub(crate) fn handshake(from: Option<SocketAddr>, error: &io::Error) {
    if !meridian_tls::has_left(error) {
        note("handshake", from, &format!("TLS with this client: {error}"));
    }
}

/// Notes a client that speaks TLS to a node without a certificate.
pub(crate) fn no_certificate(from: Option<SocketAddr>) {
    note("handshake", from, "it is encrypted, and this node was started without --tls");
}

/// Notes a plain connection to a cluster that requires TLS.
pub(crate) fn plain(from: Option<SocketAddr>) {
    note("plain", from, "it is plain, and this cluster requires TLS");
}

/// Notes a connection for which there is no room.
pub(crate) fn descriptors(from: Option<SocketAddr>, cause: &str) {
    note("descriptors", from, &format!("{cause}; close some, or allow more open files (ulimit -n, LimitNOFILE=)"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn lines_are_limited_for_each_host_and_reason_and_in_all() {
        let mut logged = Logged(BTreeMap::new());
        assert_eq!(["a", "a", "b"].map(|reason| logged.admit(None, reason)), [true, false, true]);
        assert_eq!((0..99).filter(|n| logged.admit(Some([127, 0, 0, *n].into()), "a")).count(), LINES_MAX - 2);
        tokio::time::advance(LOG_EVERY).await;
        assert!(logged.admit(None, "a"));
    }
}
