//! The options that name the source of an import, and connections to its endpoints.

use super::trust::Trusted;
use crate::failure::Failure;
use anyhow::{Context as _, anyhow};
use clap::Args;
use hyper_util::rt::TokioIo;
use meridian_etcd::pb;
use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::{
    TlsConnector,
    rustls::{
        ClientConfig,
        crypto::aws_lc_rs,
        pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject as _},
        sign::{CertifiedKey, SingleCertAndKey},
    },
};
use tonic::transport::{Channel, Endpoint, Uri};

/// The variable with the password. etcdctl reads the same.
const PASSWORD_VARIABLE: &str = "ETCDCTL_PASSWORD";
const CONNECT_MAX: Duration = Duration::from_secs(5);
/// Time between pings, and the longest wait for their answer. etcd drops a client that pings more often than every 5 s.
const PING_EVERY: Duration = Duration::from_secs(10);
/// Bytes that etcd may send on one stream before they are read.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// The same for the connection. It is larger, so that a watch that is not read does not block other calls.
const CONNECTION_WINDOW_BYTES: u32 = 4 * STREAM_WINDOW_BYTES;

/// The etcd to copy.
#[derive(Args, Clone, Debug)]
pub(super) struct SourceArgs {
    /// Client URLs of the etcd, such as https://old1:2379,https://old2:2379
    #[arg(value_name = "ETCD")]
    pub(super) source: String,
    /// File with the CA certificate of the etcd, or with its own if that is self-signed
    #[arg(long, value_name = "FILE")]
    source_cacert: Option<PathBuf>,
    /// File with the client certificate for the etcd
    #[arg(long, value_name = "FILE", requires_all = ["source_key", "source_cacert"])]
    source_cert: Option<PathBuf>,
    /// File with the key of that certificate
    #[arg(long, value_name = "FILE", requires = "source_cert")]
    source_key: Option<PathBuf>,
    /// User of the etcd; only one with the role root can list users and roles
    #[arg(long, value_name = "NAME")]
    source_user: Option<String>,
    /// File with the password of that user; ETCDCTL_PASSWORD can have the password itself
    #[arg(long, value_name = "FILE", requires = "source_user")]
    source_password_file: Option<PathBuf>,
}

/// One endpoint of the source.
pub(super) struct Address {
    /// With its scheme.
    pub(super) url: String,
    host: String,
    port: u16,
    /// `None`: connections are plain.
    tls: Option<TlsConnector>,
}

fn usage(text: &str) -> Failure {
    Failure::Usage(format!("error: {text}"))
}

impl SourceArgs {
    /// The endpoints. One without a scheme is encrypted if there is a CA.
    pub(super) fn addresses(&self) -> Result<Vec<Address>, Failure> {
        let tls = self.source_cacert.as_deref().map(|ca| self.tls(ca)).transpose()?;
        self.source.split(',').map(|text| Address::parse(text.trim(), tls.as_ref())).collect()
    }

    /// The same etcd for a client without a certificate and a login. `None`: this client has neither.
    pub(super) fn as_stranger(&self) -> Option<Self> {
        let has_proof = self.source_cert.is_some() || self.source_user.is_some();
        has_proof.then(|| Self { source_cert: None, source_key: None, source_user: None, ..self.clone() })
    }

    /// The name and the password.
    pub(super) fn login(&self) -> Result<Option<pb::AuthenticateRequest>, Failure> {
        let Some(name) = self.source_user.clone() else { return Ok(None) };
        let password = match (&self.source_password_file, std::env::var(PASSWORD_VARIABLE)) {
            (Some(file), _) => {
                let cannot_read = || format!("cannot read {}", file.display());
                let text = meridian_tls::text::read(file).with_context(cannot_read)?;
                let text = String::from_utf8(text).with_context(cannot_read)?;
                text.trim_end_matches(['\r', '\n']).to_owned()
            }
            (None, Ok(password)) => password,
            // Other users of the machine can see the command line, so no option takes the password itself.
            (None, Err(_)) => {
                return Err(usage(&format!(
                    "give the password with --source-password-file, or in {PASSWORD_VARIABLE}"
                )));
            }
        };
        Ok(Some(pb::AuthenticateRequest { name, password }))
    }

