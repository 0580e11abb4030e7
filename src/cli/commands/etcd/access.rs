//! Who reaches a store, at which endpoints and with which rights. `meridian etcd access` and the last step of an import print it.

use crate::{
    failure::Failure,
    output::Output,
    text::{to_json, visible},
};
use meridian_base::{
    key::{Span, printable, successor},
    words::counted,
};
use meridian_placement::{
    access::{ALL, ANONYMOUS, joined, uncovered},
    etcd_store_name,
};
use meridian_proto::v1::{self, EtcdStoreUser, Right};
use serde_json::{Value, json};

/// Most endpoints, ranges or names that a cell or a sentence has. JSON has all.
const NAMED_MAX: usize = 5;

/// The answer of the cluster about one store.
pub(super) struct Access {
    /// Its keyspace.
    pub(super) store: String,
    pub(super) reply: v1::GetEtcdAccessReply,
}

impl Access {
    pub(super) fn user(&self, name: &str) -> Option<&EtcdStoreUser> {
        self.reply.users.iter().find(|user| user.name == name)
    }

    /// Whether everybody may do everything.
    pub(super) fn is_open(&self) -> bool {
        let is_unlimited = |one: &v1::EtcdPermission| one.keyspace == ALL && one.right() == Right::Admin;
        self.user(ANONYMOUS).is_some_and(|anonymous| anonymous.permissions.iter().any(is_unlimited))
    }

    /// The endpoints at which a user gets this store: by their port, by their TLS name, or because it is the user's own store.
    pub(super) fn endpoints_of(&self, user: &EtcdStoreUser) -> Vec<String> {
        let endpoint = |port: &v1::EtcdPort| match port.keyspace.as_str() {
            "" if user.is_own_store => Some(port.url.clone()),
            "" => self.by_tls_name(port),
            store => (store == self.store).then(|| port.url.clone()),
        };
        let mut endpoints: Vec<String> = self.reply.ports.iter().filter_map(endpoint).collect();
        endpoints.sort();
        endpoints.dedup();
        endpoints
    }

    fn by_tls_name(&self, port: &v1::EtcdPort) -> Option<String> {
        let name = etcd_store_name(&self.store).filter(|_| !port.tls_suffix.is_empty())?;
        let (_, number) = port.url.rsplit_once(':')?;
        Some(format!("https://{name}.{}:{number}", port.tls_suffix))
    }

    /// The users who have a right on the store, and an endpoint that leads them to it.
    pub(super) fn reaching(&self) -> impl Iterator<Item = &EtcdStoreUser> {
        self.reply.users.iter().filter(|user| !user.permissions.is_empty() && !self.endpoints_of(user).is_empty())
    }

    /// Whether clients can show certificates.
    pub(super) fn has_tls(&self) -> bool {
        self.reply.requires_tls || self.reply.ports.iter().any(|port| port.url.starts_with("https:"))
    }

    /// How a client proves that it is this user.
    fn proof_of(&self, user: &EtcdStoreUser) -> String {
        if user.name == ANONYMOUS {
            return "none is needed".to_owned();
        }
        let names = std::iter::once(&user.name).chain(&user.common_names).map(|name| visible(name).into_owned());
        let certificate = format!("certificate for {}", some_of(names));
        match (user.has_token, self.has_tls()) {
            (true, true) => format!("password, token, or {certificate}"),
            (true, false) => "password or token".to_owned(),
            (false, true) => certificate,
            (false, false) => "has no password yet".to_owned(),
        }
    }

    pub(super) fn print(&self, output: &mut Output) -> Result<(), Failure> {
        let row = |user: &EtcdStoreUser| {
            let endpoints = self.endpoints_of(user);
            let endpoints = if endpoints.is_empty() { "none for etcd's API".to_owned() } else { some_of(endpoints) };
            vec![user.name.clone(), rights_text(user), self.proof_of(user), endpoints]
        };
        if self.reply.users.is_empty() {
            output.line(&format!("no user has a right on {}", self.store))?;
        } else {
            output.table(&["USER", "RIGHTS", "LOGIN", "ENDPOINTS"], self.reply.users.iter().map(row).collect())?;
        }
        if self.reply.users_hidden > 0 {
            let hidden = counted(self.reply.users_hidden, "more user");
            output
                .sentence(&format!("only an administrator of the cluster sees {hidden} with rights on this store"))?;
        }
        self.unknown_ports().map_or(Ok(()), |sentence| output.sentence(&sentence))
    }

    /// Says which nodes have not told their ports.
    pub(super) fn unknown_ports(&self) -> Option<String> {
        let nodes = &self.reply.nodes_unknown;
        let names = some_of(nodes.iter().map(|node| format!("n{node}")));
        (!nodes.is_empty()).then(|| format!("the ports of {names} are not known: out of contact"))
    }

