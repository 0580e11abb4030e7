//! The certificates of users, in `certs/users/NAME/`. Their common name is the name of the user, and so decides the permissions.

use super::{
    AUTHORITIES, CA_KEY, CERTIFICATE, RENEWAL, STEPS, USERS, User, advise,
    authority::{Authority, Content, user_name},
    content, files, files_of_renewal, print_for, read_authority,
};
use crate::{failure::Failure, output::Output};
use anyhow::Context as _;
use meridian_env::storage::may_be;
use std::{
    fs,
    path::{Path, PathBuf},
    slice,
    time::Duration,
};

/// What a renewal has done with the folder of a user.
pub(super) struct Renewed {
    pub(super) folder: PathBuf,
    /// The new certificate, or why there is none and what to do.
    pub(super) result: Result<Content, String>,
}

/// Runs `meridian cert user`.
pub(super) fn run(User { dir, name }: &User, now: Duration, output: &mut Output) -> Result<(), Failure> {
    let folder = dir.join(USERS).join(name);
    let renewal = dir.join(RENEWAL);
    // From the first step of a renewal on, nodes accept both CAs, and from the last one on only the new one.
    let (authority, certificates) = if files::exist(&files_of_renewal(&renewal))? {
        let both = files::read(&renewal.join(STEPS[0]).join(AUTHORITIES))?;
        (Authority::read(&files::read(&renewal.join(CA_KEY))?, &both)?, both)
    } else {
        read_authority(dir)?
    };
    let issued = issue(&folder, name, &authority, &certificates, now)?;
    print_for(slice::from_ref(&folder), issued, true, output)?;
    advise(output, &format!("next: meridian user add {name} --write _etcd"))
}

/// Replaces the certificates that the CA has issued to users by new ones with the same subjects. Other folders stay as they are.
pub(super) fn renew(dir: &Path, now: Duration) -> anyhow::Result<Vec<Renewed>> {
    let (authority, certificates) = read_authority(dir)?;
    let renew_one = |folder: &Path| {
        let name = authority.user_of(&files::read(&folder.join(CERTIFICATE))?)?;
        issue(folder, &name, &authority, &certificates, now)
    };
    let renewed = folders(dir)?.into_iter().map(|folder| {
        let result = renew_one(&folder).map_err(|why| format!("{why:#}; {}", remedy(dir, &folder)));
        Renewed { folder, result }
    });
    Ok(renewed.collect())
}

/// The folders of all users, by name.
pub(super) fn folders(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let users = dir.join(USERS);
    if !may_be(&users, fs::Metadata::is_dir) {
        return Ok(Vec::new());
    }
    let mut folders = Vec::new();
    for entry in fs::read_dir(&users).with_context(|| format!("cannot read {}", users.display()))? {
        folders.push(entry?.path());
    }
    folders.retain(|folder| may_be(folder, fs::Metadata::is_dir));
    folders.sort();
    Ok(folders)
}

/// The command that makes a certificate for the user of a folder.
pub(super) fn remedy(dir: &Path, folder: &Path) -> String {
    let name = folder.file_name().and_then(|name| user_name(name.to_str()?).ok());
    format!("`meridian cert user {} {}` makes a new one", dir.display(), name.as_deref().unwrap_or("NAME"))
}

/// Writes the files of a user. Some may be missing: the key is often moved to the machine of the user.
fn issue(
    folder: &Path,
    name: &str,
    authority: &Authority,
    authorities: &str,
    now: Duration,
) -> anyhow::Result<Content> {
    let new = files::of_node(folder, &authority.issue_to_user(name, now)?, authorities);
    let (present, missing): (Vec<_>, Vec<_>) = new.into_iter().partition(|(path, _)| path.exists());
    files::write(&missing)?;
    present.iter().try_for_each(|(path, content)| files::rewrite(path, content))?;
    Ok(Content { names: vec![name.to_owned()], ..content(folder)? })
}
