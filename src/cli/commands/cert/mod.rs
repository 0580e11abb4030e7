//! `meridian cert`: certificates for the nodes of a cluster, for people without a certificate authority (CA) of their
//! own.
//!
//! A folder, here `certs`, has a CA and the certificates that it has issued:
//!
//! | file | content |
//! |---|---|
//! | `certs/ca.key` | the key of the CA. It belongs on no node: whoever has it can issue certificates |
//! | `certs/node/` | `tls.crt`, `tls.key` and `ca.crt`, which every node needs |
//! | `certs/n4/` | the same for a node that was added later |
//! | `certs/users/NAME/` | the same files for a user who connects to etcd's port |
//! | `certs/renewal/` | while the CA is replaced: the new CA key, and a folder for each step |
//!
//! The certificates of nodes and users are valid for 27 months, and the CA for ten years. `cert renew --keep-ca` makes new
//! certificates of the same CA in the same folders. They can be copied to their machines at any time and in any order.
//!
//! The CA is replaced in three steps. Nodes with the files of one step accept those with the files of the step
//! before and after it, so the files can be copied to one node after the other while the cluster runs.
//!
//! A token names the CA that the cluster had when it was made. So the old CA certifies the new one, and `tls.crt` has these
//! *links* after the certificate of the node, the newest first. They lead a client from the CA of its token to the node.

mod authority;
mod files;
mod users;

use crate::{
    failure::Failure,
    options::Format,
    output::{Output, print_message},
};
use anyhow::{Context as _, bail};
pub(crate) use authority::host_name;
use authority::{Authority, Content, NODE, each_certificate, user_name};
use clap::{Args, Subcommand};
use files::{AUTHORITIES, CERTIFICATE, KEY, OF_NODE};
use meridian_env::{Clock as _, SystemClock};
use serde_json::{Value, json};
use std::{
    fs,
    path::{Path, PathBuf},
    slice,
    time::Duration,
};
use users::Renewed;

const CA_KEY: &str = "ca.key";
/// Folder with the certificate that all nodes can share.
const NODES: &str = "node";
const RENEWAL: &str = "renewal";
/// Folder with a folder for each user. A renewal must not take these for folders of nodes.
const USERS: &str = "users";
/// Folders for the steps of a renewal: nodes first accept certificates of both CAs, then get certificates of the new CA,
/// and at last accept no others.
const STEPS: [&str; 3] = ["1-trust-both", "2-new-certificate", "3-trust-new"];

/// Most certificates after that of a node. Clients follow chains with up to six CAs between a node and their own.
const LINKS_MAX: usize = 6;

/// Commands that make certificates.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Make a private certificate authority (CA), and a certificate that all nodes share
    New(Names),
    /// Make a certificate for another node, with the CA of `cert new`
    Node(Names),
    /// Make or renew a certificate with which a user connects to etcd's API, as Kubernetes does
    User(User),
    /// Make new certificates, with --keep-ca or with a new CA, for changing to them without stopping the cluster
    Renew(Renew),
}

/// A folder, and the names of hosts.
#[derive(Args, Debug)]
pub struct Names {
    /// Folder of the CA; its key must stay private, so keep the folder on your own machine
    dir: PathBuf,
    /// Host names and IP addresses at which clients reach the nodes, such as n1, *.example.com or 10.0.0.1
    #[arg(required = true, value_name = "NAME", value_parser = host_name)]
    names: Vec<String>,
}

/// A folder, and the name of a user.
#[derive(Args, Debug)]
pub struct User {
    /// Folder of the CA
    dir: PathBuf,
    /// Name of the user, as in `meridian user add`
    #[arg(value_parser = user_name)]
    name: String,
}

/// Which CA to replace.
#[derive(Args, Debug)]
pub struct Renew {
    /// Folder of the CA
    dir: PathBuf,
    /// Keep the CA, and only replace the certificates of nodes and users in their folders: copy them in any order
    #[arg(long, conflicts_with = "finish")]
    keep_ca: bool,
    /// When all nodes have the files of the last step: use the new CA from now on, and delete the old one
    #[arg(long)]
    finish: bool,
}

/// Runs `meridian cert`.
///
/// # Errors
/// When files cannot be read or written, or do not fit together.
pub fn run(command: &Command, output: &mut Output) -> Result<(), Failure> {
    let now = Duration::from_millis(SystemClock.wall_ms());
    match command {
        Command::New(args) => new(args, now, output),
        Command::Node(args) => node(args, now, output),
        Command::User(args) => users::run(args, now, output),
        Command::Renew(Renew { dir, finish: true, .. }) => finish(dir, output),
        Command::Renew(Renew { dir, keep_ca: true, .. }) => reissue(dir, now, output),
        Command::Renew(Renew { dir, .. }) => renew(dir, now, output),
    }
}

