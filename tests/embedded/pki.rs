//! Certificates for tests. They are not made by `meridian cert`, but as another PKI would make them.

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose, date_time_ymd,
};
use std::{fs, os::unix::fs::PermissionsExt as _, path::PathBuf};
use tempfile::TempDir;

/// A CA in a folder of its own. All files vanish with it.
pub(crate) struct Pki {
    folder: TempDir,
    authority: CertifiedIssuer<'static, KeyPair>,
}

/// What a certificate says.
#[derive(Clone, Copy)]
pub(crate) struct Wanted {
    pub(crate) name: &'static str,
    /// `serverAuth`, `clientAuth`, or both with a comma.
    pub(crate) uses: &'static str,
    /// The last day, such as `20491231`.
    pub(crate) until: &'static str,
}

/// A valid node certificate.
pub(crate) const NODE: Wanted = Wanted { name: "node.meridian", uses: "serverAuth,clientAuth", until: "20491231" };

impl Pki {
    pub(crate) fn new() -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "test CA");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        params.not_after = date_time_ymd(2049, 12, 31);
        let authority = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let pki = Self { folder: TempDir::new().unwrap(), authority };
        fs::write(pki.path("ca.crt"), pki.authority.pem()).unwrap();
        pki
    }

    /// The path of a file of the CA, or of one of its folders.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Makes a folder with `tls.crt`, `tls.key` and `ca.crt`, or replaces the files in it.
    pub(crate) fn issue(&self, folder: &str, wanted: Wanted) -> PathBuf {
        self.issue_as(folder, wanted, "test")
    }

    /// The same, with this common name.
    pub(crate) fn issue_as(&self, folder: &str, Wanted { name, uses, until }: Wanted, common_name: &str) -> PathBuf {
        let purpose = |name| match name {
            "serverAuth" => ExtendedKeyUsagePurpose::ServerAuth,
            "clientAuth" => ExtendedKeyUsagePurpose::ClientAuth,
            other => panic!("{other} is no use of a certificate"),
        };
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, common_name);
        params.extended_key_usages = uses.split(',').map(purpose).collect();
        params.not_before = date_time_ymd(2000, 1, 1);
        params.not_after =
            date_time_ymd(until[..4].parse().unwrap(), until[4..6].parse().unwrap(), until[6..].parse().unwrap());
        let (key, folder) = (KeyPair::generate().unwrap(), self.path(folder));
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join("tls.key"), key.serialize_pem()).unwrap();
        fs::set_permissions(folder.join("tls.key"), fs::Permissions::from_mode(0o600)).unwrap();
        fs::write(folder.join("tls.crt"), params.signed_by(&key, &self.authority).unwrap().pem()).unwrap();
        fs::write(folder.join("ca.crt"), self.authority.pem()).unwrap();
        folder
    }
}
