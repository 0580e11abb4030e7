//! A private certificate authority (CA), and the certificates that it issues to nodes.
//!
//! Invariants:
//! * keys are ECDSA P-256, because gRPC in Python, Node.js and Ruby accepts no Ed25519;
//! * each certificate of a node has the name [`NODE`], which says "this is a node". Programs in other languages look for
//!   the host name that they call, so certificates have the names of the hosts as well;
//! * each certificate of a node is valid for servers and for clients, because nodes call each other.
//!
//! Times are durations since 1970.

use anyhow::{Context as _, bail, ensure};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, PublicKeyData as _, date_time_ymd,
};
use sha2::{Digest as _, Sha256};
use std::{net::IpAddr, time::Duration};
use x509_cert::{
    Certificate,
    ext::pkix::{SubjectAltName, name::GeneralName},
};

/// The name in the certificate of every node.
pub(super) const NODE: &str = meridian_tls::NODE_NAME;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// How long a CA is valid: ten years.
const CA_VALID_FOR: Duration = Duration::from_secs(3_652 * DAY.as_secs());
/// How long the certificate of a node is valid. Apple's libraries refuse servers whose certificate is for more than 825 days,
/// also if its CA is a private one (support.apple.com/103769). Both ends of the period count.
const VALID_FOR: Duration = Duration::from_secs(824 * DAY.as_secs());
/// Longest host name, and longest part between two dots, as in the domain name system.
const NAME_BYTES_MAX: usize = 253;
const LABEL_BYTES_MAX: usize = 63;

/// A certificate authority.
pub(super) struct Authority {
    key: KeyPair,
    params: CertificateParams,
    /// When its own certificate ends. After that, nobody accepts what it has issued.
    until: Duration,
}

impl Authority {
    /// Makes a new CA. Returns it with its certificate in PEM.
    pub(super) fn new(now: Duration) -> anyhow::Result<(Self, String)> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let mut params = params(&key);
        let until = set_validity(&mut params, now, CA_VALID_FOR, Duration::MAX);
        let certificate = params.self_signed(&key)?.pem();
        Ok((Self { key, params, until }, certificate))
    }

    /// Reads a CA that [`Self::new`] has made. `certificates` has its certificate, and perhaps those of other CAs.
    pub(super) fn read(key: &str, certificates: &str) -> anyhow::Result<Self> {
        let key = KeyPair::from_pem(key).context("the CA key is not a private key in PEM (PKCS #8)")?;
        let certificates = parse(certificates).context("the CA certificate is not a certificate in PEM")?;
        let own = certificates.iter().map(Certificate::tbs_certificate).find(|certificate| {
            certificate.subject_public_key_info().subject_public_key.raw_bytes() == key.public_key_raw()
        });
        let own = own.context("the CA key does not belong to the CA certificate")?;
        let name = own.subject().to_string();
        if name != format!("CN={}", name_of(&key)) {
            bail!("`meridian cert new` has not made the CA {name:?}, so let its owner issue the certificates of nodes");
        }
        Ok(Self { params: params(&key), until: own.validity().not_after.to_unix_duration(), key })
    }

    /// The private key in PEM.
    pub(super) fn key(&self) -> String {
        self.key.serialize_pem()
    }

    /// Certifies the key of the CA that replaces this one. Clients that know only this CA accept the certificates of the new
    /// one if nodes send this link along. Returns it in PEM.
    pub(super) fn link_to(&self, new: &Self, now: Duration) -> anyhow::Result<String> {
        let mut params = params(&new.key);
        // Later links follow it.
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.use_authority_key_identifier_extension = true;
        set_validity(&mut params, now, CA_VALID_FOR, new.until);
        Ok(params.signed_by(&new.key, &Issuer::from_params(&self.params, &self.key))?.pem())
    }

    /// Issues a certificate to a node with these names. Returns it and its private key, both in PEM.
    pub(super) fn issue(&self, names: &[String], now: Duration) -> anyhow::Result<(String, String)> {
        let mut params = CertificateParams::new(names)?;
        params.distinguished_name.push(DnType::CommonName, NODE);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        self.sign(params, now)
    }

    /// The same for a user at etcd's port. It has no host name, so no node accepts it as that of a node.
    pub(super) fn issue_to_user(&self, user: &str, now: Duration) -> anyhow::Result<(String, String)> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, user);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        self.sign(params, now)
    }

    /// The user of a certificate that [`Self::issue_to_user`] has made. For any other, a renewal would not keep what it says.
    pub(super) fn user_of(&self, pem: &str) -> anyhow::Result<String> {
        let certificate = parse(pem).context("it has no certificate in PEM")?.swap_remove(0);
        let certificate = certificate.tbs_certificate();
        ensure!(certificate.issuer().to_string() == format!("CN={}", name_of(&self.key)), "another CA has issued it");
        let subject = certificate.subject().to_string();
        let name = subject.strip_prefix("CN=").and_then(|name| user_name(name).ok());
        let has_hosts = certificate.get_extension::<SubjectAltName>()?.is_some();
        name.filter(|_| !has_hosts).with_context(|| format!("another program has made it, for {subject:?}"))
    }

    fn sign(&self, mut params: CertificateParams, now: Duration) -> anyhow::Result<(String, String)> {
        ensure!(
            now < self.until,
            "the CA certificate has expired, so nodes no longer accept what the CA issues: make a new CA in another \
             folder with `meridian cert new`, and copy its certificates to all nodes"
        );
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;
        set_validity(&mut params, now, VALID_FOR, self.until);
        let certificate = params.signed_by(&key, &Issuer::from_params(&self.params, &self.key))?;
        Ok((certificate.pem(), key.serialize_pem()))
    }
}