    pub(super) fn json(&self) -> Value {
        let permission = |one: &v1::EtcdPermission| {
            let end = (!one.end.is_empty()).then(|| to_json(&one.end));
            json!({ "right": right_name(one.right()), "start": to_json(&one.start), "end": end })
        };
        let user = |user: &EtcdStoreUser| {
            json!({
                "name": user.name, "common_names": user.common_names, "has_token": user.has_token,
                "endpoints": self.endpoints_of(user), "permissions": Vec::from_iter(user.permissions.iter().map(permission)),
            })
        };
        json!({
            "keyspace": self.store, "users": Vec::from_iter(self.reply.users.iter().map(user)),
            "users_hidden": self.reply.users_hidden, "nodes_unknown": self.reply.nodes_unknown,
        })
    }
}

/// The keys on which a user has at least this right, [joined].
pub(super) fn keys_of(user: &EtcdStoreUser, right: Right) -> Vec<Span> {
    let span =
        |one: &v1::EtcdPermission| Span::new(one.start.clone(), Some(one.end.clone()).filter(|end| !end.is_empty()));
    joined(user.permissions.iter().filter(|one| one.right() >= right).map(span))
}

const fn right_name(right: Right) -> &'static str {
    match right {
        Right::Unspecified => "nothing",
        Right::Read => "read",
        Right::Write => "write",
        Right::Admin => "admin",
    }
}

/// Such as `write on prefix "/app/"; read on all keys`.
fn rights_text(user: &EtcdStoreUser) -> String {
    let mut parts = Vec::new();
    let mut stronger = Vec::new();
    for right in [Right::Admin, Right::Write, Right::Read] {
        let keys = keys_of(user, right);
        let further: Vec<String> =
            keys.iter().filter(|span| !uncovered(span, &stronger).is_empty()).map(span_text).collect();
        if !further.is_empty() {
            parts.push(format!("{} on {}", right_name(right), some_of(further)));
        }
        stronger = keys;
    }
    if parts.is_empty() { "none".to_owned() } else { parts.join("; ") }
}

pub(super) fn span_text(span: &Span) -> String {
    let start = printable(&span.start);
    match &span.end {
        None if span.start.is_empty() => "all keys".to_owned(),
        None => format!("the keys from {start}"),
        Some(end) if *end == successor(&span.start) => start,
        Some(_) if *span == Span::prefix(&span.start) => format!("prefix {start}"),
        Some(end) => format!("{start} up to {}", printable(end)),
    }
}

/// The first few texts, and the number of the others.
pub(super) fn some_of(texts: impl IntoIterator<Item = impl Into<String>>) -> String {
    let mut texts = texts.into_iter();
    let named: Vec<String> = texts.by_ref().take(NAMED_MAX).map(Into::into).collect();
    match texts.count() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_a_tls_name_or_the_own_store_leads_a_user_to_a_store() {
        let port = |url: &str, keyspace: &str, tls_suffix: &str| v1::EtcdPort {
            url: url.into(),
            keyspace: keyspace.into(),
            tls_suffix: tls_suffix.into(),
            ..Default::default()
        };
        let ports = vec![
            port("https://n1:1", "", ""),
            port("https://n1:2", "_etcd.a", ""),
            port("https://n1:3", "_etcd.b", ""),
            port("https://n2:1", "", "etcd.test"),
        ];
        let access = Access { store: "_etcd.a".into(), reply: v1::GetEtcdAccessReply { ports, ..Default::default() } };
        let endpoints = |is_own_store| access.endpoints_of(&EtcdStoreUser { is_own_store, ..Default::default() });
        assert_eq!(endpoints(false), ["https://a.etcd.test:1", "https://n1:2"]);
        assert_eq!(endpoints(true), ["https://n1:1", "https://n1:2", "https://n2:1"]);
    }

    #[test]
    fn rights_are_shown_as_their_sum() {
        let permission = |right: Right, start: &'static str, end: &'static str| v1::EtcdPermission {
            right: right.into(),
            start: start.into(),
            end: end.into(),
            ..Default::default()
        };
        let permissions = vec![
            permission(Right::Write, "a", "b"),
            permission(Right::Write, "b", "d"),
            permission(Right::Read, "b", "c"),
            permission(Right::Read, "k", "k\0"),
            permission(Right::Read, "x/", "x0"),
        ];
        let text = rights_text(&EtcdStoreUser { permissions, ..Default::default() });
        assert_eq!(text, r#"write on "a" up to "d"; read on "k", prefix "x/""#);
    }
}
