//! Reads certificates and keys, and checks that they are valid together.

use super::{
    Names, Paths, Protocol, WEB,
    check::{KEYS, NodeCheck, check_node, fault, needs_wildcard},
    expiry::{self, Expiry},
    pin::{Pin, PinCheck},
    text,
};
use meridian_env::Clock;
use std::{fs, path::Path, sync::Arc, time::Duration};
use tokio_rustls::{
    TlsAcceptor, TlsConnector,
    rustls::{
        self, ClientConfig, ConfigBuilder, RootCertStore, ServerConfig,
        client::{Resumption, WantsClientCert, danger::ServerCertVerifier},
        crypto::{CryptoProvider, aws_lc_rs},
        pki_types::{
            CertificateDer, PrivateKeyDer, UnixTime,
            pem::{self, PemObject as _},
        },
        server::{NoServerSessionStorage, danger::ClientCertVerifier},
        time_provider::TimeProvider,
        version::{TLS12, TLS13},
    },
};

/// What nodes accept.
static ACCEPTED: &[&rustls::SupportedProtocolVersion] = &[&TLS13, &TLS12];

/// A file with its path, for errors.
#[derive(Clone, PartialEq, Eq, Debug)]
struct PemFile {
    path: String,
    bytes: Vec<u8>,
}

impl PemFile {
    fn read(path: &Path) -> Result<Self, String> {
        let bytes = text::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
        Ok(Self { path: path.display().to_string(), bytes })
    }

    /// The same, for a private key. Refuses one that every user of the machine can read. The group may read it, because
    /// Kubernetes and systemd give keys to a service that way.
    fn read_key(path: &Path) -> Result<Self, String> {
        let file = Self::read(path)?;
        let metadata = fs::metadata(path).map_err(|error| format!("{}: {error}", path.display()))?;
        if meridian_env::os::is_open_to_all(&metadata) == Some(true) {
            return Err(format!("every user of this machine can read {0}: run `chmod o-rwx {0}`", file.path));
        }
        Ok(file)
    }

    fn private_key(&self) -> Result<PrivateKeyDer<'static>, String> {
        // Both forms have this word: "BEGIN ENCRYPTED PRIVATE KEY", and the older "Proc-Type: 4,ENCRYPTED".
        let has_password = String::from_utf8_lossy(&self.bytes).contains("ENCRYPTED");
        PrivateKeyDer::from_pem_slice(&self.bytes).map_err(|error| match error {
            _ if has_password => format!(
                "{0} has a private key with a password, which cannot be used: remove it with `openssl pkey -in {0} -out NEW`",
                self.path
            ),
            pem::Error::NoItemsFound => format!("{} has no private key in PEM form", self.path),
            error => self.damaged(&error),
        })
    }

    fn damaged(&self, error: &pem::Error) -> String {
        let fault = match error {
            pem::Error::MissingSectionEnd { .. } => "a line \"-----END …-----\" is missing".to_owned(),
            pem::Error::IllegalSectionStart { .. } => {
                "a line \"-----BEGIN …\" does not end with five dashes".to_owned()
            }
            pem::Error::Base64Decode(_) => "the text between BEGIN and END is not Base64".to_owned(),
            other => other.to_string(),
        };
        format!("{} is damaged: {fault}", self.path)
    }

    fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, String> {
        let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&self.bytes).collect();
        match found {
            Ok(found) if found.is_empty() => Err(format!("{} has no certificate in PEM form", self.path)),
            found => found.map_err(|error| self.damaged(&error)),
        }
    }
}

/// The files of a process, as they were read.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Files {
    ca: PemFile,
    /// The certificate and its key.
    own: Option<(PemFile, PemFile)>,
}

/// What was read from files that are valid together, or from a token, ready for connections.
pub(super) struct Loaded {
    /// `None`: the CA is known by its key only.
    pub(super) files: Option<Files>,
    pub(super) connector: TlsConnector,
    /// `None`: the process has no certificate, and cannot accept connections.
    pub(super) acceptor: Option<TlsAcceptor>,
    /// Accepts browsers, which have no certificate.
    pub(super) web_acceptor: Option<TlsAcceptor>,
    /// Accepts clients of etcd's API, whose certificates may be those of users.
    pub(super) etcd_acceptor: Option<TlsAcceptor>,
    pub(super) expiry: Option<Expiry>,
    /// Whether the certificate has the name of nodes only by a wildcard.
    pub(super) is_wildcard: bool,
    /// The CA of the nodes. `None`: the files have several, and do not tell which one it is.
    pub(super) pin: Option<Pin>,
}