/// The name of the CA with this key. It has a part of the key's hash, so that people can tell two CAs apart.
fn name_of(key: &KeyPair) -> String {
    let hash = Sha256::digest(key.subject_public_key_info());
    format!("Meridian CA {:02x}{:02x}{:02x}{:02x}", hash[0], hash[1], hash[2], hash[3])
}

/// What the certificate of a CA says, without its dates.
fn params(key: &KeyPair) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name_of(key));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

/// Makes a certificate valid from one day ago, because the clocks of other machines may be slow. It ends at `latest` at the
/// latest. Returns when it ends.
fn set_validity(params: &mut CertificateParams, now: Duration, valid_for: Duration, latest: Duration) -> Duration {
    let date = |since_1970: Duration| date_time_ymd(1970, 1, 1) + Duration::from_secs(since_1970.as_secs());
    let begin = now.saturating_sub(DAY);
    let end = (begin + valid_for).min(latest);
    (params.not_before, params.not_after) = (date(begin), date(end));
    end
}

/// Divides a text into its certificates, each in PEM.
pub(super) fn each_certificate(pem: &str) -> impl Iterator<Item = String> {
    const END: &str = "-----END CERTIFICATE-----";
    pem.split_inclusive(END).filter(|one| one.ends_with(END)).map(|one| format!("{}\n", one.trim()))
}

fn parse(pem: &str) -> anyhow::Result<Vec<Certificate>> {
    let certificates = Certificate::load_pem_chain(pem.as_bytes())?;
    ensure!(!certificates.is_empty(), "there is no certificate in it");
    Ok(certificates)
}

/// The names in a certificate, and when it ends.
pub(super) struct Content {
    pub(super) names: Vec<String>,
    /// In the form `2036-12-20T08:00:00Z`.
    pub(super) until: String,
}

impl Content {
    /// Reads the first certificate in a file.
    pub(super) fn read(pem: &str) -> anyhow::Result<Self> {
        let certificate = parse(pem)?.swap_remove(0);
        let certificate = certificate.tbs_certificate();
        let names = certificate.get_extension::<SubjectAltName>()?.map(|(_, names)| names.0).unwrap_or_default();
        let name = |name: &GeneralName| match name {
            GeneralName::DnsName(name) => Some(name.to_string()),
            GeneralName::IpAddress(address) => {
                let v4 = <[u8; 4]>::try_from(address.as_bytes()).map(IpAddr::from);
                Some(v4.or_else(|_| <[u8; 16]>::try_from(address.as_bytes()).map(IpAddr::from)).ok()?.to_string())
            }
            _ => None,
        };
        let until = certificate.validity().not_after.to_string();
        Ok(Self { names: names.iter().filter_map(name).collect(), until })
    }
}

