//! Remembers the certificates with which clients connect, so that the doctor can warn before one of them expires.
//!
//! A certificate is *in use* while a connection that showed it is open, and for [`UNUSED_AFTER`] afterwards. It is *replaced* when the
//! same address shows a later one with the same name. The address tells apart programs that have copies of one certificate.
//!
//! Invariant: a node remembers at most [`KEPT_MAX`] certificates, those that expire first.

use meridian_base::words::counted;
use meridian_placement::diagnosis::Kind;
use meridian_telemetry as telemetry;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;
use x509_cert::{Certificate, der::Decode as _};

const DAY_S: i64 = 24 * 3_600;
/// A certificate that ends within this time is reported.
pub(crate) const EXPIRES_SOON_S: i64 = 14 * DAY_S;
/// Most certificates that a node remembers.
const KEPT_MAX: usize = 256;
/// A certificate without a connection is forgotten after this time. A job that runs once a day stays known.
const UNUSED_AFTER: Duration = Duration::from_secs(25 * 3_600);
/// A program renews certificates that are valid for a shorter time than this. A warning about them would never end.
const VALID_FOR_MIN_S: i64 = 2 * EXPIRES_SOON_S;
/// Longer common names are shortened to this many characters.
const NAME_CHARS_MAX: usize = 64;

/// A certificate at one address. The one that expires first is the least.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Shown {
    /// Seconds since 1970.
    expires_s: i64,
    name: String,
    from: Option<IpAddr>,
    is_node: bool,
}

impl Shown {
    /// `None`: the certificate is short-lived, or cannot be read.
    fn read(der: &[u8], from: Option<SocketAddr>, is_node: bool) -> Option<Self> {
        let certificate = Certificate::from_der(der).ok()?;
        let content = certificate.tbs_certificate();
        let begins_s = content.validity().not_before.to_unix_duration().as_secs().cast_signed();
        let expires_s = content.validity().not_after.to_unix_duration().as_secs().cast_signed();
        let name = content.subject().common_name().ok().flatten();
        let name = name.map(|name| name.value().chars().take(NAME_CHARS_MAX).collect()).unwrap_or_default();
        let from = from.map(|from| from.ip().to_canonical());
        (expires_s - begins_s >= VALID_FOR_MIN_S).then_some(Self { expires_s, name, from, is_node })
    }

    fn replaces(&self, other: &Self) -> bool {
        self.expires_s > other.expires_s && self.name == other.name && self.from == other.from
    }
}

#[derive(Debug)]
struct Usage {
    /// Each open connection has a clone.
    connections: Arc<()>,
    seen_at: Instant,
    is_replaced: bool,
}

/// Keeps a certificate in use until it is dropped.
#[derive(Debug)]
#[must_use = "the connection counts as closed when this is dropped"]
pub(crate) struct InUse {
    _connection: Arc<()>,
}

/// The certificates that clients use at this node.
#[derive(Default, Debug)]
pub(crate) struct ClientCertificates(Mutex<BTreeMap<Shown, Usage>>);

impl ClientCertificates {
    /// Notes a connection whose certificate the handshake has checked.
    pub(crate) fn note(&self, der: &[u8], from: Option<SocketAddr>, is_node: bool) -> Option<InUse> {
        Some(self.add(Shown::read(der, from, is_node)?))
    }

    fn add(&self, shown: Shown) -> InUse {
        let mut kept = self.0.lock();
        for (_, usage) in kept.iter_mut().filter(|(other, _)| shown.replaces(other)) {
            usage.is_replaced = true;
        }
        let connections = kept.get(&shown).map(|usage| Arc::clone(&usage.connections)).unwrap_or_default();
        let in_use = InUse { _connection: Arc::clone(&connections) };
        kept.insert(shown, Usage { connections, seen_at: Instant::now(), is_replaced: false });
        if kept.len() > KEPT_MAX {
            kept.pop_last();
        }
        in_use
    }

    /// Takes all node certificates for replaced, because this node has got a new one. Other nodes and commands have used them.
    pub(crate) fn replace_those_of_nodes(&self) {
        for (_, usage) in self.0.lock().iter_mut().filter(|(shown, _)| shown.is_node) {
            usage.is_replaced = true;
        }
    }

