//! `meridian user`: users, their grants and their tokens.
//!
//! A change replaces the whole record of a user. So each command reads the record first, and the cluster refuses the
//! change if somebody else was faster.
//!
//! Invariants:
//! * the secret of a token is printed or saved once, by the command that makes the token. The cluster never gets it;
//! * a file that has something is replaced only with `--overwrite`, and only when the cluster has the new token.

use super::quota;
use crate::{
    failure::Failure,
    files::output_file::OutputFile,
    options::{Format, Options},
    output::{Output, print_message},
    remote::Remote,
    text::{bytes_of_argument, to_json, visible},
};
use clap::{Args, Subcommand};
use meridian_base::words::counted;
use meridian_client::user_token::NewToken;
use meridian_env::{Clock as _, SystemClock};
use meridian_node::config::units;
use meridian_proto::v1::{self, Right};
use meridian_server::{ETCD_KEYSPACE, ROOT_ROLE, etcd_keyspace, leave_root_at};
use meridian_tls::Pin;
use serde_json::{Value, json};
use std::{fs, path::PathBuf};

const DAY_MS: u64 = 24 * 3_600_000;

/// The stores and roles of users, by their names.
type EtcdUsers = std::collections::BTreeMap<String, v1::EtcdUser>;

/// Commands about users.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// List the users with their grants and tokens; `anonymous` stands for requests without a token
    List,
    /// Add a user, and print a token for it
    Add {
        /// Name of the new user
        name: String,
        /// What the user may do
        #[command(flatten)]
        grants: Grants,
        /// The token
        #[command(flatten)]
        token: TokenArgs,
    },
    /// Replace the grants of a user; its tokens stay valid
    Set {
        /// Name of the user
        name: String,
        /// What the user may do
        #[command(flatten)]
        grants: Grants,
        /// Limit `anonymous` although programs without a token use the cluster
        #[arg(long)]
        anyway: bool,
    },
    /// Print one more token of a user; the old ones stay valid
    Token {
        /// Name of the user
        name: String,
        /// The token
        #[command(flatten)]
        token: TokenArgs,
    },
    /// Show or limit the requests per second of a user, and the size of all keyspaces in which it may write
    Quota(quota::Quota),
    /// Remove a user with all tokens, or only one token; without `anonymous`, every request needs a token
    Revoke {
        /// Name of the user
        name: String,
        /// Revoke only the token whose id begins like this
        #[arg(long, value_name = "ID")]
        token: Option<String>,
        /// Revoke `anonymous` although programs without a token use the cluster
        #[arg(long)]
        anyway: bool,
    },
}

/// How long a new token is valid, and where it goes.
#[derive(Args, Debug, Default)]
pub struct TokenArgs {
    /// How long the token is valid, such as 90d or 12h [default: for ever]
    #[arg(long, value_name = "DURATION", value_parser = lifetime)]
    expires: Option<u64>,
    /// Write the token to this file, which only you can read, instead of printing it
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,
    /// Replace the file of --save, and what is in it
    #[arg(long, requires = "save")]
    overwrite: bool,
}

impl TokenArgs {
    /// Prepares the file for the token. So a file that cannot be written is found before the cluster has a new token.
    fn open(&self) -> Result<Option<OutputFile>, Failure> {
        let Some(path) = &self.save else { return Ok(None) };
        // An empty one is left when a command failed whose output a shell had sent there.
        if !self.overwrite && fs::metadata(path).is_ok_and(|file| file.is_file() && file.len() > 0) {
            let message = format!(
                "error: {} exists, perhaps with a token that is in use: name another file, or add --overwrite",
                path.display()
            );
            return Err(Failure::Usage(message));
        }
        let unwritable = |error| anyhow::anyhow!("cannot write {}: {error}; no token was made", path.display());
        Ok(Some(OutputFile::open_private(path).map_err(unwritable)?))
    }
}

