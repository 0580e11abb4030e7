//! Tells whether the certificates of a folder are older than those of a host.
//!
//! The CA is replaced without `meridian deploy`, so the generation of the description does not show it. The dates do.

use super::facts::Facts;
use std::time::Duration;
use x509_cert::{Certificate, ext::pkix::SubjectAltName};

/// The certificates in a text. A damaged file has none, so it can be replaced.
fn parse(pem: &str) -> Vec<Certificate> {
    if pem.trim().is_empty() { Vec::new() } else { Certificate::load_pem_chain(pem.as_bytes()).unwrap_or_default() }
}

fn start_of(certificate: &Certificate) -> Duration {
    certificate.tbs_certificate().validity().not_before.to_unix_duration()
}

/// Since when the newest certificate in a text is valid, as a time since 1970.
pub(super) fn newest_start(pem: &str) -> Option<Duration> {
    parse(pem).iter().map(start_of).max()
}

/// The host names in the first certificate of a text.
pub(super) fn names(pem: &str) -> Option<SubjectAltName> {
    let (_, names) = parse(pem).first()?.tbs_certificate().get_extension().ok()??;
    Some(names)
}

/// Why this `ca.crt` and `tls.crt` must not replace those of a host.
pub(super) fn why_older(authorities: &str, certificate: &str, host: &Facts, now: Duration) -> Option<&'static str> {
    let ours = parse(authorities);
    let theirs = parse(&host.authorities);
    // A wrong clock has made certificates that are not valid yet. They must be replaceable.
    let newest_valid = |pem| newest_start(pem).filter(|start| *start <= now);
    let their_start = newest_valid(&host.authorities)?;
    let brings_back = ours.iter().any(|ca| !theirs.contains(ca) && start_of(ca) <= their_start);
    if brings_back || newest_start(authorities)? < their_start {
        return Some("it has a newer CA than this folder");
    }
    (newest_start(certificate)? < newest_valid(&host.certificate)?)
        .then_some("it has a newer certificate than this folder")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn made_in(year: i32) -> String {
        let mut params = rcgen::CertificateParams::default();
        params.not_before = rcgen::date_time_ymd(year, 1, 1);
        params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().pem()
    }

    #[test]
    fn certificates_only_go_forward() {
        let [old, new, twin, future] = [2001, 2002, 2002, 2040].map(made_in);
        let both = format!("{new}{old}");
        let in_2020 = Duration::from_secs(50 * 365 * 86_400);
        let is_refused = |ours: [&str; 2], theirs: [&str; 2]| {
            let host = Facts { authorities: theirs[0].into(), certificate: theirs[1].into(), ..Facts::default() };
            why_older(ours[0], ours[1], &host, in_2020).is_some()
        };
        let steps = [[&*old, &*old], [&both, &old], [&both, &new], [&new, &new]];
        for (folder, ours) in steps.into_iter().enumerate() {
            for (host, theirs) in steps.into_iter().enumerate() {
                assert_eq!(is_refused(ours, theirs), folder < host, "step {folder} over step {host}");
            }
        }
        assert!(is_refused([&twin, &twin], [&new, &new]), "made in the same second");
        for broken in ["", "damaged", &future] {
            assert!(!is_refused([&old, &old], [broken, broken]));
        }
    }
}
