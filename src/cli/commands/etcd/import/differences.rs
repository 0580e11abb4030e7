//! The calls that the store answers otherwise than the source did, for the users that were copied.
//!
//! Releases of etcd differ among themselves. The rules here were compared with 3.4.23 and 3.7.5, by the table in
//! `tests/cli/etcd/rights.rs`. For a release in between, the differences to both are named.

use super::{saved::Rights, source::Source, users::Plan};
use crate::{commands::etcd::access::some_of, failure::Failure};
use meridian_base::key::Span;
use meridian_etcd::pb;
use meridian_placement::access::uncovered;
use serde::Serialize;

/// The releases of etcd from which a rule differs.
#[derive(Clone, Copy)]
enum Releases {
    All,
    /// Those that leave some calls unchecked. 3.7 is not among them.
    Lenient,
    /// Those that check all calls. 3.4 is not among them.
    Strict,
}

/// One way in which rights differ.
struct Rule {
    from: Releases,
    /// The methods of etcd's API.
    calls: &'static [&'static str],
    concerns: fn(&Rights) -> bool,
    /// Continues the names of the users.
    text: &'static str,
}

const RULES: &[Rule] = &[
    Rule {
        from: Releases::All,
        calls: &["Put", "DeleteRange", "Txn", "LeaseRevoke", "LeaseKeepAlive"],
        concerns: |rights| rights.writes.iter().any(|span| !uncovered(span, &rights.reads).is_empty()),
        text: "may not write keys without the permission to read them",
    },
    Rule {
        from: Releases::Lenient,
        calls: &["Compact"],
        concerns: |rights| !has_all(&rights.writes),
        text: "may not compact, which needs readwrite on all keys; older releases of etcd let every user compact",
    },
    Rule {
        from: Releases::Strict,
        calls: &["Compact"],
        concerns: |rights| !rights.is_root && has_all(&rights.writes),
        text: "may compact; newer releases of etcd let only root compact",
    },
    Rule {
        from: Releases::Lenient,
        calls: &["LeaseKeepAlive", "LeaseTimeToLive", "Txn"],
        concerns: |rights| !has_all(&rights.writes),
        text: "may renew a lease, list its keys or attach a key in a transaction only with a permission on all its keys; older \
               releases of etcd do not check that",
    },
    Rule {
        from: Releases::Strict,
        calls: &["LeaseLeases"],
        concerns: |rights| !has_all(&rights.reads),
        text: "may list all leases; newer releases of etcd ask for a permission on their keys",
    },
    Rule {
        from: Releases::All,
        calls: &["Defragment"],
        concerns: |rights| !rights.is_root && !rights.reads.is_empty(),
        text: "may call Defragment, which does nothing here",
    },
    Rule {
        from: Releases::All,
        calls: &["Hash", "HashKV"],
        concerns: |rights| !rights.is_root && has_all(&rights.reads),
        text: "may call Hash and HashKV, which need only the permission to read all keys",
    },
    Rule {
        from: Releases::All,
        calls: &["AuthEnable", "AuthDisable", "Snapshot", "MoveLeader", "Downgrade", "MemberAdd", "MemberRemove"],
        concerns: |rights| rights.is_root,
        text: "cannot switch authentication on or off, save snapshots or change members; `meridian user`, `backup` and `node` do that",
    },
    Rule {
        from: Releases::All,
        calls: &["UserAdd", "RoleGrantPermission"],
        concerns: |rights| rights.is_root,
        text: "cannot grant `write` without `read`, or add a user whose name is invalid here or taken in the cluster",
    },
];

fn has_all(keys: &[Span]) -> bool {
    keys == [Span::all()]
}

/// A rule that concerns some users.
#[derive(Serialize)]
pub(super) struct Difference {
    calls: &'static [&'static str],
    /// Their names in the cluster.
    users: Vec<String>,
    pub(super) text: String,
}

pub(super) async fn find(source: &Source, plan: &Plan) -> Result<Vec<Difference>, Failure> {
    // Without copied users, the import may lack the role root, which some releases need for `Status`.
    if plan.users.is_empty() {
        return Ok(Vec::new());
    }
    let status = source.call::<_, pb::StatusResponse>("Maintenance/Status", &pb::Empty {}).await?;
    let version = status.map(|status| status.version).unwrap_or_default();
    let applies = |rule: &&Rule| match rule.from {
        Releases::All => true,
        Releases::Lenient => !version.starts_with("3.7."),
        Releases::Strict => !version.starts_with("3.4."),
    };
    let difference = |rule: &Rule| {
        let concerned = plan.users.iter().filter(|(name, _)| plan.rights.get(*name).is_some_and(rule.concerns));
        let users: Vec<String> = concerned.map(|(_, here)| here.clone()).collect();
        let text = format!("unlike in the etcd, {} {}", some_of(&users), rule.text);
        (!users.is_empty()).then_some(Difference { calls: rule.calls, users, text })
    };
    Ok(RULES.iter().filter(applies).filter_map(difference).collect())
}