/// What a user may do. A scope is a keyspace (`orders`), the keys of one with a prefix (`catalog/eu-`), or everything
/// (`*`).
#[derive(Args, Debug, Default)]
#[group(required = true, multiple = true)]
pub struct Grants {
    /// Allow to read: a keyspace (orders), keys with a prefix (catalog/eu-) or everything (*); can be repeated
    #[arg(long, value_name = "SCOPE")]
    read: Vec<String>,
    /// Allow to read and write; can be repeated
    #[arg(long, value_name = "SCOPE")]
    write: Vec<String>,
    /// Allow also to manage a keyspace or, with *, the whole cluster; can be repeated
    #[arg(long, value_name = "SCOPE")]
    admin: Vec<String>,
    /// Copy the grants of another user, with its store and roles
    #[arg(long, value_name = "USER")]
    like: Option<String>,
    /// Use the store _etcd.NAME for the user's calls of etcd's API; without other grants, also allow to write it
    #[arg(long, value_name = "NAME")]
    etcd_store: Option<String>,
    /// At etcd's port, certificates with this common name stand for the user, too; can be repeated; alone, it leaves the grants as they are
    #[arg(long, value_name = "NAME")]
    common_name: Vec<String>,
    /// Remove the user's common names
    #[arg(long, conflicts_with = "common_name")]
    no_common_names: bool,
}

impl Grants {
    /// Whether any flag is about grants, and not only about common names.
    const fn has_grants(&self) -> bool {
        let has_scopes = !(self.read.is_empty() && self.write.is_empty() && self.admin.is_empty());
        has_scopes || self.like.is_some() || self.etcd_store.is_some()
    }

    fn resolve(&self, users: &[v1::User], hex: bool) -> Result<Vec<v1::Grant>, Failure> {
        let mut grants = match &self.like {
            Some(name) => find(users, name)?.grants.clone(),
            None => Vec::new(),
        };
        for (right, scopes) in [(Right::Read, &self.read), (Right::Write, &self.write), (Right::Admin, &self.admin)] {
            for scope in scopes {
                let (keyspace, prefix) = scope.split_once('/').unwrap_or((scope, ""));
                let prefix = bytes_of_argument(prefix.as_bytes(), hex)?;
                grants.push(v1::Grant { right: right.into(), keyspace: keyspace.to_owned(), prefix });
            }
        }
        if let Some(store) = self.etcd_store.as_ref().filter(|_| grants.is_empty()) {
            grants.push(v1::Grant { right: Right::Write.into(), keyspace: etcd_keyspace(store), ..Default::default() });
        }
        Ok(grants)
    }

    /// The new store, roles and common names of a user. `None`: they stay as they are.
    async fn etcd(&self, name: &str, known: &EtcdUsers, remote: &Remote) -> Result<Option<v1::EtcdUser>, Failure> {
        let copied = self.like.as_ref().and_then(|like| known.get(like));
        let sets_names = self.no_common_names || !self.common_name.is_empty();
        if copied.is_none() && self.etcd_store.is_none() && !sets_names {
            return Ok(None);
        }
        let own = known.get(name);
        let mut etcd = copied.or(own).cloned().unwrap_or_default();
        etcd.common_names = own.and_then(|own| own.common_names.clone());
        if sets_names {
            etcd.common_names = Some(v1::CommonNames { names: self.common_name.clone() });
        }
        let source = store_of(&etcd).to_owned();
        let chosen = self.etcd_store.as_deref().map(etcd_keyspace);
        let store = chosen.as_deref().unwrap_or(&source);
        // If a user with `root` moves, the cluster takes that role for the one of its old store.
        let moves_root = own.is_some_and(|own| store_of(own) != store && own.roles.iter().any(|id| id == ROOT_ROLE));
        if source != store || moves_root {
            leave_root_at(&source, &mut etcd.roles);
        }
        let Some(keyspace) = chosen else { return Ok(Some(etcd)) };
        if keyspace != ETCD_KEYSPACE && remote.keyspaces().await?.iter().all(|found| found.name != keyspace) {
            let next = format!("`meridian etcd list` shows all, and `meridian keyspace create {keyspace}` makes it");
            return Err(Failure::NotFound(format!("there is no store {keyspace:?}; {next}")));
        }
        Ok(Some(v1::EtcdUser { keyspace, ..etcd }))
    }
}

/// Reads how long a token is valid, in milliseconds.
fn lifetime(text: &str) -> Result<u64, String> {
    match units::duration_ms(text)? {
        0 => Err("a token must be valid for more than zero time".to_owned()),
        ms => Ok(ms),
    }
}

fn find<'a>(users: &'a [v1::User], name: &str) -> Result<&'a v1::User, Failure> {
    let unknown = || Failure::NotFound(format!("there is no user {name:?}; `meridian user list` shows all"));
    users.iter().find(|user| user.name == name).ok_or_else(unknown)
}