impl Loaded {
    /// Prepares connections to nodes whose CA has a certain key.
    pub(super) fn of_pin(pin: Pin, names: &Names, clock: &Arc<dyn Clock>) -> Result<Self, String> {
        let provider = Arc::new(provider());
        let check = PinCheck { pin, names: names.clone(), provider: Arc::clone(&provider) };
        let config = client_config(provider, &Arc::new(Time(Arc::clone(clock))), Arc::new(check))?;
        let connector = connector(config.with_no_client_auth());
        Ok(Self {
            files: None,
            connector,
            acceptor: None,
            web_acceptor: None,
            etcd_acceptor: None,
            expiry: None,
            is_wildcard: false,
            pin: Some(pin),
        })
    }
}

impl Files {
    /// `ca` has the certificates of the CAs, if they come from no file.
    pub(super) fn read(paths: &Paths, ca: Option<&[u8]>) -> Result<Self, String> {
        let in_folder = |name: &str| paths.folder.as_ref().map(|folder| folder.join(name));
        let own = match (in_folder("tls.crt"), in_folder("tls.key")) {
            (Some(certificate), Some(key)) => Some((PemFile::read(&certificate)?, PemFile::read_key(&key)?)),
            _ => None,
        };
        if let Some(bytes) = ca {
            return Ok(Self { ca: PemFile { path: "the text of the CA".to_owned(), bytes: bytes.to_vec() }, own });
        }
        let ca = paths.ca_file.clone().or_else(|| in_folder("ca.crt")).ok_or("no CA certificate is named")?;
        Ok(Self { ca: PemFile::read(&ca)?, own })
    }

    /// Checks the files, and prepares them for connections.
    pub(super) fn load(self, names: &Names, clock: &Arc<dyn Clock>) -> Result<Loaded, String> {
        let provider = Arc::new(provider());
        let time = Arc::new(Time(Arc::clone(clock)));
        let (authorities, mut roots) = (self.ca.certificates()?, RootCertStore::empty());
        for certificate in &authorities {
            roots.add(certificate.clone()).map_err(|error| format!("{}: {error}", self.ca.path))?;
        }
        let check = NodeCheck::new(names.clone(), roots, Arc::clone(&provider));
        let check = Arc::new(check.map_err(|error| format!("{}: {error}", self.ca.path))?);
        let config = client_config(Arc::clone(&provider), &time, Arc::clone(&check) as _)?;
        let Some((certificate, key)) = &self.own else {
            let connector = connector(config.with_no_client_auth());
            let pin = if let [only] = authorities.as_slice() { Pin::of(only) } else { None };
            return Ok(Loaded {
                files: Some(self),
                connector,
                acceptor: None,
                web_acceptor: None,
                etcd_acceptor: None,
                expiry: None,
                is_wildcard: false,
                pin,
            });
        };
        let chain = certificate.certificates()?;
        let invalid = |error| format!("{}: the certificate {}", certificate.path, fault(&error, &names.node));
        check.check_own(&chain, time.now()).map_err(invalid)?;
        let key_der = key.private_key()?;
        if provider.key_provider.load_private_key(key_der.clone_key()).is_err() {
            return Err(format!("{} is a kind of key that cannot be used: it must be {KEYS}", key.path));
        }
        let unfit = |error| format!("{} does not belong to {}: {error}", key.path, certificate.path);
        let config = config.with_client_auth_cert(chain.clone(), key_der.clone_key()).map_err(unfit)?;
        let is_wildcard = needs_wildcard(&chain[0], &names.node);
        let mut sent = chain;
        let web_acceptor = web_acceptor(&provider, &time, (sent.clone(), key_der.clone_key())).map_err(unfit)?;
        let (ca, expiry) = issuer_of(&sent, &authorities, names, &provider, time.now());
        let pin = ca.and_then(Pin::of);
        // Clients that know only the key of the CA need its certificate, too.
        sent.extend(ca.filter(|ca| !sent.contains(ca)).cloned());
        let acceptor = |check, protocols| {
            acceptor(Arc::clone(&provider), &time, check, protocols, (sent.clone(), key_der.clone_key()))
        };
        let etcd_acceptor = Some(acceptor(check.of_any_caller(), [Protocol::Grpc.name(), WEB]).map_err(unfit)?);
        let acceptor = acceptor(Arc::clone(&check) as _, Protocol::ALL.map(Protocol::name)).map_err(unfit)?;
        let (acceptor, web_acceptor) = (Some(acceptor), Some(web_acceptor));
        Ok(Loaded {
            files: Some(self),
            connector: connector(config),
            acceptor,
            web_acceptor,
            etcd_acceptor,
            expiry,
            is_wildcard,
            pin,
        })
    }
}

