//! The users and roles of the source, and their permissions as the cluster stores them.
//!
//! etcd has a permission to write without reading. Here writing includes reading, so such a permission is copied only for the keys
//! that all users of its role may read anyway.

use super::source::{Source, UNBOUNDED, is, refused};
use crate::failure::Failure;
use bytes::Bytes;
use meridian_base::key::Span;
use meridian_etcd::{
    Fault,
    pb::{self, permission::Type},
    span_of,
};
use meridian_placement::access::{ROOT_ROLE, joined, uncovered};
use meridian_proto::v1;
use std::collections::BTreeMap;

/// The users and roles of the source.
#[derive(Default)]
pub(super) struct Saved {
    /// The permissions of each role.
    pub(super) roles: BTreeMap<String, Vec<pb::Permission>>,
    /// The roles of each user.
    pub(super) users: BTreeMap<String, Vec<String>>,
}

/// What some roles allow in the source.
#[derive(Clone, Default, Debug)]
pub(super) struct Rights {
    pub(super) is_root: bool,
    /// The keys that they may read, [joined].
    pub(super) reads: Vec<Span>,
    /// The keys that they may write.
    pub(super) writes: Vec<Span>,
}

/// The permissions of a role in the cluster.
#[derive(Default)]
pub(super) struct Translated {
    pub(super) permissions: Vec<v1::EtcdPermission>,
    /// The keys that it lets some user write but not read.
    pub(super) left_out: Vec<Span>,
}

impl Saved {
    /// `None`: the user of the import may not see them.
    pub(super) async fn read(source: &Source) -> Result<Option<Self>, Failure> {
        let failed = |status| refused("its users and roles", &status);
        let roles = match source.call::<_, pb::RolesResponse>("Auth/RoleList", &pb::Empty {}).await? {
            Err(status) if is(&status, &Fault::DENIED) => return Ok(None),
            listed => listed.map_err(failed)?.roles,
        };
        let users = source.call::<_, pb::UsersResponse>("Auth/UserList", &pb::Empty {}).await?.map_err(failed)?.users;
        let mut saved = Self::default();
        for role in roles {
            let request = pb::RoleRequest { role };
            match source.call::<_, pb::PermissionsResponse>("Auth/RoleGet", &request).await? {
                Err(status) if is(&status, &Fault::ROLE_NOT_FOUND) => {}
                found => _ = saved.roles.insert(request.role, found.map_err(failed)?.perm),
            }
        }
        for name in users {
            let request = pb::NameRequest { name };
            match source.call::<_, pb::RolesResponse>("Auth/UserGet", &request).await? {
                Err(status) if is(&status, &Fault::USER_NOT_FOUND) => {}
                found => _ = saved.users.insert(request.name, found.map_err(failed)?.roles),
            }
        }
        Ok(Some(saved))
    }

    pub(super) fn rights_of(&self, roles: &[String]) -> Rights {
        if roles.iter().any(|role| role == ROOT_ROLE) {
            return Rights { is_root: true, reads: vec![Span::all()], writes: vec![Span::all()] };
        }
        let without = |kind: Type| {
            let permissions = roles.iter().filter_map(|role| self.roles.get(role)).flatten();
            joined(permissions.filter(|permission| permission.perm_type() != kind).map(keys_of))
        };
        Rights { is_root: false, reads: without(Type::Write), writes: without(Type::Read) }
    }

    /// The permissions of a role for a store, in the order of their keys. The role `root` needs none.
    pub(super) fn translate(&self, role: &String, store: &str) -> Translated {
        let mut translated = Translated::default();
        let Some(saved) = self.roles.get(role).filter(|_| role != ROOT_ROLE) else { return translated };
        let mut spans = Vec::new();
        for permission in saved {
            let span = keys_of(permission);
            match permission.perm_type() {
                Type::Read => spans.push((span, v1::Right::Read)),
                Type::Readwrite => spans.push((span, v1::Right::Write)),
                Type::Write => {
                    let unreadable = self.unreadable(role, &span);
                    spans.extend(uncovered(&span, &unreadable).into_iter().map(|part| (part, v1::Right::Write)));
                    translated.left_out.extend(unreadable);
                }
            }
        }
        spans.retain(|(span, _)| !span.is_empty());
        // As in etcd, a role has one permission for each range. The stronger one comes first, and stays.
        spans.sort_by(|(a, a_right), (b, b_right)| (&a.start, &a.end, b_right).cmp(&(&b.start, &b.end, a_right)));
        spans.dedup_by(|(later, _), (first, _)| later == first);
        let permission = |(span, right): (Span, v1::Right)| v1::EtcdPermission {
            right: right.into(),
            keyspace: store.to_owned(),
            start: span.start,
            end: span.end.unwrap_or_default(),
        };
        translated.permissions = spans.into_iter().map(permission).collect();
        translated
    }

    /// The keys of `span` that some user of the role may not read. Without users, only the role itself counts.
    fn unreadable(&self, role: &String, span: &Span) -> Vec<Span> {
        let mut holders: Vec<&[String]> =
            self.users.values().filter(|roles| roles.contains(role)).map(Vec::as_slice).collect();
        if holders.is_empty() {
            holders.push(std::slice::from_ref(role));
        }
        holders.sort_unstable();
        holders.dedup();
        joined(holders.into_iter().flat_map(|roles| uncovered(span, &self.rights_of(roles).reads)))
    }
}

fn keys_of(permission: &pb::Permission) -> Span {
    let span = span_of(&permission.key, &permission.range_end);
    // Compaction needs a grant on all keys, and in a keyspace those begin with the empty one.
    if span.start == UNBOUNDED && !span.is_empty() { Span { start: Bytes::new(), ..span } } else { span }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_permission_to_write_is_copied_where_all_its_users_may_read() {
        let permission = |kind: Type, key: &'static str, end: &'static str| pb::Permission {
            perm_type: kind.into(),
            key: key.into(),
            range_end: end.into(),
        };
        let roles = [
            ("writer", vec![permission(Type::Write, "b", "f")]),
            ("wide", vec![permission(Type::Read, "a", "z")]),
            ("narrow", vec![permission(Type::Read, "a", "d")]),
        ];
        let mut saved = Saved { roles: roles.map(|(name, all)| (name.to_owned(), all)).into(), ..Saved::default() };
        let mut after_user = |other: &str| {
            saved.users.insert(other.to_owned(), vec![other.to_owned(), "writer".to_owned()]);
            let Translated { permissions, left_out } = saved.translate(&"writer".to_owned(), "_etcd");
            assert!(permissions.iter().all(|one| one.right() == v1::Right::Write && one.start == "b"));
            (Vec::from_iter(permissions.into_iter().map(|one| one.end)), left_out)
        };
        assert_eq!(after_user("wide"), (vec!["f".into()], vec![]));
        assert_eq!(after_user("narrow"), (vec!["d".into()], vec![Span::new("d".into(), Some("f".into()))]));
        assert_eq!(after_user("none"), (vec![], vec![Span::new("b".into(), Some("f".into()))]));
    }
}