fn new(args: &Names, now: Duration, output: &mut Output) -> Result<(), Failure> {
    let (key, folder) = (args.dir.join(CA_KEY), args.dir.join(NODES));
    let is_new = !has_certificate(&folder, Some(&key), &args.names)?;
    if is_new {
        files::write(&files_of_new_ca(&args.dir, &args.names, now)?)?;
    }
    print(slice::from_ref(&folder), is_new, output)?;
    advise(output, &format!("next: copy {} to every node, and start the nodes with --tls", folder.display()))?;
    let dir = args.dir.display();
    advise(output, &format!("before the certificate expires: meridian cert renew {dir} --keep-ca"))?;
    advise(output, &format!("keep {} on this machine: whoever has it can add nodes", key.display()))
}

fn node(args: &Names, now: Duration, output: &mut Output) -> Result<(), Failure> {
    // A shell would take `*` for a pattern, and Docker `:` for the end of a path.
    let name = args.names[0].replace('*', "_").replace(':', "-");
    let folder = args.dir.join(&name);
    if [NODES, RENEWAL, USERS].contains(&name.as_str()) {
        return Err(Failure::Usage(format!(
            "error: {} has another use; begin with another name of the node, such as its IP address",
            folder.display()
        )));
    }
    let is_new = !has_certificate(&folder, None, &args.names)?;
    if is_new {
        let (authority, certificates) = read_authority(&args.dir)?;
        let issued = with_links(authority.issue(&with_node(&args.names), now)?, &links(&args.dir)?);
        files::write(&files::of_node(&folder, &issued, &certificates))?;
    }
    print(slice::from_ref(&folder), is_new, output)?;
    advise(output, &format!("next: copy {} to the new node", folder.display()))
}

/// The folder with the certificate for a host, if there is one. Without the key of the CA, all hosts share one.
pub(crate) fn folder_for(dir: &Path, name: &String) -> anyhow::Result<Option<PathBuf>> {
    if !dir.try_exists()? {
        return Ok(None);
    }
    if dir.join(RENEWAL).join(CA_KEY).try_exists()? {
        bail!("the CA is being replaced; go on after `meridian cert renew {} --finish`", dir.display());
    }
    for folder in folders_with_certificates(dir)? {
        if content(&folder)?.names.contains(name) {
            return Ok(Some(folder));
        }
    }
    Ok((!dir.join(CA_KEY).try_exists()?).then(|| dir.join(NODES)))
}

/// The folder with the certificates of users, if there are any.
pub(crate) fn folder_of_users(dir: &Path) -> Option<PathBuf> {
    users::folders(dir).is_ok_and(|folders| !folders.is_empty()).then(|| dir.join(USERS))
}

/// Makes the CA and the certificates that are missing for these hosts. An interruption leaves no incomplete folder in `dir`.
pub(crate) fn provide(dir: &Path, names: &[String]) -> anyhow::Result<()> {
    let (now, partial) = (Duration::from_millis(SystemClock.wall_ms()), dir.with_extension("partial"));
    let write = |new: &[files::NewFile], folder: &Path| {
        if partial.exists() {
            fs::remove_dir_all(&partial)?;
        }
        files::write(new)?;
        fs::rename(&partial, folder).with_context(|| format!("cannot write {}", folder.display()))
    };
    if !dir.try_exists()? {
        return write(&files_of_new_ca(&partial, names, now)?, dir);
    }
    for name in names {
        if folder_for(dir, name)?.is_none() {
            let (authority, certificates) = read_authority(dir)?;
            let issued = with_links(authority.issue(&with_node(slice::from_ref(name)), now)?, &links(dir)?);
            write(
                &files::of_node(&partial, &issued, &certificates),
                &dir.join(format!("host-{}", name.replace(':', "-"))),
            )?;
        }
    }
    Ok(())
}

/// The key of a new CA, and the folder that all nodes share.
fn files_of_new_ca(dir: &Path, names: &[String], now: Duration) -> anyhow::Result<Vec<files::NewFile>> {
    let (authority, certificate) = Authority::new(now)?;
    let issued = authority.issue(&with_node(names), now)?;
    let mut new = vec![(dir.join(CA_KEY), authority.key())];
    new.extend(files::of_node(&dir.join(NODES), &issued, &certificate));
    Ok(new)
}

