//! Who sends a request, and whether they may.
//!
//! A request is checked once, by the node that takes it from a client. Requests that another node passes on are trusted,
//! because only nodes can send frames.
//!
//! 1. [`Process::admit_call`] finds out who sends a call, before its body is read, and whether that [`Sender`] may call
//!    the method at all. The table in [`need_of`] has the right for every method.
//! 2. Methods that read or write rows pass each request to [`Process::check_rows`], which compares its keys with the
//!    grants of the sender.
//! 3. Methods about a keyspace call [`Process::check_admin`] or [`Process::check_sees`].
//! 4. When an answer with rows is ready, its [`outlet`] looks whether the sender has lost a right meanwhile.
//!
//! A request can wait for long, above all one that watches rows. So step 4 comes after the rows were read. The cluster
//! acknowledges a change of a user when the nodes have it in their maps. Rows that are written later are therefore read
//! when the map has the change, and step 4 finds it. Usually it only compares two numbers.
//!
//! Two kinds of senders may do everything: those that show a node certificate, and everybody while the cluster is open.
//! A request with a token always has the rights of its user.
//!
//! Invariants:
//! * the check uses the users in this node's map. So it needs neither the placement driver nor a quorum;
//! * changed rights are looked up again for each bundle of a pipeline and for each page of a streamed scan;
//! * after a change of a user is acknowledged, no node that has it sends the user a row that was written later and that
//!   the user may not read any more. The same holds after a token has expired. The answer to the change names the nodes
//!   that do not have it.

pub(crate) mod encryption;
mod etcd;
pub(crate) mod etcd_ports;
pub(crate) mod needs;
pub(crate) mod openness;
pub(crate) mod outlet;

use super::{
    Process,
    port::{flow::Flow, listen::Caller, newcomers::Newcomer},
    process::audit::Who,
    respond,
};
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::{PartitionId, Span},
};
use meridian_client::{query, user_token};
use meridian_node::Node;
use meridian_placement::{
    access::{ALL, ANONYMOUS, Account, Grant, Keys, Right, TokenFault, User, joined},
    is_etcd_store, is_internal,
};
use meridian_proto::{
    op::{self, Op, Rows, Touch},
    status_of,
};
use meridian_service::executor::is_write;
use needs::{Need, need_of};
use std::{net::SocketAddr, sync::Arc};

/// Most grants that an error names.
const GRANTS_NAMED_MAX: usize = 5;

/// The connection that a call comes from.
#[derive(Debug)]
pub(super) struct Origin {
    pub(super) caller: Caller,
    /// The address of the other end.
    pub(super) from: Option<SocketAddr>,
    /// The limits of the connection, until its client is recognized.
    pub(super) newcomer: Arc<Newcomer>,
    pub(super) flow: Arc<Flow>,
}

impl Origin {
    /// Recognizes the client if a call on the connection has these rights.
    fn recognize(&self, rights: &Rights) {
        // On a plain connection, nobody can show who they are. So the first call must do.
        if self.caller != Caller::Encrypted || matches!(rights, Rights::Everything | Rights::Of(_)) {
            self.newcomer.recognize();
        }
    }
}

/// What proves who sends a call.
#[derive(Clone, Default, Debug)]
pub(super) enum Proof {
    /// Nothing: the sender is anonymous.
    #[default]
    Nothing,
    /// A node certificate.
    Certificate,
    /// At etcd's port: a certificate with this common name.
    User(Arc<str>),
    /// A token, by its id and the SHA-256 of its secret.
    Token(Arc<str>, [u8; 32]),
    /// A text that should be a token and is none.
    Damaged,
}

impl Proof {
    /// The proof in the text of a token. `None`: this is not a token.
    pub(super) fn of_token(text: &str) -> Option<Self> {
        let (id, secret) = user_token::parts_of(text.trim())?;
        Some(Self::Token(id.into(), user_token::hash_of(secret)))
    }
}

/// What a sender may do.
#[derive(Clone, Default, Debug)]
enum Rights {
    /// Not known, because this process does not run as a node yet. It refuses everything that needs a node.
    #[default]
    Unknown,
    Everything,
    /// What the grants of this user allow.
    Of(Arc<Account>),
    /// Nothing, for this reason.
    Refused(Box<Error>),
}

