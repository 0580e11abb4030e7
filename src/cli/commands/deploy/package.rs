//! The file that is installed on the hosts: a binary, an archive or a Debian package.

use anyhow::{Context as _, bail};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::{collections::BTreeMap, path::Path};

/// Names and texts of the units. A Debian package brings its own.
pub(super) const UNITS: [[&str; 2]; 6] = [
    ["meridian.service", include_str!("../../../../deploy/systemd/meridian.service")],
    ["meridian-backup.service", include_str!("../../../../deploy/systemd/meridian-backup.service")],
    ["meridian-backup.timer", include_str!("../../../../deploy/systemd/meridian-backup.timer")],
    ["meridian-backup-verify.service", include_str!("../../../../deploy/systemd/meridian-backup-verify.service")],
    ["meridian-backup-verify.timer", include_str!("../../../../deploy/systemd/meridian-backup-verify.timer")],
    ["meridian-backup-follow.service", include_str!("../../../../deploy/systemd/meridian-backup-follow.service")],
];

/// Keeps `needrestart` from restarting a node.
pub(super) const NEEDRESTART: &str = include_str!("../../../../deploy/systemd/needrestart.conf");

/// Each processor as `uname -m`, Debian and ELF name it.
pub(super) const PROCESSORS: [(&str, &str, u8); 3] =
    [("x86_64", "amd64", 62), ("aarch64", "arm64", 183), ("riscv64", "riscv64", 243)];

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Kind {
    Binary,
    Archive,
    Debian,
}

impl Kind {
    /// Its name in `host.sh`.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Binary => "binary",
            Self::Archive => "archive",
            Self::Debian => "debian",
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Package {
    pub kind: Kind,
    pub digest: String,
    /// Not known for a package that was renamed. In any case, each host runs the program before it installs it.
    pub processor: Option<String>,
    /// The packages of the same release for further processors.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub others: Vec<Self>,
}

/// The bytes of packages, by their digests.
pub(super) type Contents = BTreeMap<String, Vec<u8>>;

/// The hash that `sha256sum` prints.
pub(super) fn digest(bytes: impl AsRef<[u8]>) -> String {
    meridian_base::key::hex(&Sha256::digest(bytes))
}

impl Package {
    pub(super) fn read(path: &Path) -> anyhow::Result<(Self, Vec<u8>)> {
        let bytes = std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
        Ok((Self::of(&path.file_name().unwrap_or_default().to_string_lossy(), &bytes)?, bytes))
    }

    pub(super) fn of(name: &str, bytes: &[u8]) -> anyhow::Result<Self> {
        let kind = match bytes {
            [0x7f, b'E', b'L', b'F', ..] => Kind::Binary,
            [0x1f, 0x8b, ..] => Kind::Archive,
            _ if bytes.starts_with(b"!<arch>\ndebian") => Kind::Debian,
            _ => bail!(
                "{name} is not a Linux binary, .tar.gz or .deb; give --package the folder of a release, or one of its files"
            ),
        };
        let processor = PROCESSORS.iter().find(|(uname, debian, elf)| match kind {
            Kind::Binary => bytes.get(18..20) == Some(&[*elf, 0]),
            Kind::Archive | Kind::Debian => name.contains(uname) || name.contains(debian),
        });
        Ok(Self {
            kind,
            digest: digest(bytes),
            processor: processor.map(|(uname, ..)| (*uname).to_owned()),
            others: Vec::new(),
        })
    }

    /// This package and the others.
    pub(super) fn all(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.others)
    }

    /// The package for a host. If none fits, this is the first one, which the plan refuses.
    pub(super) fn for_processor(&self, processor: &str) -> &Self {
        self.others.iter().find(|other| other.processor.as_deref() == Some(processor)).unwrap_or(self)
    }

    pub(super) fn has_all_of(&self, other: &Self) -> bool {
        other.all().all(|wanted| self.all().any(|own| own.digest == wanted.digest))
    }
}

/// Refuses a program that cannot run in a cluster with this feature level. `version` is the output of `meridian version`.
pub(super) fn check_release(version: &str, feature_level: u32) -> anyhow::Result<()> {
    let release = version.strip_prefix("meridian ").context("the package is not Meridian")?;
    // Release 0.8 knows level 8, and no release 0.N knows a higher level than N.
    let minor = release.strip_prefix("0.").and_then(|rest| rest.split('.').next()?.parse::<u32>().ok());
    if minor.is_some_and(|minor| minor < feature_level) {
        bail!("there is no way back to {release}, because the cluster has feature level {feature_level}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_content_gives_the_kind() {
        let of = |name, bytes: &[u8]| Package::of(name, bytes).map(|package| (package.kind, package.processor)).ok();
        let arm = [b"\x7fELF".as_slice(), &[0; 14], &[183, 0]].concat();
        assert_eq!(of("amd64", &arm), Some((Kind::Binary, Some("aarch64".into()))));
        assert_eq!(of("m_amd64.deb", b"!<arch>\ndebian-binary"), Some((Kind::Debian, Some("x86_64".into()))));
        assert_eq!(of("m.tgz", b"\x1f\x8b"), Some((Kind::Archive, None)));
        assert_eq!(of("m.deb", b"<html>"), None);
    }

    #[test]
    fn a_finished_upgrade_has_no_way_back() {
        let own = concat!("meridian ", env!("CARGO_PKG_VERSION"));
        assert!(check_release(own, meridian_base::feature::Level::LATEST.number()).is_ok());
        assert!(check_release("meridian 0.8.0+07e1", 8).is_ok() && check_release("meridian 0.80.0", 9).is_ok());
        assert!(check_release("meridian 0.8.0+07e1", 9).is_err() && check_release("meridian 0.7.0", 8).is_err());
        assert!(check_release("", 0).is_err());
    }
}