/// Checks the name of a user, which is also that of a folder.
pub(super) fn user_name(text: &str) -> Result<String, String> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"._-".contains(&byte);
    let is_name = text.len() <= 64
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.bytes().all(is_allowed);
    let rule = "must begin with a letter or a digit, and have at most 64 of a-z, 0-9, \".\", \"_\" and \"-\"";
    if is_name { Ok(text.to_owned()) } else { Err(rule.to_owned()) }
}

/// Checks a name that a certificate is to have. Returns it in the form that [`Content::read`] returns.
pub(crate) fn host_name(text: &str) -> Result<String, String> {
    if let Ok(address) = text.parse::<IpAddr>() {
        if address.is_unspecified() {
            return Err("stands for all addresses of a machine; give the one that others connect to".to_owned());
        }
        return Ok(address.to_string());
    }
    let name = text.to_ascii_lowercase();
    let labels = name.strip_prefix("*.").unwrap_or(&name);
    let is_label = |label: &str| {
        (1..=LABEL_BYTES_MAX).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    // `10.0.0` is a mistyped address. Names end with a part that has a letter.
    let ends_in_number = labels.rsplit('.').next().is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit()));
    if labels.len() > NAME_BYTES_MAX || ends_in_number || !labels.split('.').all(is_label) {
        return Err("must be a host name such as n1 or *.example.com, or an IP address, without a port".to_owned());
    }
    Ok(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(1_800_000_000);

    fn names(names: &[&str]) -> Vec<String> {
        names.iter().map(|name| host_name(name).unwrap()).collect()
    }

    #[test]
    fn certificates_have_the_given_names_and_last_824_days_but_not_longer_than_their_ca() {
        let (authority, certificate) = Authority::new(NOW).unwrap();
        let given = names(&[NODE, "N1", "*.Example.com", "10.0.0.1", "2001:DB8:0::1"]);
        let issued = Content::read(&authority.issue(&given, NOW).unwrap().0).unwrap();
        assert_eq!(issued.names, ["node.meridian", "n1", "*.example.com", "10.0.0.1", "2001:db8::1"]);
        assert_eq!(issued.until, "2029-04-17T08:00:00Z");
        let ca = Content::read(&certificate).unwrap();
        assert_eq!(ca.until, "2037-01-13T08:00:00Z");
        let authority = Authority::read(&authority.key(), &certificate).unwrap();
        let later = authority.issue(&given, NOW + 3_000 * DAY).unwrap();
        assert_eq!(Content::read(&later.0).unwrap().until, ca.until);
        let error = authority.issue(&given, NOW + CA_VALID_FOR).unwrap_err().to_string();
        assert!(error.contains("expired"), "{error}");
    }

    #[test]
    fn the_ca_is_found_among_others_and_foreign_ones_are_refused() {
        let (one, other) = (Authority::new(NOW).unwrap(), Authority::new(NOW).unwrap());
        assert!(Authority::read(&one.0.key(), &[other.1.as_str(), &one.1].concat()).is_ok());
        let error = |key: &str, certificates: &str| Authority::read(key, certificates).err().unwrap().to_string();
        assert!(error(&one.0.key(), &other.1).contains("does not belong"));
        assert!(error(&one.1, &one.1).contains("not a private key"));
        assert!(error(&one.0.key(), "").contains("not a certificate"));
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        let foreign = CertificateParams::new(["ca".to_owned()]).unwrap().self_signed(&key).unwrap().pem();
        assert!(error(&key.serialize_pem(), &foreign).contains("has not made the CA"));
    }

    #[test]
    fn names_that_no_certificate_can_have_are_refused() {
        let long = ["n".repeat(64), vec!["n"; 128].join(".")];
        let wrong =
            ["", "n1:7170", "https://n1", "n1.", "a..b", "-a", "a-", "a b", "*", "a.*.b", "größe", "10.0.0", "::"];
        for name in wrong.into_iter().chain(long.iter().map(String::as_str)) {
            assert!(host_name(name).is_err(), "{name:?}");
        }
        assert_eq!(names(&["my_service", "3com.net", "::1"]), ["my_service", "3com.net", "::1"]);
    }
}