impl Rights {
    /// Whether these rights allow all that `others` allow.
    fn include(&self, others: &Self) -> bool {
        match (self, others) {
            (Self::Everything, _) => true,
            (Self::Of(account), Self::Everything) => account.user.may_everything(),
            // This saves comparing each grant with each.
            (Self::Of(account), Self::Of(other)) if account == other => true,
            (Self::Of(account), Self::Of(other)) => other.user.all_grants().all(|grant| account.user.includes(grant)),
            _ => false,
        }
    }
}

/// Until when rights that were looked up stay the same.
#[derive(Clone, Copy, Default, Debug)]
struct Validity {
    /// The version of the users in which they were found. Another version may have changed them.
    users: u64,
    /// When the token of the sender expires, in milliseconds since 1970. 0: never.
    expires_ms: u64,
}

/// Who sends a call, with their rights when it began.
#[derive(Clone, Default, Debug)]
pub(super) struct Sender {
    proof: Proof,
    from: Option<SocketAddr>,
    /// The sender is on this machine, or the node is `insecure`. Only then does an open cluster need no token.
    is_trusted: bool,
    rights: Rights,
    valid: Validity,
}

impl Sender {
    /// The sender of a call that tonic has passed to a service.
    pub(super) fn of<T>(request: &tonic::Request<T>) -> Self {
        request.extensions().get().cloned().unwrap_or_default()
    }

    /// Sees every finding, because the metrics only count them.
    pub(super) fn of_metrics() -> Self {
        Self { rights: Rights::Everything, ..Self::default() }
    }

    /// The sender as the audit log names them.
    pub(super) fn who(&self) -> Who<'_> {
        let user = match (&self.proof, &self.rights) {
            (Proof::Certificate, _) => "(node certificate)",
            (_, Rights::Of(account)) => &account.name,
            (Proof::Nothing, _) => ANONYMOUS,
            (Proof::Token(..) | Proof::User(_) | Proof::Damaged, _) => "(unknown)",
        };
        Who { user, from: self.from }
    }

    /// The id of the sender's token, if this node knows whose it is. A node that is starting does not know that yet.
    const fn known_token(&self) -> Option<&Arc<str>> {
        match (&self.proof, &self.rights) {
            (Proof::Token(id, _), Rights::Of(_)) => Some(id),
            _ => None,
        }
    }

    /// The name of the user, if the sender is known as one.
    pub(super) fn user(&self) -> Option<&String> {
        if let Rights::Of(account) = &self.rights { Some(&account.name) } else { None }
    }

    /// The same, but not for the anonymous user, whose clients have nothing to do with each other.
    pub(super) fn named_user(&self) -> Option<&str> {
        self.user().filter(|_| !self.is_anonymous()).map(String::as_str)
    }

    /// Whether no request of the sender needs a check.
    pub(super) const fn may_everything(&self) -> bool {
        matches!(self.rights, Rights::Everything)
    }

    /// Whether the sender has neither a token nor a node certificate.
    pub(super) const fn is_anonymous(&self) -> bool {
        matches!(self.proof, Proof::Nothing)
    }

    /// Whether no user has changed since the sender was looked up, and its token has not expired.
    pub(super) fn is_current(&self, node: &Node) -> bool {
        let Validity { users, expires_ms } = self.valid;
        matches!(self.proof, Proof::Certificate)
            || node.routing().look().users().version() == users
                && (expires_ms == 0 || node.clock().wall_ms() < expires_ms)
    }

    /// Whether [`Self::now`] would find the same rights.
    pub(super) fn is_up_to_date(&self, node: &Node) -> bool {
        matches!(self.rights, Rights::Everything | Rights::Of(_)) && self.is_current(node)
    }

    /// The same sender with the rights that they have now.
    pub(super) fn now(&self, process: &Process) -> Self {
        Self::look_up(process, self.proof.clone(), self.from)
    }

    /// The sender with this proof, with the rights that they have now.
    fn look_up(process: &Process, proof: Proof, from: Option<SocketAddr>) -> Self {
        let is_trusted = process.config.insecure || from.is_none_or(|from| from.ip().to_canonical().is_loopback());
        let (rights, valid) = process.rights(&proof, is_trusted);
        Self { proof, from, is_trusted, rights, valid }
    }

    /// Whether the sender may know of this keyspace.
    pub(super) fn sees(&self, keyspace: &str) -> bool {
        match &self.rights {
            Rights::Everything => true,
            Rights::Of(account) => account.user.sees(keyspace),
            Rights::Unknown | Rights::Refused(_) => false,
        }
    }

    /// Whether the sender administers a keyspace, or everything ([`ALL`]).
    pub(super) fn administers(&self, keyspace: &str) -> bool {
        match &self.rights {
            Rights::Everything => true,
            Rights::Of(account) => account.user.administers(keyspace),
            Rights::Unknown | Rights::Refused(_) => false,
        }
    }

    /// Whether the sender may read all rows of this keyspace.
    pub(super) fn reads_all(&self, keyspace: &str) -> bool {
        self.has_on_all(Right::Read, keyspace)
    }

    /// The keys of this keyspace that the sender may read, in order and without overlap.
    pub(super) fn readable_keys(&self, keyspace: &str) -> Vec<Span> {
        match &self.rights {
            Rights::Everything => vec![Span::all()],
            Rights::Of(account) => {
                joined(account.user.all_grants().filter(|one| one.is_for(keyspace)).map(Grant::span))
            }
            Rights::Unknown | Rights::Refused(_) => Vec::new(),
        }
    }

    /// Whether the sender has a right on all rows of this keyspace.
    pub(super) fn has_on_all(&self, right: Right, keyspace: &str) -> bool {
        match &self.rights {
            Rights::Everything => true,
            Rights::Of(account) => account.user.may(right, keyspace, &Keys::Range(Span::all())),
            Rights::Unknown | Rights::Refused(_) => false,
        }
    }
}

