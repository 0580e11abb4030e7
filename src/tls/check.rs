//! The check of the other end's certificate.
//!
//! The other end is a node if it shows a certificate that a trusted CA has issued for the name of nodes. Both ends of a
//! connection use this check.
//!
//! For nodes, a wildcard does not stand for that name, because a company's CA also issues wildcards to web servers. Clients
//! accept one, as every TLS library does: they cannot know whether the nodes have one.

use super::Names;
use std::sync::{Arc, atomic::Ordering};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{
        ParsedCertificate, WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};

/// The kinds of keys that nodes and their CA can have.
pub(super) const KEYS: &str = "ECDSA with P-256, P-384 or P-521, Ed25519, or RSA with 2048 to 8192 bits";

/// Checks certificates of nodes.
#[derive(Debug)]
pub(super) struct NodeCheck {
    names: Names,
    roots: Arc<RootCertStore>,
    provider: Arc<CryptoProvider>,
    /// Checks everything but the name, for certificates that the accepting end gets.
    callers: Arc<dyn ClientCertVerifier>,
}

impl NodeCheck {
    pub(super) fn new(names: Names, roots: RootCertStore, provider: Arc<CryptoProvider>) -> Result<Self, String> {
        let roots = Arc::new(roots);
        let callers = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider));
        let callers = callers.allow_unauthenticated().build().map_err(|error| error.to_string())?;
        Ok(Self { names, roots, provider, callers })
    }

    /// A check of clients that accepts any certificate of a trusted CA, and none.
    pub(super) fn of_any_caller(&self) -> Arc<dyn ClientCertVerifier> {
        Arc::clone(&self.callers)
    }

    /// Checks whether the chain can be used by both ends at this moment.
    pub(super) fn check_own(&self, chain: &[CertificateDer<'_>], now: UnixTime) -> Result<(), Error> {
        let (first, others) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
        check_node((first, others), &self.names.node, now, &self.names, &self.roots, &self.provider)?;
        self.callers.verify_client_cert(first, others, now).map(|_valid| ())
    }
}

/// What is wrong with a certificate that has the name of nodes only by a wildcard.
#[derive(Debug, thiserror::Error)]
#[error("matches the name {0} only by a wildcard, and a node certificate must have this exact name")]
struct OnlyWildcard(String);

/// Checks that a certificate has the name of nodes.
pub(super) fn check_name(certificate: &CertificateDer<'_>, names: &Names) -> Result<(), Error> {
    verify_server_name(&ParsedCertificate::try_from(certificate)?, &names.node)?;
    if names.accepts_wildcards.load(Ordering::Acquire) || !needs_wildcard(certificate, &names.node) {
        return Ok(());
    }
    let fault = OnlyWildcard(names.node.to_str().into_owned());
    Err(CertificateError::Other(OtherError(Arc::new(fault))).into())
}

/// Whether a certificate that is valid for a name lacks this exact name.
pub(super) fn needs_wildcard(certificate: &CertificateDer<'_>, name: &ServerName<'_>) -> bool {
    let ServerName::DnsName(name) = name else { return false };
    let is_exact = |shown: &str| shown.eq_ignore_ascii_case(name.as_ref().trim_end_matches('.'));
    !webpki::EndEntityCert::try_from(certificate).is_ok_and(|parsed| parsed.valid_dns_names().any(is_exact))
}

/// Checks a certificate that the accepting end shows, together with the certificates that follow it. The CA must be among
/// these roots.
pub(super) fn check_node(
    (certificate, others): (&CertificateDer<'_>, &[CertificateDer<'_>]),
    host: &ServerName<'_>,
    now: UnixTime,
    names: &Names,
    roots: &RootCertStore,
    provider: &CryptoProvider,
) -> Result<(), Error> {
    let certificate = ParsedCertificate::try_from(certificate)?;
    let algorithms = provider.signature_verification_algorithms.all;
    verify_server_cert_signed_by_trust_anchor(&certificate, roots, others, now, algorithms)?;
    match verify_server_name(&certificate, &names.node) {
        Err(_) if names.or_host => verify_server_name(&certificate, host),
        checked => checked,
    }
}

/// For the end that connects.
impl ServerCertVerifier for NodeCheck {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        check_node((end_entity, intermediates), host, now, &self.names, &self.roots, &self.provider)?;
        if !self.names.or_host {
            check_name(end_entity, &self.names)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// For the end that accepts. Clients need no certificate, but if they show one, it must be that of a node.
impl ClientCertVerifier for NodeCheck {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.callers.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.callers.verify_client_cert(end_entity, intermediates, now)?;
        check_name(end_entity, &self.names)?;
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.callers.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.callers.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.callers.supported_verify_schemes()
    }
}

/// What is wrong with a certificate, as the end of a sentence that begins with "the certificate".
pub(super) fn fault(error: &Error, name: &ServerName<'_>) -> String {
    use CertificateError as E;
    let Error::InvalidCertificate(fault) = error else { return format!("cannot be used: {error}") };
    match fault {
        // The second is the error if the other CA has the same name.
        E::UnknownIssuer | E::BadSignature => "was not issued by a CA in ca.crt".to_owned(),
        E::Expired | E::ExpiredContext { .. } => "has expired".to_owned(),
        E::NotValidYet | E::NotValidYetContext { .. } => "is not valid yet, by the clock of this machine".to_owned(),
        E::NotValidForName | E::NotValidForNameContext { .. } => format!("is not for the name {}", name.to_str()),
        E::InvalidPurpose | E::InvalidPurposeContext { .. } => {
            "must allow both uses: server authentication and client authentication".to_owned()
        }
        E::UnsupportedSignatureAlgorithmContext { .. } | E::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            format!("was signed with a kind of key that cannot be checked: the key of the CA must be {KEYS}")
        }
        E::Other(fault) => fault.0.downcast_ref().map_or_else(|| fault.0.to_string(), structural_fault),
        other => format!("cannot be used: {other}"),
    }
}

/// As [`fault`], for the errors that rustls passes on without a text.
fn structural_fault(error: &webpki::Error) -> String {
    use webpki::Error as E;
    let text = match error {
        E::CaUsedAsEndEntity => {
            "is that of a CA (CA:TRUE): let a CA issue another one, and put that one first in the file, before those of CAs"
        }
        E::EndEntityUsedAsCa => "was issued with a certificate that is no CA (it lacks CA:TRUE)",
        E::UnsupportedCertVersion => {
            "is not of X.509 version 3: issue it again with an extension, such as extendedKeyUsage"
        }
        E::UnsupportedCriticalExtension => "has a critical extension that cannot be checked",
        E::PathLenConstraintViolated => "has more intermediate certificates than its CA allows (pathlen)",
        E::NameConstraintViolation => "has a name that its CA may not issue (nameConstraints)",
        other => return format!("cannot be used: {other}"),
    };
    text.to_owned()
}
