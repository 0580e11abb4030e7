//! Finds out when the chain of a certificate expires, including its CAs.
//!
//! rustls ignores the dates of the certificates in `ca.crt`, but Go, OpenSSL and Java do not. A chain ends with its earliest
//! certificate. If `ca.crt` allows several chains, the one that ends last counts. So an unused old root changes nothing.

use std::time::Duration;
use tokio_rustls::rustls::{
    CertificateError, Error, RootCertStore,
    client::verify_server_cert_signed_by_trust_anchor,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, UnixTime},
    server::ParsedCertificate,
};
use webpki::EndEntityCert;

/// The end of the year 9999, the latest moment that a certificate can name.
const FAR: UnixTime = UnixTime::since_unix_epoch(Duration::from_secs(253_402_300_799));
/// Most certificates of `ca.crt` that are followed above the one that has issued the chain.
const DEPTH_MAX: usize = 4;

/// When the chain of a process ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Expiry {
    pub(super) at: UnixTime,
    /// Whether a certificate in `ca.crt` ends before those in `tls.crt`.
    pub is_of_ca: bool,
    /// Whether the dates of the CA were read. Those of a certificate of X.509 version 1 cannot be.
    pub is_ca_checked: bool,
}

/// The end of a chain that leads to `ca`, which is one of `authorities`.
pub(super) fn of_chain(
    chain: &[CertificateDer<'_>],
    ca: &CertificateDer<'_>,
    authorities: &[CertificateDer<'_>],
    provider: &CryptoProvider,
) -> Option<Expiry> {
    let mut roots = RootCertStore::empty();
    roots.add(ca.clone()).ok()?;
    let own = valid_until(chain, &roots, provider)?;
    let of_ca = end_of_ca(ca, authorities, provider, DEPTH_MAX);
    let at = own.min(of_ca.unwrap_or(FAR));
    Some(Expiry { at, is_of_ca: at < own, is_ca_checked: of_ca.is_some() })
}

/// The end of a CA, or that of its issuers among `authorities` if it is earlier.
fn end_of_ca(
    ca: &CertificateDer<'_>,
    authorities: &[CertificateDer<'_>],
    provider: &CryptoProvider,
    depth: usize,
) -> Option<UnixTime> {
    let own = valid_until(std::slice::from_ref(ca), &RootCertStore::empty(), provider)?;
    let parsed = EndEntityCert::try_from(ca).ok()?;
    if depth == 0 || parsed.issuer() == parsed.subject() {
        return Some(own);
    }
    let issuers = authorities
        .iter()
        .filter(|other| webpki::anchor_from_trusted_cert(other).is_ok_and(|other| *other.subject == *parsed.issuer()));
    let latest = issuers.map(|issuer| end_of_ca(issuer, authorities, provider, depth - 1)).max();
    Some(own.min(latest.unwrap_or(Some(FAR))?))
}

/// The last moment at which no certificate on the way to `roots` has expired.
fn valid_until(chain: &[CertificateDer<'_>], roots: &RootCertStore, provider: &CryptoProvider) -> Option<UnixTime> {
    let (first, others) = chain.split_first()?;
    let first = ParsedCertificate::try_from(first).ok()?;
    let algorithms = provider.signature_verification_algorithms.all;
    let mut time = FAR;
    // rustls tells the end of a certificate only in the error for a later time. It checks the dates before all else.
    for _ in chain {
        match verify_server_cert_signed_by_trust_anchor(&first, roots, others, time, algorithms) {
            Err(Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. })) => time = not_after,
            _ => break,
        }
    }
    Some(time)
}