impl Process {
    /// Finds out who sends a call, and checks that they may call the method at `path`. Does not need the body.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`, `PERMISSION_DENIED`.
    pub(super) fn admit_call(&self, origin: &Origin, head: &http::request::Parts) -> Result<Sender, Error> {
        let path = head.uri.path();
        let proof = match user_token::of_headers(&head.headers) {
            Ok(Some((id, secret))) => Proof::Token(id.into(), user_token::hash_of(secret)),
            Ok(None) if origin.caller == Caller::Node => Proof::Certificate,
            Ok(None) => Proof::Nothing,
            Err(user_token::Damaged) => Proof::Damaged,
        };
        let (sender, is_encrypted) = (self.sender_of(origin, proof), origin.caller == Caller::Encrypted);
        if !is_encrypted && matches!(sender.rights, Rights::Everything) {
            return Ok(sender);
        }
        // Only a request that is no gRPC call can have another path.
        let need = need_of(path).unwrap_or(Need::Everything);
        let allowed = match (need, &sender.rights) {
            (Need::Certificate, _) if is_encrypted => Err(needs_certificate(path)),
            (Need::Certificate, Rights::Refused(error)) if sender.is_anonymous() => Err((**error).clone()),
            (Need::Nothing | Need::Certificate, _) => return Ok(sender),
            (_, Rights::Unknown | Rights::Everything) | (Need::User, Rights::Of(_)) => Ok(()),
            (_, Rights::Refused(error)) => Err((**error).clone()),
            (_, Rights::Of(account)) => {
                let is_allowed = match need {
                    Need::SomeAdmin => account.user.all_grants().any(|grant| grant.right() == Right::Admin),
                    _ => account.user.may_everything(),
                };
                let scope = if need == Need::SomeAdmin { "the keyspace" } else { "everything" };
                if is_allowed { Ok(()) } else { Err(denied(account, &format!("needs the right admin on {scope}"))) }
            }
        };
        allowed.map_err(|error| self.refuse(&sender, error, false)).map(|()| sender)
    }

    /// Looks up the sender of a call on this connection, and notes them for the audit log.
    pub(super) fn sender_of(&self, origin: &Origin, proof: Proof) -> Sender {
        let sender = Sender::look_up(self, proof, origin.from);
        origin.recognize(&sender.rights);
        if sender.is_anonymous() {
            self.audit.count_anonymous(1);
        }
        if let Some(id) = sender.known_token() {
            self.audit.token(sender.who(), id);
        }
        sender
    }

