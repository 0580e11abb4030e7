//! What an import prints at its end: what it has copied, who reaches the store, and whether the clients can switch.

use super::{
    differences::{self, Difference},
    holders::Doubtful,
    protection::Protection,
    steps::Steps,
    target::{Target, insist},
    users::Plan,
    verdict::{Facts, Missing},
};
use crate::{
    commands::etcd::access::Access,
    failure::Failure,
    options::Format,
    output::{Output, print_message},
    text::visible,
};
use indicatif::HumanCount;
use meridian_base::words::counted;
use meridian_placement::access::ANONYMOUS;
use serde_json::json;

/// An import that opens its store.
pub(super) struct Report {
    /// The last revision of the source that the store has.
    pub(super) source_revision: i64,
    /// As [`super::changes::Changes::expired`].
    pub(super) expired: Option<(u64, String)>,
    users: Plan,
    access: Access,
    pub(super) missing: Vec<Missing>,
    pub(super) limit_warnings: Vec<String>,
    changes_for_others: Vec<String>,
    differences: Vec<Difference>,
    /// The leases without a lock whose holders may still live.
    doubtful_leases: usize,
}

/// The reason, and below it each command in a line of its own.
pub(super) fn text_of(missing: &Missing) -> String {
    let commands: String = missing.commands.iter().map(|command| format!("\n    {command}")).collect();
    format!("{}:{commands}", missing.why)
}

impl Report {
    /// Asks both sides, after the users were copied.
    pub(super) async fn prepare(
        steps: &Steps<'_>,
        protection: Protection,
        users: Plan,
        doubtful: &[Doubtful],
    ) -> Result<Self, Failure> {
        let target = &steps.target;
        let access = target.access().await?;
        let facts = Facts { access: &access, protection, plan: &users };
        let stray_key = target.first_key_in(&facts.keys_without_writer()).await?;
        let mut missing = facts.missing(stray_key.as_deref());
        missing.extend(Missing::locks(doubtful));

        let changes_for_others = facts.changes_for_others(&other_stores(target).await?);
        let differences =
            if protection == Protection::Users { differences::find(steps.source, &users).await? } else { Vec::new() };
        Ok(Self {
            source_revision: 0,
            expired: None,
            users,
            access,
            missing,
            limit_warnings: Vec::new(),
            changes_for_others,
            differences,
            doubtful_leases: doubtful.iter().filter(|lease| lease.lock.is_none()).count(),
        })
    }

    fn not_copied(&self, steps: &Steps<'_>) -> Vec<String> {
        let mut not_copied = vec![format!("the history before revision {}", self.source_revision)];
        if steps.oversized.count > 0 {
            not_copied.push(steps.oversized.text(&steps.target));
        }
        if !self.users.users.is_empty() {
            not_copied
                .push("passwords: set new ones with `etcdctl user passwd`, or use `meridian user token`".to_owned());
        }
        not_copied.extend_from_slice(&self.users.not_copied);
        not_copied
    }

    fn warnings(&self, Target { name, state, .. }: &Target) -> Vec<String> {
        let mut warnings = self.limit_warnings.clone();
        if state.revision != self.source_revision {
            warnings.push(format!(
                "{name} had a higher revision than the etcd, so it goes on from {} instead of {}. The keys keep their \
                 revisions, but a watch that resumes is told `compacted`, and its client reads the keys again",
                state.revision, self.source_revision
            ));
        }
        if let Some((count, first)) = &self.expired {
            let keys = counted(HumanCount(*count), "key");
            warnings.push(format!(
                "leases have ended in the etcd meanwhile, and the store has lost {keys} with them, first {first}"
            ));
        }
        if self.doubtful_leases > 0 {
            warnings.push(format!(
                "no renewal was due yet for {}, so a client may still live. Stop the etcd before you switch",
                counted(self.doubtful_leases, "lease")
            ));
        }
        warnings.extend(self.differences.iter().map(|difference| difference.text.clone()));
        warnings
    }

    pub(super) fn print(&self, steps: &Steps<'_>, output: &mut Output) -> Result<(), Failure> {
        let Target { name, state, written, .. } = &steps.target;
        let not_copied = self.not_copied(steps);
        let warnings = self.warnings(&steps.target);
        warnings.iter().for_each(|warning| print_message(&format!("warning: {warning}")));
        match output.format {
            Format::Json => output.json(&json!({
                "keyspace": name, "safe_to_switch": self.missing.is_empty(), "keys": state.keys, "leases": state.leases,
                "written": written, "revision": state.revision, "source_revision": self.source_revision,
                "users": self.users.users, "roles": self.users.roles, "not_copied": not_copied, "warnings": warnings,
                "missing": self.missing, "access": self.access.json(),
                "changes_for_others": self.changes_for_others, "differences": self.differences,
                "expired_keys": self.expired.as_ref().map_or(0, |(count, _)| *count),
            }))?,
            Format::Plain => {
                not_copied.iter().for_each(|what| print_message(&format!("not copied: {what}")));
                output.line(name)?;
            }
            Format::Table => {
                self.print_copied(&steps.target, &not_copied, output)?;
                self.print_access(output)?;
                if self.missing.is_empty() {
                    output.line(&self.verdict())?;
                }
            }
        }

        output.flush()?;
        if self.missing.is_empty() { Ok(()) } else { Err(Failure::ConditionNotMet(self.verdict())) }
    }

    fn print_copied(&self, target: &Target, not_copied: &[String], output: &mut Output) -> Result<(), Failure> {
        let Plan { users, roles, .. } = &self.users;
        output.line(&format!(
            "{} equals the etcd at revision {}: {}, {}",
            target.name,
            self.source_revision,
            counted(HumanCount(target.state.keys), "key"),
            counted(HumanCount(target.state.leases), "lease")
        ))?;
        if users.len() + roles.len() > 0 {
            output.line(&format!("it has {} and {}", counted(users.len(), "user"), counted(roles.len(), "role")))?;
        }
        for (old, new) in users.iter().filter(|(old, new)| old != new) {
            output.line(&format!("the user {} is named {new} here", visible(old)))?;
        }
        not_copied.iter().try_for_each(|what| output.line(&format!("not copied: {what}")))
    }

    fn print_access(&self, output: &mut Output) -> Result<(), Failure> {
        output.line("")?;
        self.access.print(output)?;
        output.line("")?;
        if self.changes_for_others.is_empty() {
            return output.line("for other clients of this cluster, nothing changes");
        }
        self.changes_for_others.iter().try_for_each(|change| output.sentence(&format!("for other clients: {change}")))
    }

    fn verdict(&self) -> String {
        if !self.missing.is_empty() {
            let steps: String = self.missing.iter().map(|missing| format!("\n* {}", text_of(missing))).collect();
            return format!("do not switch yet: the store answers now, but{steps}");
        }
        let needs_no_user = self.access.reaching().any(|user| user.name == ANONYMOUS);
        let how = if needs_no_user { "these endpoints" } else { "these users and endpoints" };
        format!("safe to switch: the store answers now. Start the clients with {how}")
    }
}

/// The keyspaces of the cluster's other stores.
async fn other_stores(target: &Target) -> Result<Vec<String>, Failure> {
    let all = insist(target.patience, async |_| target.remote.keyspaces().await).await?;
    let names = all.into_iter().map(|keyspace| keyspace.name);
    Ok(names.filter(|name| meridian_placement::is_etcd_store(name) && *name != target.name).collect())
}
