//! Reads the TLS files again, and checks their dates and their name.
//!
//! A node that has had a wildcard certificate accepts such certificates until every node has told that it has none. So the
//! nodes can get exact certificates one after the other, with or without restarts.

use super::{Faults, blocking};
use crate::{
    Process,
    access::encryption::WILDCARDS_FILE,
    process::client_certificates::{EXPIRES_SOON_S, expires_within},
};
use meridian_env::Clock as _;
use meridian_placement::diagnosis::{Kind, NodeFacts};
use meridian_telemetry as telemetry;
use meridian_tls::{Certificates, LOOK_EVERY};
use meridian_transport::security::NO_CERTIFICATE;
use std::{fs, io, path::Path, sync::Arc, time::Duration};
use tokio::time::Instant;

/// Files that cannot be used are read again after this time, and reported only then: somebody may be copying them.
const RETRY_AFTER: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Check {
    read_at: Option<Instant>,
    /// Why the files could not be used at the last reading, and at the one before.
    errors: [Option<String>; 2],
    /// Whether the data directory has [`WILDCARDS_FILE`]. `None`: not known.
    is_marked: Option<bool>,
}

impl Check {
    pub(super) async fn look(&mut self, process: &Process) -> Faults {
        let pause = if self.errors[0].is_some() { RETRY_AFTER } else { LOOK_EVERY };
        if self.read_at.is_none_or(|at| at.elapsed() >= pause) {
            self.read_at = Some(Instant::now());
            match process.security.certificates() {
                Some(certificates) => self.reload(process, Arc::clone(certificates)).await,
                None if process.security.requires_tls() => tracing::error!("{NO_CERTIFICATE}"),
                None => {}
            }
        }
        let Some(certificates) = process.security.certificates() else { return Faults::new() };
        let mut faults = dates(certificates);
        faults.extend(process.client_certificates.look((meridian_env::clock().wall_ms() / 1_000).cast_signed()));
        if let [Some(error), Some(_)] = &self.errors {
            faults.push((Kind::TlsFilesUnusable, error.clone()));
        }
        if certificates.is_wildcard() {
            faults.push((Kind::WildcardCertificate, format!("tls.crt lacks the name {}", process.config.tls_name)));
        } else if process.config.tls_accept_wildcards {
            faults.push((Kind::WildcardsAccepted, "tls.accept_wildcards is set".to_owned()));
        } else if certificates.accepts_wildcards() && all_have_exact_names(process) {
            certificates.accept_wildcards(false);
            tracing::info!("all nodes have certificates with the exact name; wildcards no longer count as nodes");
        }
        self.remember_wildcards(process, certificates.accepts_wildcards()).await;
        faults
    }

    async fn reload(&mut self, process: &Process, certificates: Arc<Certificates>) {
        let reloaded = blocking(move || certificates.reload()).await.flatten();
        match &reloaded {
            Ok(true) => {
                tracing::info!("new connections use the new TLS files");
                process.client_certificates.replace_those_of_nodes();
            }
            Err(error) if self.errors[0].as_ref() != Some(error) => {
                tracing::error!(%error, "the new TLS files cannot be used; the old ones stay in use");
            }
            _ => {}
        }
        self.errors = [reloaded.err(), self.errors[0].take()];
    }

    /// Notes for the next start whether wildcards are accepted. After a failure, the next round tries again.
    async fn remember_wildcards(&mut self, process: &Process, accepts: bool) {
        let Some(data) = process.data.as_ref().filter(|_| self.is_marked != Some(accepts)) else { return };
        let path = data.join(WILDCARDS_FILE);
        let marked = blocking(move || mark(&path, accepts)).await;
        self.is_marked = matches!(marked, Ok(Ok(()))).then_some(accepts);
    }
}

fn mark(path: &Path, should_exist: bool) -> io::Result<()> {
    match (path.try_exists()?, should_exist) {
        (false, true) => fs::File::create(path)?.sync_all(),
        (true, false) => fs::remove_file(path),
        _ => Ok(()),
    }
}

/// Whether every node has told that its certificate is no wildcard.
fn all_have_exact_names(process: &Process) -> bool {
    let Ok(running) = process.running() else { return false };
    let node = running.responder.node();
    let facts = meridian_node::node_facts(node, &node.routing().map());
    let is_exact = |known: &NodeFacts| known.host.is_some() && !known.has(Kind::WildcardCertificate);
    !facts.nodes.is_empty() && facts.nodes.values().all(is_exact)
}

fn dates(certificates: &Certificates) -> Faults {
    let mut faults = Faults::new();
    let expiry = certificates.expiry();
    if !expiry.is_some_and(|expiry| expiry.is_ca_checked) {
        let cause = "the dates of the CA in ca.crt cannot be read; is it of X.509 version 1?";
        faults.push((Kind::CheckFailed, cause.to_owned()));
    }
    if let Some((expiry, left_s)) = expiry.zip(certificates.expires_in()) {
        metrics::gauge!(telemetry::CERTIFICATE_EXPIRES_SECONDS).set(left_s as f64);
        let which = if expiry.is_of_ca { "the CA in ca.crt" } else { "a certificate in tls.crt" };
        if left_s < EXPIRES_SOON_S {
            let kind = if left_s < 0 { Kind::CertificateExpired } else { Kind::CertificateExpires };
            faults.push((kind, format!("{which} {}", expires_within(left_s))));
        }
    }
    faults
}