    /// Somebody who uses the web console: a sender who may read what their grants allow, and change nothing.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`, or why this process does not run as a node.
    pub(super) fn reader(&self, proof: &Proof, from: Option<SocketAddr>) -> Result<Sender, Error> {
        let now = Sender::look_up(self, proof.clone(), from);
        let (name, grants) = match &now.rights {
            Rights::Everything => (ANONYMOUS.to_owned(), vec![Grant::new(Right::Read, ALL)]),
            Rights::Of(account) => {
                let reading = |grant: &Grant| Grant { right: grant.right().min(Right::Read).into(), ..grant.clone() };
                (account.name.clone(), account.user.all_grants().map(reading).collect())
            }
            Rights::Refused(error) => return Err(self.refuse(&now, (**error).clone(), false)),
            Rights::Unknown => return Err(self.not_running()),
        };
        let account = Account { name, user: User { grants, ..User::default() } };
        let sender = Sender { rights: Rights::Of(Arc::new(account)), ..now };
        if let Proof::Token(id, _) = proof {
            self.audit.token(sender.who(), id);
        }
        Ok(sender)
    }

    /// Checks that a reader may call the method at `path`.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`.
    pub(super) fn check_reader(&self, sender: &Sender, path: &str) -> Result<(), Error> {
        match (need_of(path), &sender.rights) {
            (Some(Need::User), Rights::Of(_)) => Ok(()),
            _ => {
                let message = format!("{path} is not a call of the web console, which only reads");
                Err(self.refuse(sender, Error::new(ErrorKind::PermissionDenied, message), false))
            }
        }
    }

    /// What somebody with this proof may do now.
    fn rights(&self, proof: &Proof, is_trusted: bool) -> (Rights, Validity) {
        if let Proof::Certificate = proof {
            return (Rights::Everything, Validity::default());
        }
        match &*self.running.load() {
            Some(running) => rights_on(running.responder.node(), proof, is_trusted),
            None => (Rights::Unknown, Validity::default()),
        }
    }

    /// Checks that the sender may execute a request for rows. `is_routed`: the request names its partition.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`, `PERMISSION_DENIED`. Nothing was written.
    pub(super) fn check_rows(&self, sender: &Sender, op: Option<&Op>, is_routed: bool) -> Result<(), Error> {
        let account = match &sender.rights {
            Rights::Everything => return Ok(()),
            Rights::Of(account) => account,
            Rights::Unknown => return Err(self.not_running()),
            Rights::Refused(error) => return Err(self.refuse(sender, (**error).clone(), is_write(op))),
        };
        // A request without an operation is refused later.
        let Some((right, keyspace)) = op.and_then(|op| lacks(account, op, is_routed)) else { return Ok(()) };
        let error = denied(account, &format!("needs the right {right} on all these keys of {keyspace}"));
        Err(self.refuse(sender, error, is_write(op)))
    }

    /// Makes a change for a sender who administers this keyspace, or everything ([`ALL`]), and writes it to the audit
    /// log. `what` describes the change; if it is empty, the request changes nothing and is not logged.
    pub(super) async fn audited<T>(
        &self,
        sender: &Sender,
        keyspace: &str,
        what: &str,
        change: impl Future<Output = Result<T, Error>> + Send,
    ) -> Result<tonic::Response<T>, tonic::Status> {
        self.check_admin(sender, keyspace).map_err(|error| status_of(&error))?;
        let changed = change.await;
        if !what.is_empty() {
            self.audit.change(sender.who(), what, &changed);
        }
        respond(changed)
    }

    /// Checks that the sender administers a keyspace, or everything ([`ALL`]).
    ///
    /// # Errors
    /// `UNAUTHENTICATED`, `PERMISSION_DENIED`.
    pub(super) fn check_admin(&self, sender: &Sender, keyspace: &str) -> Result<(), Error> {
        let needed = || if keyspace == ALL { "everything" } else { keyspace };
        self.check_keyspace(sender, |account| match account.user.administers(keyspace) {
            true => Ok(()),
            false => Err(denied(account, &format!("needs the right admin on {}", needed()))),
        })
    }

    /// Checks that the sender may know of a keyspace. The answer does not tell whether it exists.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`, `PERMISSION_DENIED`.
    pub(super) fn check_sees(&self, sender: &Sender, keyspace: &str) -> Result<(), Error> {
        self.check_keyspace(sender, |account| match account.user.sees(keyspace) {
            true => Ok(()),
            false => Err(denied(account, &format!("needs a right on {keyspace}"))),
        })
    }