/// Replaces the certificates that the CA has issued by new ones with the same names.
fn reissue(dir: &Path, now: Duration, output: &mut Output) -> Result<(), Failure> {
    let (authority, _) = read_authority(dir)?;
    let (folders, links) = (folders_with_certificates(dir)?, links(dir)?);
    for folder in &folders {
        let (certificate, key) = with_links(authority.issue(&with_node(&content(folder)?.names), now)?, &links);
        files::rewrite(&folder.join(KEY), &key)?;
        files::rewrite(&folder.join(CERTIFICATE), &certificate)?;
    }
    let users = users::renew(dir, now)?;
    // Scripts copy the folders in this output to nodes, so those of users are not among them.
    for (place, folder) in folders.iter().enumerate() {
        if place == 0 && output.format == Format::Json {
            let mut object = to_json(slice::from_ref(folder), &content(folder)?, true);
            object["users"] = users.iter().map(user_to_json).collect();
            output.json(&object)?;
        } else {
            print(slice::from_ref(folder), true, output)?;
        }
    }
    advise(output, "next: copy each folder to its nodes again, in any order; they use the new files within a minute")?;
    print_users(users, output)
}

fn user_to_json(Renewed { folder, result }: &Renewed) -> Value {
    let folder = folder.display().to_string();
    match result {
        Ok(Content { names, until }) => json!({ "folder": folder, "name": names[0], "valid_until": until }),
        Err(why) => json!({ "folder": folder, "error": why }),
    }
}

/// Tells people which users have new certificates, and warns in all formats of those that have none.
fn print_users(users: Vec<Renewed>, output: &mut Output) -> Result<(), Failure> {
    let mut has_new = false;
    for Renewed { folder, result } in users {
        match result {
            Ok(content) if output.format == Format::Table => {
                print_for(&[folder], content, true, output)?;
                has_new = true;
            }
            Ok(_) => {}
            Err(why) => print_message(&format!("warning: {} was not renewed: {why}", folder.display())),
        }
    }
    if has_new {
        advise(output, "next: copy each user's folder to its programs, and restart them; `deploy` does not do this")?;
    }
    Ok(())
}

fn renew(dir: &Path, now: Duration, output: &mut Output) -> Result<(), Failure> {
    let renewal = dir.join(RENEWAL);
    let folders = STEPS.map(|step| renewal.join(step));
    let is_new = !files::exist(&files_of_renewal(&renewal))?;
    if is_new {
        let (old, old_certificates) = read_authority(dir)?;
        let (new, new_certificate) = Authority::new(now)?;
        // A node names the first CA that leads to its certificate in new tokens.
        let both = [new_certificate.as_str(), &old_certificates].concat();
        // All nodes get the same folder, so its certificate needs the names of those that were added later, too.
        let names = names_of_all(dir)?;
        let mut links = links(dir)?;
        let first = with_links(old.issue(&names, now)?, &links);
        if links.is_empty() {
            // A client finds the key that its token names only in a certificate.
            links.extend(each_certificate(&old_certificates));
        }
        links.insert(0, old.link_to(&new, now)?);
        let second = with_links(new.issue(&names, now)?, &links);
        let steps = [(&first, &both), (&second, &both), (&second, &new_certificate)];
        let mut files = vec![(renewal.join(CA_KEY), new.key())];
        for (folder, (issued, authorities)) in folders.iter().zip(steps) {
            files.extend(files::of_node(folder, issued, authorities));
        }
        files::write(&files)?;
    }
    print(&folders, is_new, output)?;
    advise(output, "next: copy the first folder to every node, then the second, then the third")?;
    advise(output, "begin with the next folder only when every node uses the one before")?;
    advise(
        output,
        "tokens stay valid; clients that name a CA file need the ca.crt of the first folder before the second",
    )?;
    for folder in users::folders(dir)? {
        let remedy = users::remedy(dir, &folder);
        advise(output, &format!("before the second folder, {} needs a new certificate: {remedy}", folder.display()))?;
    }
    advise(output, &format!("at the end: meridian cert renew {} --finish", dir.display()))
}

fn finish(dir: &Path, output: &mut Output) -> Result<(), Failure> {
    let renewal = dir.join(RENEWAL);
    if !files::exist(&files_of_renewal(&renewal))? {
        let dir = dir.display();
        return Err(anyhow::anyhow!("no renewal has begun: `meridian cert renew {dir}` begins one").into());
    }
    let folders = folders_with_certificates(dir)?;
    for folder in &folders {
        for file in OF_NODE {
            files::replace(&folder.join(file), &renewal.join(STEPS[2]).join(file))?;
        }
    }
    files::replace(&dir.join(CA_KEY), &renewal.join(CA_KEY))?;
    fs::remove_dir_all(&renewal).with_context(|| format!("cannot delete {}", renewal.display()))?;
    print(&folders, true, output)
}

/// Prints which folders have certificates, and for what. All of them have the same names.
fn print(folders: &[PathBuf], changed: bool, output: &mut Output) -> Result<(), Failure> {
    print_for(folders, content(&folders[0])?, changed, output)
}