/// Runs `meridian user`.
///
/// # Errors
/// When the command is refused or the cluster gives no answer.
pub async fn run(command: &Command, options: &Options, output: &mut Output) -> Result<(), Failure> {
    let remote = Remote::connect(options).await?;
    // A user may look at its own quota, but not at the users.
    let v1::ListUsersReply { users, mut etcd_users, .. } =
        if matches!(command, Command::Quota(_)) { Default::default() } else { remote.users().await? };
    // The nodes have just shown certificates of this CA.
    let pin = || options.client().connector()?.pin();
    match command {
        Command::List => list(&users, &etcd_users, output),
        Command::Quota(args) => quota::run(args, true, &remote, output).await,
        Command::Add { name, grants, token } => {
            if users.iter().any(|user| user.name == *name) {
                let message = format!(
                    "error: there is a user {name:?} already; `meridian user set` changes its grants, and `meridian user \
                     token` makes another token"
                );
                return Err(Failure::Usage(message));
            }
            let user = v1::User { grants: grants.resolve(&users, options.hex)?, ..v1::User::default() };
            let etcd = grants.etcd(name, &etcd_users, &remote).await?;
            add_token(&remote, name, (user, etcd), token, pin()?, output).await
        }
        Command::Set { name, grants, anyway } => {
            let etcd = grants.etcd(name, &etcd_users, &remote).await?;
            let mut user = find(&users, name)?.clone();
            if grants.has_grants() {
                user.grants = grants.resolve(&users, options.hex)?;
            }
            let was = user.version;
            let user = Some(user);
            let request = v1::SetUserRequest { name: name.clone(), user: user.clone(), was, anyway: *anyway };
            change(&remote, request, etcd.clone()).await?;
            etcd_users.extend(etcd.map(|etcd| (name.clone(), etcd)));
            list(user.as_slice(), &etcd_users, output)
        }
        Command::Token { name, token } => {
            add_token(&remote, name, (find(&users, name)?.clone(), None), token, pin()?, output).await
        }
        Command::Revoke { name, token, anyway } => {
            let user = find(&users, name)?;
            let left = token.as_ref().map(|token| without_token(user, token)).transpose()?;
            let request = v1::SetUserRequest { name: name.clone(), user: left, was: user.version, anyway: *anyway };
            change(&remote, request, None).await?;

            if output.format == Format::Table {
                print_message(&match token {
                    Some(id) => format!("revoked the token {id} of {name}"),
                    None => format!("revoked {name} with all its grants and tokens"),
                });
            }
            Ok(())
        }
    }
}

/// The user without the token whose id begins with this text.
fn without_token(user: &v1::User, id: &str) -> Result<v1::User, Failure> {
    let matching: Vec<&v1::UserToken> = user.tokens.iter().filter(|token| token.id.starts_with(id)).collect();
    let [token] = matching.as_slice() else {
        let many = if matching.is_empty() { "no token" } else { "several tokens" };
        let message = format!("{:?} has {many} whose id begins with {id:?}; see `meridian user list`", user.name);
        return Err(Failure::NotFound(message));
    };
    let tokens = user.tokens.iter().filter(|other| other.id != token.id).cloned().collect();
    Ok(v1::User { tokens, ..user.clone() })
}

/// Adds a token to a user, and prints or saves it. Tokens that have expired are removed.
async fn add_token(
    remote: &Remote,
    name: &str,
    (mut user, etcd): (v1::User, Option<v1::EtcdUser>),
    args: &TokenArgs,
    pin: Option<Pin>,
    output: &mut Output,
) -> Result<(), Failure> {
    let file = args.open()?;
    let (token, now_ms) = (NewToken::random(pin), SystemClock.wall_ms());
    let expires_unix_ms = args.expires.map_or(0, |ms| now_ms.saturating_add(ms));
    let (id, sha256) = (token.id.clone(), token.sha256.to_vec().into());
    user.tokens.retain(|token| token.expires_unix_ms == 0 || token.expires_unix_ms > now_ms);
    user.tokens.push(v1::UserToken { id, sha256, expires_unix_ms });
    let was = user.version;
    change(remote, v1::SetUserRequest { name: name.to_owned(), user: Some(user), was, anyway: false }, etcd).await?;
    let path = args.save.as_ref().map(|path| path.display().to_string());
    if let (Some(mut file), Some(path)) = (file, &path) {
        file.line(&token.text).and_then(|()| file.finish()).map_err(|error| {
            let next = format!("`meridian user token {name}` makes another token");
            anyhow::anyhow!(
                "the cluster has the new token, but it could not be written to {path}: {error}\n  next: {next}"
            )
        })?;
    }
    match (output.format, path) {
        (Format::Json, path) => {
            let expires = (expires_unix_ms != 0).then_some(expires_unix_ms);
            let printed = path.is_none().then_some(&token.text);
            let mut made = json!({ "user": name, "id": token.id, "token": printed, "expires_unix_ms": expires });
            if let Some(path) = path {
                made["file"] = path.into();
            }
            output.json(&made)
        }
        (Format::Table, Some(path)) => output.sentence(&format!("wrote the token of {name} to {path}")),
        (Format::Plain, Some(path)) => output.line(&path),
        (Format::Table | Format::Plain, None) => output.line(&token.text),
    }
}