    /// As [`Self::check_sees`] or [`Self::check_admin`], for the keyspace of a partition. Returns its name.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`, `PERMISSION_DENIED`. The text is the same for a partition of another user as for one that does not exist.
    pub(super) fn check_partition(&self, sender: &Sender, partition: u64, right: Right) -> Result<String, Error> {
        let map = self.running().map(|running| running.responder.node().routing().map()).unwrap_or_default();
        let keyspace = map.partition(PartitionId(partition)).and_then(|known| map.keyspaces().get(&known.keyspace));
        // No keyspace can have the other name, so only those who may do everything learn that there is no partition.
        let name = keyspace.map_or("an unknown partition", |keyspace| &keyspace.name);

        self.check_keyspace(sender, |account| {
            let (has_right, needed) = match right {
                Right::Admin => (account.user.administers(name), "the right admin"),
                _ => (account.user.sees(name), "a right"),
            };
            if has_right {
                Ok(())
            } else {
                Err(denied(account, &format!("needs {needed} on the keyspace of p{partition}")))
            }
        })?;
        Ok(name.to_owned())
    }

    /// Checks that the sender has a right on these keys of a keyspace. `None`: on any of its keys.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`, `PERMISSION_DENIED`.
    pub(super) fn check_keys(
        &self,
        sender: &Sender,
        right: Right,
        keyspace: &str,
        keys: Option<&Span>,
    ) -> Result<(), Error> {
        // Every grant covers an empty range.
        let keys =
            Keys::Range(keys.cloned().unwrap_or_else(|| Span::new(bytes::Bytes::new(), Some(bytes::Bytes::new()))));
        self.check_keyspace(sender, |account| match account.user.may(right, keyspace, &keys) {
            true => Ok(()),
            false => Err(denied(account, &format!("needs the right {right} on all these keys of {keyspace}"))),
        })
    }

    /// Checks that the sender may write any rows. A lease is for such users only.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`, `PERMISSION_DENIED`.
    pub(super) fn check_writes(&self, sender: &Sender) -> Result<(), Error> {
        self.check_keyspace(sender, |account| {
            match account.user.all_grants().any(|grant| grant.right() >= Right::Write) {
                true => Ok(()),
                false => Err(denied(account, "needs the right write on some keyspace")),
            }
        })
    }

    /// Checks that the sender has the same rights as when the call began.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`, or `UNREACHABLE`: the client should connect again.
    pub(super) fn check_unchanged(&self, sender: &Sender) -> Result<(), Error> {
        match (&sender.rights, self.rights(&sender.proof, sender.is_trusted).0) {
            (Rights::Everything, Rights::Everything) => Ok(()),
            (Rights::Of(then), Rights::Of(now)) if *then == now => Ok(()),
            (_, Rights::Refused(error)) => Err(self.refuse(sender, *error, false)),
            _ => Err(Error::new(ErrorKind::Unreachable, "the rights of this user have changed: connect again")),
        }
    }

    fn check_keyspace(&self, sender: &Sender, check: impl FnOnce(&Account) -> Result<(), Error>) -> Result<(), Error> {
        let allowed = match &sender.rights {
            Rights::Everything => return Ok(()),
            Rights::Of(account) => check(account),
            Rights::Unknown => return Err(self.not_running()),
            Rights::Refused(error) => Err((**error).clone()),
        };
        allowed.map_err(|error| self.refuse(sender, error, false))
    }

    fn refuse(&self, sender: &Sender, error: Error, is_write: bool) -> Error {
        self.audit.refusal(sender.who(), &error);
        Error { outcome: is_write.then_some(Outcome::NotApplied), ..error }
    }
}

/// What somebody with this proof may do now, by the map of this node.
fn rights_on(node: &Node, proof: &Proof, is_trusted: bool) -> (Rights, Validity) {
    let map = node.routing().look();
    let users = map.users();
    let valid = Validity { users: users.version(), expires_ms: 0 };
    let found = match proof {
        Proof::Certificate => return (Rights::Everything, valid),
        Proof::Token(id, sha256) => users.authenticate(id, sha256, node.clock().wall_ms()),
        Proof::Damaged => return (Rights::Refused(Box::new(damaged_token())), valid),
        Proof::User(name) => return (etcd::rights_of_certificate(users, name), valid),
        Proof::Nothing if !is_trusted && users.account(ANONYMOUS).is_none() => {
            return (Rights::Refused(Box::new(needs_token_from_afar())), valid);
        }
        Proof::Nothing if users.is_open() => return (Rights::Everything, valid),
        Proof::Nothing => {
            match users.account(ANONYMOUS).filter(|anonymous| anonymous.user.all_grants().next().is_some()) {
                Some(anonymous) => Ok((anonymous, 0)),
                None => return (Rights::Refused(Box::new(needs_token())), valid),
            }
        }
    };
    match found {
        Ok((account, expires_ms)) => (Rights::Of(Arc::clone(account)), Validity { expires_ms, ..valid }),
        Err(fault) => (Rights::Refused(Box::new(invalid_token(fault))), valid),
    }
}

