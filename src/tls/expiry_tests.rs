use super::*;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};
use std::{fs, os::unix::fs::PermissionsExt as _};

/// A name with its key.
struct Party(&'static str, KeyPair);

impl Party {
    fn params(&self, until: i32) -> CertificateParams {
        let mut params = CertificateParams::new([self.0.to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, self.0);
        params.not_after = date_time_ymd(until, 1, 1);
        if self.0 != NODE_NAME {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        params
    }

    fn signed(&self, by: &Self, until: i32) -> String {
        self.params(until).signed_by(&self.1, &Issuer::new(by.params(until), &by.1)).unwrap().pem()
    }
}

#[test]
fn the_earliest_end_of_the_best_chain_counts() {
    let [root, old, middle, node] =
        ["root", "old", "middle", NODE_NAME].map(|name| Party(name, KeyPair::generate().unwrap()));
    let folder = tempfile::tempdir().unwrap();
    let file = |name| folder.path().join(name);
    fs::write(file("tls.key"), node.1.serialize_pem()).unwrap();
    fs::set_permissions(file("tls.key"), fs::Permissions::from_mode(0o600)).unwrap();
    let root_until = |year| root.signed(&root, year);
    let middle_until = |year| middle.signed(&root, year);
    let direct = node.signed(&root, 2150);
    let below = node.signed(&middle, 2150);
    for (case, chain, authorities, year, is_of_ca) in [
        ("the root", direct.clone(), root_until(2140), 2140, true),
        ("an expired root", direct.clone(), root_until(2001), 2001, true),
        ("an unused root", direct.clone(), old.signed(&old, 2001) + &root_until(2160), 2150, false),
        ("a renewed root", direct, root_until(2001) + &root_until(2160), 2150, false),
        ("an intermediate", below.clone() + &middle_until(2130), root_until(2160), 2130, false),
        ("an intermediate in ca.crt", below.clone(), middle_until(2130) + &root_until(2160), 2130, true),
        ("the root above it", below, middle_until(2160) + &root_until(2120), 2120, true),
    ] {
        fs::write(file("tls.crt"), chain).unwrap();
        fs::write(file("ca.crt"), authorities).unwrap();
        let own = Certificates::of_node(folder.path().to_owned(), NODE_NAME, Arc::new(SystemClock)).unwrap();
        let found = own.expiry().unwrap();
        assert_eq!(found.at.as_secs().cast_signed(), date_time_ymd(year, 1, 1).unix_timestamp(), "{case}");
        assert_eq!((found.is_of_ca, found.is_ca_checked), (is_of_ca, true), "{case}");
    }
}