/// Changes a user, and says which nodes do not have the change yet.
async fn change(remote: &Remote, request: v1::SetUserRequest, etcd: Option<v1::EtcdUser>) -> Result<(), Failure> {
    let reply = remote.admin().set_etcd_user(request, etcd).await?;
    if !reply.nodes_behind.is_empty() {
        let nodes: Vec<String> = reply.nodes_behind.iter().map(|node| format!("n{node}")).collect();
        print_message(&format!(
            "warning: these nodes do not have the change yet, and use the old grants and tokens until they are in contact: {}",
            nodes.join(", ")
        ));
    }
    Ok(())
}

fn list(users: &[v1::User], etcd_users: &EtcdUsers, output: &mut Output) -> Result<(), Failure> {
    match output.format {
        Format::Json => users.iter().try_for_each(|user| {
            let mut shown = user_json(user);
            if let Some(etcd) = etcd_users.get(&user.name) {
                shown["etcd_store"] = store_of(etcd).into();
                shown["etcd_roles"] = etcd.roles.clone().into();
                shown["common_names"] = common_names_of(etcd).into();
            }
            output.json(&shown)
        }),
        Format::Plain => users.iter().try_for_each(|user| output.line(&user.name)),
        Format::Table => {
            let now_ms = SystemClock.wall_ms();
            let or_dash = |texts: Vec<String>| if texts.is_empty() { "-".to_owned() } else { texts.join(", ") };
            let line = |user: &v1::User| {
                let mut grants: Vec<_> =
                    user.grants.iter().map(|grant| format!("{} {}", right(grant), scope(grant))).collect();
                if let Some(etcd) = etcd_users.get(&user.name) {
                    grants.extend(etcd.roles.iter().map(|role| format!("role {}", visible(role))));
                    grants.push(format!("uses the store {}", store_of(etcd)));
                    grants.extend(common_names_of(etcd).iter().map(|name| format!("common name {}", visible(name))));
                }
                let tokens = user.tokens.iter().map(|token| token_text(token, now_ms)).collect();
                vec![user.name.clone(), or_dash(grants), or_dash(tokens)]
            };
            output.table(&["USER", "GRANTS", "TOKENS"], users.iter().map(line).collect())
        }
    }
}

fn store_of(etcd: &v1::EtcdUser) -> &str {
    if etcd.keyspace.is_empty() { ETCD_KEYSPACE } else { &etcd.keyspace }
}

fn common_names_of(etcd: &v1::EtcdUser) -> &[String] {
    etcd.common_names.as_ref().map_or(&[], |common| &common.names)
}

fn right(grant: &v1::Grant) -> &'static str {
    match grant.right() {
        Right::Read => "read",
        Right::Write => "write",
        Right::Admin => "admin",
        Right::Unspecified => "nothing on",
    }
}

/// A scope as `--read` takes it.
fn scope(grant: &v1::Grant) -> String {
    let prefix = String::from_utf8_lossy(&grant.prefix);
    if prefix.is_empty() { grant.keyspace.clone() } else { format!("{}/{}", grant.keyspace, visible(&prefix)) }
}

