//! The folder of a release, which has a package for each processor. Its `SHA256SUMS` says which files belong to it.

use super::package::{Contents, Kind, PROCESSORS, Package};
use anyhow::{Context as _, bail, ensure};
use meridian_tls::text;
use std::path::Path;

pub(super) const SUMS: &str = "SHA256SUMS";

/// Reads what `--package` names: a file or a release. Of a release, a cluster keeps the `installed` kind, and a new one gets archives.
pub(super) fn read(path: &Path, installed: Option<Kind>) -> anyhow::Result<(Package, Contents)> {
    if !path.is_dir() {
        let (package, bytes) = Package::read(path)?;
        let contents = Contents::from([(package.digest.clone(), bytes)]);
        return Ok((package, contents));
    }

    let sums = text::read(&path.join(SUMS));
    let sums =
        sums.with_context(|| format!("{} is not the folder of a release: cannot read its {SUMS}", path.display()))?;
    let sums = String::from_utf8_lossy(&sums);
    let kinds =
        if installed == Some(Kind::Debian) { [Kind::Debian, Kind::Archive] } else { [Kind::Archive, Kind::Debian] };

    for kind in kinds {
        let (mut packages, contents) = read_kind(path, &sums, kind)?;
        if !packages.is_empty() {
            let first = packages.remove(0);
            return Ok((Package { others: packages, ..first }, contents));
        }
    }
    bail!("{} has no archive or Debian package that its {SUMS} lists", path.display())
}

/// Files that were not downloaded are skipped. The plan names each host for which no package is left.
fn read_kind(folder: &Path, sums: &str, kind: Kind) -> anyhow::Result<(Vec<Package>, Contents)> {
    let mut packages = Vec::new();
    let mut contents = Contents::new();
    for (processor, ..) in PROCESSORS {
        let ending = name_ending(kind, processor);
        let mut listed = sums
            .lines()
            .filter_map(sum_and_name)
            .filter(|(_, name)| name.ends_with(&ending) && folder.join(name).exists());
        let Some((sum, name)) = listed.next() else { continue };
        ensure!(listed.all(|(_, other)| other == name), "{} has several packages for {processor}", folder.display());

        let (package, bytes) = Package::read(&folder.join(name))?;
        ensure!(
            package.digest.eq_ignore_ascii_case(sum),
            "{} is damaged: {SUMS} has another checksum",
            folder.join(name).display()
        );
        contents.insert(package.digest.clone(), bytes);
        packages.push(package);
    }
    Ok((packages, contents))
}

/// `sha256sum --binary` marks the name with a star.
fn sum_and_name(line: &str) -> Option<(&str, &str)> {
    let (sum, name) = line.trim().split_once(char::is_whitespace)?;
    Some((sum, name.trim_start().trim_start_matches('*')))
}

/// How the name of a package ends in a release.
pub(super) fn name_ending(kind: Kind, processor: &str) -> String {
    match PROCESSORS.iter().find(|(uname, ..)| *uname == processor) {
        Some((_, debian, _)) if kind == Kind::Debian => format!("_{debian}.deb"),
        _ => format!("-{processor}.tar.gz"),
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{folder::Folder, package::digest},
        *,
    };
    use std::fs;

    const FILES: [(&str, &[u8]); 5] = [
        ("meridian-7-aarch64.tar.gz", b"\x1f\x8b arm"),
        ("meridian-7-source.tar.gz", b"\x1f\x8b source"),
        ("meridian-7-x86_64.tar.gz", b"\x1f\x8b intel"),
        ("meridian_7_amd64.deb", b"!<arch>\ndebian intel"),
        ("meridian_7_arm64.deb", b"!<arch>\ndebian arm"),
    ];

    fn release(line: impl Fn(String, &str) -> String) -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        for (name, bytes) in FILES {
            fs::write(folder.path().join(name), bytes).unwrap();
        }
        fs::write(folder.path().join("meridian-6-x86_64.tar.gz"), b"\x1f\x8b older").unwrap();
        fs::write(folder.path().join(SUMS), FILES.map(|(name, bytes)| line(digest(bytes), name)).concat()).unwrap();
        folder
    }

    #[test]
    fn each_processor_gets_its_package_also_from_the_kept_copy() {
        let plain = release(|sum, name| format!("{sum}  {name}\n"));
        let of_windows = release(|sum, name| format!("{} *{name}\r\n", sum.to_uppercase()));
        let folder = Folder::open(&plain.path().join("cluster"), true).unwrap();

        for (installed, files) in [(None, [2, 0]), (Some(Kind::Debian), [3, 4])] {
            let (package, contents) = read(plain.path(), installed).unwrap();
            let chosen = ["x86_64", "aarch64"].map(|processor| &*contents[&package.for_processor(processor).digest]);
            assert_eq!(chosen, files.map(|at| FILES[at].1));
            assert_eq!(read(of_windows.path(), installed).unwrap().0, package);

            folder.keep_package(&package, &contents).unwrap();
            assert_eq!(read(&folder.package(&package), None).unwrap(), (package, contents));
        }
    }

    #[test]
    fn a_damaged_package_is_refused_and_a_missing_one_is_skipped() {
        let folder = release(|sum, name| format!("{sum}  {name}\n"));
        let refusal = || read(folder.path(), None).unwrap_err().to_string();
        fs::write(folder.path().join(FILES[0].0), b"\x1f\x8b").unwrap();
        assert!(refusal().contains("aarch64.tar.gz is damaged"));

        fs::remove_file(folder.path().join(FILES[0].0)).unwrap();
        assert_eq!(read(folder.path(), None).unwrap().0.all().count(), 1);

        fs::remove_file(folder.path().join(SUMS)).unwrap();
        assert!(refusal().contains("not the folder of a release"));
    }
}
