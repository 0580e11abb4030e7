//! What only etcd's port asks about a sender: its store, and the user for a certificate.

use super::{Proof, Rights, Sender};
use crate::Process;
use meridian_base::error::{Error, ErrorKind};
use meridian_placement::{ETCD_KEYSPACE, access::Users};
use std::sync::Arc;

impl Sender {
    /// The keyspace of the store that the sender's calls of etcd's API use, unless their connection chooses one.
    pub(crate) fn etcd_store(&self) -> &str {
        if let Rights::Of(account) = &self.rights { account.user.etcd_store() } else { ETCD_KEYSPACE }
    }

    /// Whether the sender is a user whose record names this store, as its own or in a grant. A grant on `*` names none.
    pub(crate) fn is_tenant_of(&self, store: &str) -> bool {
        let Rights::Of(account) = &self.rights else { return false };
        let is_own = account.user.etcd.as_ref().is_some_and(|etcd| etcd.keyspace == store);
        !self.is_anonymous() && (is_own || account.user.all_grants().any(|grant| grant.keyspace == store))
    }

    /// The common name of the sender's certificate, if it names no user and an open cluster accepts it.
    pub(crate) fn unknown_name(&self) -> Option<&str> {
        if let (Proof::User(name), Rights::Everything) = (&self.proof, &self.rights) { Some(name) } else { None }
    }

    /// Whether the sender has all rights that `earlier` had.
    pub(crate) fn has_rights_of(&self, earlier: &Self) -> bool {
        self.rights.include(&earlier.rights)
    }
}

impl Process {
    /// Checks that the sender's token or certificate is accepted, whatever it may do.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`, `PERMISSION_DENIED`.
    pub(crate) fn check_accepted(&self, sender: &Sender) -> Result<(), Error> {
        self.check_keyspace(sender, |_| Ok(()))
    }

    /// Refuses a sender whose certificate has this [unknown name](Sender::unknown_name).
    pub(crate) fn refuse_unknown(&self, sender: &Sender, name: &str) -> Error {
        self.refuse(sender, no_user(name), false)
    }
}

/// What a client with a certificate of this common name may do.
pub(super) fn rights_of_certificate(users: &Users, name: &str) -> Rights {
    match users.account_of_certificate(name) {
        Some(account) => Rights::Of(Arc::clone(account)),
        None if users.is_open() && !users.is_revoked(name) => Rights::Everything,
        None => Rights::Refused(Box::new(no_user(name))),
    }
}

fn no_user(name: &str) -> Error {
    Error::new(ErrorKind::PermissionDenied, format!("there is no user {name:?}"))
}