/// The CA to which a chain leads, and when the chain ends. Of several CAs it is the first, in its latest renewal.
fn issuer_of<'a>(
    chain: &[CertificateDer<'_>],
    authorities: &'a [CertificateDer<'static>],
    names: &Names,
    provider: &CryptoProvider,
    now: UnixTime,
) -> (Option<&'a CertificateDer<'static>>, Option<Expiry>) {
    let issuers = authorities.iter().filter(|ca| has_issued(ca, chain, names, provider, now));
    let ends: Vec<_> =
        issuers.filter_map(|ca| Some((ca, expiry::of_chain(chain, ca, authorities, provider)?))).collect();
    let renewals = ends.iter().filter(|(ca, _)| Pin::of(ca) == Pin::of(ends[0].0));
    let ca = renewals.max_by_key(|(_, end)| end.at).map(|(ca, _)| *ca);
    (ca, ends.iter().map(|(_, end)| *end).max_by_key(|end| end.at))
}

/// Whether a chain of certificates leads to this CA.
fn has_issued(
    ca: &CertificateDer<'static>,
    chain: &[CertificateDer<'_>],
    names: &Names,
    provider: &CryptoProvider,
    now: UnixTime,
) -> bool {
    let (Some((first, others)), mut roots) = (chain.split_first(), RootCertStore::empty()) else { return false };
    roots.add(ca.clone()).is_ok() && check_node((first, others), &names.node, now, names, &roots, provider).is_ok()
}

fn provider() -> CryptoProvider {
    aws_lc_rs::default_provider()
}

/// The configuration of the end that connects. It still lacks the certificate of this process.
fn client_config(
    provider: Arc<CryptoProvider>,
    time: &Arc<Time>,
    check: Arc<dyn ServerCertVerifier>,
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, String> {
    let config = ClientConfig::builder_with_details(provider, Arc::clone(time) as _);
    let config = config.with_protocol_versions(&[&TLS13]).map_err(|error| error.to_string())?;
    Ok(config.dangerous().with_custom_certificate_verifier(check))
}

fn connector(mut config: ClientConfig) -> TlsConnector {
    config.resumption = Resumption::disabled();
    TlsConnector::from(Arc::new(config))
}

fn acceptor(
    provider: Arc<CryptoProvider>,
    time: &Arc<Time>,
    check: Arc<dyn ClientCertVerifier>,
    protocols: [&[u8]; 2],
    (chain, key): (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>),
) -> Result<TlsAcceptor, rustls::Error> {
    let config = ServerConfig::builder_with_details(provider, Arc::clone(time) as _);
    let config = config.with_protocol_versions(ACCEPTED)?.with_client_cert_verifier(check);
    let mut config = config.with_single_cert(chain, key)?;
    config.alpn_protocols = protocols.map(<[u8]>::to_vec).into();
    // A resumed connection would skip the certificates.
    (config.send_tls13_tickets, config.session_storage) = (0, Arc::new(NoServerSessionStorage {}));
    Ok(TlsAcceptor::from(Arc::new(config)))
}

/// Accepts HTTP/1.1 from anybody, for the HTTP port.
fn web_acceptor(
    provider: &Arc<CryptoProvider>,
    time: &Arc<Time>,
    (chain, key): (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>),
) -> Result<TlsAcceptor, rustls::Error> {
    let config = ServerConfig::builder_with_details(Arc::clone(provider), Arc::clone(time) as _);
    let mut config = config.with_protocol_versions(ACCEPTED)?.with_no_client_auth().with_single_cert(chain, key)?;
    config.alpn_protocols = vec![WEB.to_vec()];
    Ok(TlsAcceptor::from(Arc::new(config)))
}

/// The clock of the process, for rustls.
struct Time(Arc<dyn Clock>);

impl Time {
    fn now(&self) -> UnixTime {
        UnixTime::since_unix_epoch(Duration::from_millis(self.0.wall_ms()))
    }
}

impl TimeProvider for Time {
    fn current_time(&self) -> Option<UnixTime> {
        Some(self.now())
    }
}

impl std::fmt::Debug for Time {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Time")
    }
}