/// The id of a token, with the time for which it is still valid.
fn token_text(token: &v1::UserToken, now_ms: u64) -> String {
    let left_ms = token.expires_unix_ms.saturating_sub(now_ms);
    match token.expires_unix_ms {
        0 => token.id.clone(),
        _ if left_ms == 0 => format!("{} (expired)", token.id),
        _ if left_ms < 2 * DAY_MS => format!("{} (for {} h)", token.id, left_ms.div_ceil(3_600_000)),
        _ => format!("{} (for {})", token.id, counted(left_ms.div_ceil(DAY_MS), "day")),
    }
}

fn user_json(user: &v1::User) -> Value {
    let grant = |grant: &v1::Grant| {
        let prefix = (!grant.prefix.is_empty()).then(|| to_json(&grant.prefix));
        json!({ "right": right(grant), "keyspace": grant.keyspace, "prefix": prefix })
    };
    let token = |token: &v1::UserToken| {
        let expires = (token.expires_unix_ms != 0).then_some(token.expires_unix_ms);
        json!({ "id": token.id, "expires_unix_ms": expires })
    };
    json!({
        "name": user.name,
        "grants": user.grants.iter().map(grant).collect::<Vec<_>>(),
        "tokens": user.tokens.iter().map(token).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(id: &str, expires_unix_ms: u64) -> v1::UserToken {
        v1::UserToken { id: id.to_owned(), expires_unix_ms, ..Default::default() }
    }

    #[test]
    fn grants_are_printed_as_they_are_given() {
        let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
        let given = Grants { read: texts(&["catalog/eu-", "a/b/c"]), write: texts(&["orders"]), ..Grants::default() };
        let grants = given.resolve(&[], false).unwrap();
        let shown: Vec<String> = grants.iter().map(|grant| format!("{} {}", right(grant), scope(grant))).collect();
        assert_eq!(shown, ["read catalog/eu-", "read a/b/c", "write orders"]);
        let shop = v1::User { name: "shop".to_owned(), grants: grants.clone(), ..Default::default() };
        let like = Grants { like: Some("shop".to_owned()), admin: texts(&["*"]), ..Grants::default() };
        assert_eq!(like.resolve(std::slice::from_ref(&shop), false).unwrap().len(), 4);
        assert!(like.resolve(&[], false).is_err(), "there is no such user");
        let bytes = Grants { read: texts(&["catalog/00ff"]), ..Grants::default() };
        assert_eq!(bytes.resolve(&[], true).unwrap()[0].prefix.as_ref(), [0, 255]);
    }

    #[test]
    fn a_file_with_a_token_is_not_replaced_without_a_word() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("shop.token");
        let open = |overwrite| TokenArgs { save: Some(path.clone()), overwrite, ..TokenArgs::default() }.open();
        // A shell leaves an empty file if it sends the output of a command there that fails.
        for text in ["", "mrd1.a.b"] {
            fs::write(&path, text).unwrap();
            assert_eq!(open(false).is_ok(), text.is_empty());
            assert!(open(true).is_ok_and(|file| file.is_some()));
            assert_eq!(fs::read_to_string(&path).unwrap(), text, "it is replaced only at the end");
        }
        let nowhere = TokenArgs { save: Some(dir.path().join("none/shop.token")), ..TokenArgs::default() };
        assert!(nowhere.open().unwrap_err().to_string().contains("no token was made"));
        assert!(TokenArgs::default().open().unwrap().is_none());
    }

    #[test]
    fn a_token_is_revoked_by_the_beginning_of_its_id() {
        let user = v1::User { tokens: vec![token("5f3a", 0), token("5f3b", 0), token("a1", 0)], ..Default::default() };
        assert_eq!(without_token(&user, "a").unwrap().tokens, [token("5f3a", 0), token("5f3b", 0)]);
        assert!(without_token(&user, "5f").is_err() && without_token(&user, "b").is_err());
    }

    #[test]
    fn tokens_show_how_long_they_are_valid() {
        assert_eq!(lifetime("90d"), Ok(90 * DAY_MS));
        assert_eq!((lifetime("12h"), lifetime("30m")), (Ok(DAY_MS / 2), Ok(1_800_000)));
        assert!(["0d", "0s", "5", "d", "1y"].iter().all(|text| lifetime(text).is_err()));
        let text = |expires| token_text(&token("a1", expires), 1_000);
        assert_eq!([text(0), text(999)], ["a1", "a1 (expired)"]);
        assert_eq!([text(1_000 + DAY_MS), text(1_000 + 90 * DAY_MS)], ["a1 (for 24 h)", "a1 (for 90 days)"]);
    }
}