fn print_for(folders: &[PathBuf], content: Content, changed: bool, output: &mut Output) -> Result<(), Failure> {
    let paths = paths_of(folders);
    match output.format {
        Format::Json => output.json(&to_json(folders, &content, changed)),
        Format::Plain => paths.iter().try_for_each(|path| output.line(path)),
        Format::Table => {
            let done = if changed { "wrote" } else { "nothing was changed, because there are certificates in" };
            let date = content.until.split('T').next().unwrap_or_default();
            output.sentence(&format!("{done} {}", paths.join(", ")))?;
            output.sentence(&format!("valid until {date} for {}", content.names.join(", ")))
        }
    }
}

fn to_json(folders: &[PathBuf], Content { names, until }: &Content, changed: bool) -> Value {
    json!({ "changed": changed, "folders": paths_of(folders), "names": names, "valid_until": until })
}

fn paths_of(folders: &[PathBuf]) -> Vec<String> {
    folders.iter().map(|folder| folder.display().to_string()).collect()
}

/// Prints a sentence for people.
fn advise(output: &mut Output, text: &str) -> Result<(), Failure> {
    if output.format == Format::Table { output.sentence(text) } else { Ok(()) }
}

/// Whether a folder has a certificate, and the file `other` exists. It is an error if the certificate lacks a name.
fn has_certificate(folder: &Path, other: Option<&PathBuf>, names: &[String]) -> anyhow::Result<bool> {
    let files = OF_NODE.map(|file| folder.join(file));
    if !files::exist(&files.iter().chain(other).cloned().collect::<Vec<_>>())? {
        return Ok(false);
    }
    let existing = content(folder)?.names;
    let Some(missing) = names.iter().find(|name| !existing.contains(name)) else { return Ok(true) };
    bail!(
        "nothing was changed, because {} exists, but its certificate is not valid for {missing}\n  \
         next: make another certificate with `meridian cert node`",
        folder.display()
    )
}

/// Reads the CA of a folder. Returns it with the content of `ca.crt`.
fn read_authority(dir: &Path) -> anyhow::Result<(Authority, String)> {
    let (key, certificates) = (dir.join(CA_KEY), dir.join(NODES).join(AUTHORITIES));
    if !key.try_exists()? {
        bail!("there is no {}; `meridian cert new` makes a CA", key.display());
    }
    let renewal = dir.join(RENEWAL);
    if renewal.join(CA_KEY).try_exists()? {
        bail!(
            "the CA is being replaced: until `meridian cert renew {} --finish`, nodes get the folders in {}",
            dir.display(),
            renewal.display()
        );
    }
    let text = files::read(&certificates)?;
    let authority = Authority::read(&files::read(&key)?, &text)
        .with_context(|| format!("cannot use {} with {}", key.display(), certificates.display()))?;
    Ok((authority, text))
}

/// The links from earlier CAs to that of this folder.
fn links(dir: &Path) -> anyhow::Result<Vec<String>> {
    Ok(each_certificate(&files::read(&dir.join(NODES).join(CERTIFICATE))?).skip(1).collect())
}

fn with_links((certificate, key): (String, String), links: &[String]) -> (String, String) {
    (certificate + &links[..links.len().min(LINKS_MAX)].concat(), key)
}

fn content(folder: &Path) -> anyhow::Result<Content> {
    let path = folder.join(CERTIFICATE);
    Content::read(&files::read(&path)?).with_context(|| format!("cannot use {}", path.display()))
}

fn files_of_renewal(renewal: &Path) -> Vec<PathBuf> {
    let of_steps = STEPS.iter().flat_map(|step| OF_NODE.map(|file| renewal.join(step).join(file)));
    of_steps.chain([renewal.join(CA_KEY)]).collect()
}

/// The folders with the certificates that the CA has issued, the one for all nodes first.
fn folders_with_certificates(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut folders = Vec::new();
    for entry in fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))? {
        let folder = entry?.path();
        match folder.join(CERTIFICATE).try_exists() {
            Ok(true) => folders.push(folder),
            Err(error) if !folder.is_file() => {
                print_message(&format!("warning: {} is left out: {error}", folder.display()))
            }
            _ => {}
        }
    }
    folders.sort_by_key(|folder| (!folder.ends_with(NODES), folder.clone()));
    Ok(folders)
}

/// The names in all certificates that the CA has issued.
fn names_of_all(dir: &Path) -> anyhow::Result<Vec<String>> {
    let mut names = Vec::new();
    for folder in folders_with_certificates(dir)? {
        names.extend(content(&folder)?.names);
    }
    Ok(with_node(&names))
}

/// These names after the one that every node has, each once.
fn with_node(names: &[String]) -> Vec<String> {
    let mut all = vec![NODE.to_owned()];
    for name in names {
        if !all.contains(name) {
            all.push(name.clone());
        }
    }
    all
}
