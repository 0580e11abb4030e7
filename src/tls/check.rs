//! The check of the other end's certificate.
//!
//! The other end is a node if it shows a certificate that a trusted CA has issued for the name of nodes. Both ends of a
//! connection use this check.

use super::Names;
use std::sync::Arc;
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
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

/// The kinds of keys that nodes can have.
pub(super) const KEYS: &str = "ECDSA with P-256 or P-384, Ed25519, or RSA with 2048 to 4096 bits";
/// The kinds of keys that their CA can have.
const CA_KEYS: &str = "ECDSA with P-256 or P-384, Ed25519, or RSA with 2048 to 8192 bits";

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
        self.verify_server_cert(first, others, &self.names.node, &[], now)?;
        self.verify_client_cert(first, others, now).map(|_valid| ())
    }

    /// The last moment at which the chain is valid.
    pub(super) fn valid_until(&self, chain: &[CertificateDer<'_>]) -> Option<UnixTime> {
        /// The end of the year 9999, the latest moment that a certificate can name.
        const FAR_S: u64 = 253_402_300_799;
        let mut time = UnixTime::since_unix_epoch(std::time::Duration::from_secs(FAR_S));
        // rustls tells the end of a certificate only in the error for a later time. Each certificate of the chain may
        // end earlier than those before it.
        for _ in 0..=chain.len() {
            match self.check_own(chain, time) {
                Ok(()) => return Some(time),
                Err(Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. })) => time = not_after,
                Err(_) => return None,
            }
        }
        None
    }
}

/// Whether a certificate that was checked already is that of a node.
pub(super) fn has_name(certificate: &CertificateDer<'_>, name: &ServerName<'_>) -> bool {
    ParsedCertificate::try_from(certificate).and_then(|parsed| verify_server_name(&parsed, name)).is_ok()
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
        verify_server_name(&ParsedCertificate::try_from(end_entity)?, &self.names.node)?;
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
            format!("was signed with a kind of key that cannot be checked: the key of the CA must be {CA_KEYS}")
        }
        E::Other(fault) => fault.0.to_string(),
        other => format!("cannot be used: {other}"),
    }
}
