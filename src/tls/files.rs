//! Reads certificates and keys, and checks that they are valid together.

use super::{
    Names, Paths, Protocol, WEB,
    check::{KEYS, NodeCheck, check_node, fault},
    pin::{Pin, PinCheck},
    text,
};
use meridian_env::Clock;
use std::{fs, os::unix::fs::PermissionsExt as _, path::Path, sync::Arc, time::Duration};
use tokio_rustls::{
    TlsAcceptor, TlsConnector,
    rustls::{
        self, ClientConfig, ConfigBuilder, RootCertStore, ServerConfig,
        client::{Resumption, WantsClientCert, danger::ServerCertVerifier},
        crypto::{CryptoProvider, ring},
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
        let mode = fs::metadata(path).map_err(|error| format!("{}: {error}", path.display()))?.permissions().mode();
        if mode & 0o007 != 0 {
            return Err(format!("every user of this machine can read {0}: run `chmod o-rwx {0}`", file.path));
        }
        Ok(file)
    }

    fn private_key(&self) -> Result<PrivateKeyDer<'static>, String> {
        PrivateKeyDer::from_pem_slice(&self.bytes).map_err(|error| match error {
            pem::Error::NoItemsFound => {
                format!("{} has no private key in PEM form, or one with a password, which cannot be used", self.path)
            }
            error => format!("{}: {error}", self.path),
        })
    }

    fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, String> {
        let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&self.bytes).collect();
        match found {
            Ok(found) if found.is_empty() => Err(format!("{} has no certificate in PEM form", self.path)),
            found => found.map_err(|error| format!("{}: {error}", self.path)),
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
    pub(super) valid_until: Option<UnixTime>,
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
            valid_until: None,
            pin: Some(pin),
        })
    }
}

impl Files {
    pub(super) fn read(paths: &Paths) -> Result<Self, String> {
        let in_folder = |name: &str| paths.folder.as_ref().map(|folder| folder.join(name));
        let own = match (in_folder("tls.crt"), in_folder("tls.key")) {
            (Some(certificate), Some(key)) => Some((PemFile::read(&certificate)?, PemFile::read_key(&key)?)),
            _ => None,
        };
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
            let (files, valid_until) = (Some(self), None);
            return Ok(Loaded {
                files,
                connector,
                acceptor: None,
                web_acceptor: None,
                etcd_acceptor: None,
                valid_until,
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
        let (valid_until, mut sent) = (check.valid_until(&chain), chain);
        let web_acceptor = web_acceptor(&provider, &time, (sent.clone(), key_der.clone_key())).map_err(unfit)?;
        let ca = authorities.iter().find(|ca| has_issued(ca, &sent, names, &provider, time.now()));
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
            valid_until,
            pin,
        })
    }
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

#[expect(deprecated, reason = "it has no post-quantum key exchange; Cargo.toml says why we use it")]
fn provider() -> CryptoProvider {
    ring::default_provider()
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