    /// Forgets the certificates that are no longer in use, and names the first of the others if it expires soon.
    pub(crate) fn look(&self, now_s: i64) -> Option<(Kind, String)> {
        let mut kept = self.0.lock();
        kept.retain(|_, usage| {
            if Arc::strong_count(&usage.connections) > 1 {
                usage.seen_at = Instant::now();
                return true;
            }
            !usage.is_replaced && usage.seen_at.elapsed() < UNUSED_AFTER
        });
        let left_s = kept.keys().next().map_or(f64::INFINITY, |first| (first.expires_s - now_s) as f64);
        metrics::gauge!(telemetry::CLIENT_CERTIFICATE_EXPIRES_SECONDS).set(left_s);
        let mut soon = kept.keys().take_while(|shown| shown.expires_s - now_s < EXPIRES_SOON_S);
        let first = soon.next()?;
        let from = first.from.map(|from| format!(" at {from}")).unwrap_or_default();
        // The name is escaped, because the issuer chooses it.
        let mut cause = format!("that of {:?}{from} {}", first.name, expires_within(first.expires_s - now_s));
        if let more @ 1.. = soon.count() {
            cause += &format!(", and {} within {} days", counted(more, "other"), EXPIRES_SOON_S / DAY_S);
        }
        Some((Kind::ClientCertificateExpires, cause))
    }
}

/// The end of a sentence about a certificate with this much time left.
pub(crate) fn expires_within(left_s: i64) -> String {
    match left_s {
        ..0 => "has expired".to_owned(),
        0..DAY_S => "expires within a day".to_owned(),
        DAY_S.. => format!("expires within {}", counted(left_s / DAY_S + 1, "day")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    fn shown(name: &str, host: u8, days: i64) -> Shown {
        Shown {
            expires_s: days * DAY_S - 1,
            name: name.to_owned(),
            from: Some([10, 0, 0, host].into()),
            is_node: false,
        }
    }

    fn cause(known: &ClientCertificates) -> Option<String> {
        known.look(0).map(|(_, cause)| cause)
    }

    #[tokio::test(start_paused = true)]
    async fn a_certificate_is_in_use_until_a_day_after_its_last_connection() {
        let known = ClientCertificates::default();
        let connection = known.add(shown("kube", 1, 9));
        advance(3 * UNUSED_AFTER).await;
        assert_eq!(cause(&known).unwrap(), r#"that of "kube" at 10.0.0.1 expires within 9 days"#);
        drop(connection);
        advance(UNUSED_AFTER / 2).await;
        assert!(known.look(9 * DAY_S).unwrap().1.ends_with("has expired"));
        advance(UNUSED_AFTER / 2).await;
        assert_eq!(cause(&known), None);
    }

    #[test]
    fn only_the_same_name_at_the_same_address_replaces_a_certificate_whose_connections_have_ended() {
        let known = ClientCertificates::default();
        drop(known.add(shown("kube", 1, 9)));
        drop([known.add(shown("kube", 2, 800)), known.add(shown("other", 1, 800))]);
        assert!(cause(&known).is_some());
        let old = known.add(shown("kube", 1, 9));
        drop(known.add(shown("kube", 1, 800)));
        assert!(cause(&known).is_some());
        drop(old);
        assert_eq!(cause(&known), None);
    }

    #[test]
    fn a_renewal_of_the_node_replaces_only_node_certificates() {
        let known = ClientCertificates::default();
        drop([known.add(Shown { is_node: true, ..shown("node", 1, 2) }), known.add(shown("kube", 1, 9))]);
        assert!(cause(&known).unwrap().ends_with("within 2 days, and 1 other within 14 days"));
        known.replace_those_of_nodes();
        assert!(cause(&known).unwrap().ends_with("within 9 days"));
    }

    #[test]
    fn of_many_certificates_the_first_to_expire_are_kept() {
        let known = ClientCertificates::default();
        for days in (1..1_000).rev() {
            drop(known.add(shown(&days.to_string(), 1, days)));
        }
        assert_eq!(known.0.lock().len(), KEPT_MAX);
        assert!(cause(&known).unwrap().starts_with(r#"that of "1" "#));
    }
}