/// The first right that the user lacks for an operation, with the keyspace in which it is needed.
fn lacks<'a>(account: &Account, op: &'a Op, is_routed: bool) -> Option<(Right, &'a str)> {
    // Writes to the store of etcd's API restore a backup, and end all its watches.
    if op.is_write() && is_etcd_store(op.keyspace()) && !account.user.administers(op.keyspace()) {
        return Some((Right::Admin, op.keyspace()));
    }
    let right = |is_write| if is_write { Right::Write } else { Right::Read };
    let sees = |keyspace: &str| !is_internal(keyspace) && account.user.sees(keyspace);
    let is_denied = |touch: &Touch<'_>| {
        let keys = match touch.keys {
            op::Keys::One(key) => Keys::One(key),
            op::Keys::Prefix(prefix, range) => {
                let bounds = range.map_or_else(Span::all, query::span_of_range);
                Keys::Range(bounds.intersect(&Span::prefix(&bytes::Bytes::copy_from_slice(prefix))))
            }
            op::Keys::Range(range) => Keys::Range(range.map_or_else(Span::all, query::span_of_range)),
        };
        !sees(touch.keyspace) || !account.user.may(right(touch.is_write), touch.keyspace, &keys)
    };
    if let Some(touch) = op.find_touch(is_routed, is_denied) {
        return Some((right(touch.is_write), touch.keyspace));
    }
    // An empty batch touches nothing, but its error would tell whether the keyspace exists.
    let looks_up_keyspace = match op.facts().rows {
        Rows::None => false,
        Rows::Transaction(_) => is_routed || op.find_touch(is_routed, |_| true).is_none(),
        _ => true,
    };
    (looks_up_keyspace && !sees(op.keyspace())).then(|| (right(op.is_write()), op.keyspace()))
}

/// The error of a user who lacks a right. `what` says what the request needs.
fn denied(account: &Account, what: &str) -> Error {
    let grants: Vec<&Grant> = account.user.all_grants().collect();
    let mut has: Vec<String> = grants.iter().take(GRANTS_NAMED_MAX).map(ToString::to_string).collect();
    match grants.len() - has.len() {
        0 if has.is_empty() => has.push("nothing".to_owned()),
        0 => {}
        more => has.push(format!("and {more} more")),
    }
    let message = format!("the request {what}; the user {} may: {}", account.name, has.join("; "));
    Error::new(ErrorKind::PermissionDenied, message).with("user", &account.name)
}

fn needs_token() -> Error {
    let message = "this cluster needs a token: name its file in MERIDIAN_TOKEN_FILE (in programs: token_file), or send it in the header `authorization`";
    Error::new(ErrorKind::Unauthenticated, message)
}

fn needs_token_from_afar() -> Error {
    let next = "give the program a token, or run `meridian user set anonymous` with its grants, or start the nodes with --insecure";
    Error::new(ErrorKind::Unauthenticated, "other machines need a token").with("next", next)
}

fn damaged_token() -> Error {
    let message =
        "the header `authorization` has no token: it must be `Bearer mrd1.ID.SECRET`, so copy the whole token again";
    Error::new(ErrorKind::Unauthenticated, message)
}

fn invalid_token(fault: TokenFault) -> Error {
    let message = match fault {
        TokenFault::Unknown => "the token is wrong or was revoked: `meridian user token NAME` makes another",
        TokenFault::Expired => "the token has expired: `meridian user token NAME` makes another",
    };
    Error::new(ErrorKind::Unauthenticated, message)
}

fn needs_certificate(path: &str) -> Error {
    let method = path.rsplit('/').next().unwrap_or_default();
    let message = format!("{method} needs a node certificate: name its folder with --tls");
    Error::new(ErrorKind::PermissionDenied, message)
}

#[cfg(test)]
#[path = "access_tests.rs"]
mod tests;
