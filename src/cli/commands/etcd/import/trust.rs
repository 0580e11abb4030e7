//! Checks the certificate of the etcd as etcdctl does.
//!
//! rustls refuses a server whose certificate is that of a CA, as `openssl req -x509` makes it. Go accepts any certificate that stands in
//! the file of trusted ones. Its dates and its names still count.

use std::sync::Arc;
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_name,
    },
    crypto::CryptoProvider,
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::ParsedCertificate,
};
use x509_cert::{Certificate, der::Decode as _};

/// The certificates of `--source-cacert`.
#[derive(Debug)]
pub(super) struct Trusted {
    certificates: Vec<CertificateDer<'static>>,
    as_authorities: Arc<WebPkiServerVerifier>,
}

impl Trusted {
    pub(super) fn new(
        certificates: Vec<CertificateDer<'static>>,
        provider: Arc<CryptoProvider>,
    ) -> anyhow::Result<Self> {
        let mut roots = RootCertStore::empty();
        for certificate in &certificates {
            roots.add(certificate.clone())?;
        }
        let as_authorities = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build()?;
        Ok(Self { certificates, as_authorities })
    }
}

impl ServerCertVerifier for Trusted {
    fn verify_server_cert(
        &self,
        shown: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.certificates.iter().all(|trusted| **trusted != **shown) {
            return self.as_authorities.verify_server_cert(shown, intermediates, host, ocsp_response, now);
        }
        let certificate = Certificate::from_der(shown).map_err(|_| CertificateError::BadEncoding)?;
        let validity = certificate.tbs_certificate().validity();
        if now.as_secs() < validity.not_before.to_unix_duration().as_secs() {
            return Err(CertificateError::NotValidYet.into());
        }
        if now.as_secs() > validity.not_after.to_unix_duration().as_secs() {
            return Err(CertificateError::Expired.into());
        }
        verify_server_name(&ParsedCertificate::try_from(shown)?, host)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.as_authorities.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.as_authorities.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.as_authorities.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn a_self_signed_certificate_counts_only_for_itself_its_names_and_its_time() {
        let self_signed = || {
            let mut wanted = rcgen::CertificateParams::new(["etcd.test".to_owned()]).unwrap();
            wanted.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
            wanted.not_before = rcgen::date_time_ymd(2000, 1, 1);
            wanted.not_after = rcgen::date_time_ymd(2010, 1, 1);
            wanted.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().der().clone()
        };
        let own = self_signed();
        let provider = Arc::new(tokio_rustls::rustls::crypto::aws_lc_rs::default_provider());
        let trusted = Trusted::new(vec![own.clone()], provider).unwrap();
        let accepts = |shown: &CertificateDer<'_>, host: &str, year: u64| {
            let now = UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 365 * 86_400));
            trusted.verify_server_cert(shown, &[], &host.try_into().unwrap(), &[], now).is_ok()
        };
        assert!(accepts(&own, "etcd.test", 2005));
        assert!(!accepts(&own, "other.test", 2005));
        assert!(!accepts(&own, "etcd.test", 1999) && !accepts(&own, "etcd.test", 2011));
        assert!(!accepts(&self_signed(), "etcd.test", 2005));
    }
}