    fn tls(&self, ca: &Path) -> anyhow::Result<TlsConnector> {
        let provider = Arc::new(aws_lc_rs::default_provider());
        let builder =
            ClientConfig::builder_with_provider(Arc::clone(&provider)).with_safe_default_protocol_versions()?;
        let trusted = Trusted::new(certificates(ca)?, Arc::clone(&provider));
        let trusted = trusted.with_context(|| format!("{} has no usable CA certificate", ca.display()))?;
        let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(trusted));
        let mut config = match self.source_cert.as_ref().zip(self.source_key.as_ref()) {
            None => builder.with_no_client_auth(),
            Some((certificate, key)) => {
                let chain = certificates(certificate)?;
                let unusable = || format!("cannot read a private key from {}", key.display());
                let private = PrivateKeyDer::from_pem_file(key).with_context(unusable)?;
                let private = provider.key_provider.load_private_key(private).with_context(unusable)?;
                // `with_client_auth_cert` would refuse certificates of X.509 version 1, which etcd accepts.
                let shown = CertifiedKey::new(chain, private);
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(shown)))
            }
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(TlsConnector::from(Arc::new(config)))
    }
}

fn certificates(file: &Path) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let read = CertificateDer::pem_file_iter(file).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let all = read.with_context(|| format!("cannot read certificates from {}", file.display()))?;
    if all.is_empty() { Err(anyhow!("{} has no certificate in PEM form", file.display())) } else { Ok(all) }
}

impl Address {
    fn parse(text: &str, tls: Option<&TlsConnector>) -> Result<Self, Failure> {
        // The message must not repeat a password.
        if text.contains('@') {
            return Err(usage("a URL must not have a user; give it with --source-user"));
        }
        let scheme = if tls.is_some() { "https" } else { "http" };
        let url = if text.contains("://") { text.to_owned() } else { format!("{scheme}://{text}") };
        let malformed = || usage(&format!("{text:?} is not a client URL of etcd, such as https://old1:2379"));
        let uri: Uri = url.parse().map_err(|_| malformed())?;
        let (host, port) = uri.host().zip(uri.port_u16()).ok_or_else(malformed)?;
        match uri.scheme_str() {
            Some(given) if given == scheme => {}
            Some("https") => {
                return Err(usage(&format!("{url} needs --source-cacert, with its CA or its self-signed certificate")));
            }
            Some("http") => return Err(usage(&format!("{url} is not encrypted: write https, or no --source-cacert"))),
            _ => return Err(malformed()),
        }
        Ok(Self { url, host: host.trim_matches(['[', ']']).to_owned(), port, tls: tls.cloned() })
    }

    pub(super) async fn connect(&self) -> anyhow::Result<Channel> {
        let endpoint = Endpoint::from_shared(self.url.clone())?
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .http2_keep_alive_interval(PING_EVERY)
            .keep_alive_timeout(PING_EVERY);
        let connected = async {
            let Some(tls) = self.tls.clone() else { return endpoint.connect().await };
            let place = (self.host.clone(), self.port);
            let connector = tower::service_fn(move |_: Uri| connect_with_tls(tls.clone(), place.clone()));
            endpoint.connect_with_connector(connector).await
        };
        Ok(timeout(CONNECT_MAX, connected).await.context("it does not answer")??)
    }
}

async fn connect_with_tls(
    tls: TlsConnector,
    (host, port): (String, u16),
) -> io::Result<TokioIo<tokio_rustls::client::TlsStream<TcpStream>>> {
    let stream = TcpStream::connect((host.as_str(), port)).await?;
    stream.set_nodelay(true)?;
    let name = ServerName::try_from(host).map_err(io::Error::other)?;
    Ok(TokioIo::new(tls.connect(name, stream).await?))
}
