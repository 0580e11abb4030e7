//! `meridian etcd import`: copies a running etcd into a store, through etcd's API.
//!
//! The store is closed from the first key to the last step, and it is the only state of an import. A later run compares it with
//! the source, and writes what differs.
//!
//! | file | what it does |
//! |---|---|
//! | `connect`, `source` | reach the etcd, log in, and repeat calls |
//! | `target` | reads and writes the store |
//! | `pass` | compares all keys, and writes the differences |
//! | `changes` | follows a watch |
//! | `leases`, `users` | copy the leases, and the users and roles |
//! | `steps` | puts these in order |
//! | `progress` | shows how far they are |

mod changes;
mod connect;
mod leases;
mod pass;
mod progress;
mod source;
mod steps;
mod target;
mod users;

use super::snapshot;
use crate::{
    amounts::patience,
    failure::Failure,
    options::{Format, Options},
    output::{Output, print_message},
    remote::Remote,
    text::visible,
};
use clap::Args;
use connect::SourceArgs;
use indicatif::HumanCount;
use leases::Leases;
use meridian_base::words::counted;
use meridian_proto::v1;
use meridian_server::ETCD_KEYSPACE;
use pass::Oversized;
use progress::Progress;
use serde_json::json;
use source::Source;
use std::time::Duration;
use steps::Steps;
use target::Target;
use users::Plan;

/// Copy a running etcd into a store.
#[derive(Args, Debug)]
pub struct Import {
    #[command(flatten)]
    source: SourceArgs,
    /// The store, such as `events` for the keyspace _etcd.events; it is created, and must not be in use
    #[arg(long, value_name = "NAME", default_value = ETCD_KEYSPACE)]
    pub(super) store: String,
    /// Keep the store current until Ctrl-C, and leave it closed; a later run without --follow opens it
    #[arg(long)]
    follow: bool,
    /// Open the store only if no client has written to the etcd for this time
    // Kubernetes and Patroni write at least every 10 s while they run.
    #[arg(long, value_name = "DURATION", value_parser = patience, default_value = "12s", conflicts_with = "follow")]
    idle: Duration,
    /// Open the store although it lacks keys above 64 KiB, or above 1.5 MiB with their values
    #[arg(long)]
    skip_oversized: bool,
    /// Copy a user under another name, such as root=t1-root; can be repeated
    #[arg(long, value_name = "OLD=NEW", value_parser = users::renaming)]
    rename_user: Vec<(String, String)>,
    /// How long to repeat a request while the etcd or the cluster does not answer
    #[arg(long, value_name = "DURATION", value_parser = patience, default_value = "1m")]
    patience: Duration,
}

/// An import that has opened its store.
struct Finished {
    /// The last revision of the source that the store has.
    source_revision: i64,
    users: Plan,
}

pub(super) async fn run(args: &Import, store: String, options: &Options, output: &mut Output) -> Result<(), Failure> {
    if let Some(advice) = snapshot::advice(&args.source.source) {
        return Err(Failure::Usage(format!("error: {advice}")));
    }
    let source = Source::connect(&args.source, args.patience).await?;
    let remote = Remote::connect(options).await?;
    let begin = v1::ImportEtcdBegin { endpoints: source.url().to_owned(), revision: source.revision().await? };
    let target = Target::begin(remote, store, source.cluster_id(), begin, args.patience).await?;
    let progress = Progress::new();
    if target.state.keys > 0 {
        progress.say(&format!(
            "continuing: {} has {} already",
            target.name,
            counted(HumanCount(target.state.keys), "key")
        ));
    }
    let mut steps = Steps {
        source: &source,
        target,
        progress: &progress,
        leases: Leases::default(),
        oversized: Oversized::default(),
    };
    match progress.show(Box::pin(work(args, &mut steps))).await {
        Ok(finished) => report(&steps, &finished, output),
        // The store is not closed for this import any more.
        Err(failure @ Failure::Usage(_)) => Err(failure),
        Err(failure) => {
            let Target { name, state, .. } = &steps.target;
            let keys = HumanCount(state.keys);
            print_message(&format!(
                "stopped with {} in {name}; it refuses calls until an import finishes",
                counted(keys, "key")
            ));
            Err(failure)
        }
    }
}

async fn work(args: &Import, steps: &mut Steps<'_>) -> Result<Finished, Failure> {
    // The operator can settle these while the keys are copied. Once the store is open, no import adds users any more.
    for what in Plan::make(steps.source, &steps.target, &args.rename_user).await?.not_copied {
        steps.progress.say(&format!("warning: will not copy {what}"));
    }
    if args.follow {
        match steps.follow().await? {}
    }
    let (mut changes, idle_since) = steps.copy_and_compare().await?;
    if steps.oversized.count > 0 && !args.skip_oversized {
        return Err(Failure::ConditionNotMet(format!(
            "not safe to switch: a store cannot hold {}. Delete them in the etcd, or add --skip-oversized",
            steps.oversized.text()
        )));
    }
    steps.stay_idle(&mut changes, idle_since + args.idle).await?;
    steps.progress.set("copying the users and roles".to_owned());
    let mut users = Plan::make(steps.source, &steps.target, &args.rename_user).await?;
    users.apply(&steps.target).await?;
    steps.open(&mut changes).await?;
    Ok(Finished { source_revision: changes.revision, users })
}

fn report(steps: &Steps<'_>, finished: &Finished, output: &mut Output) -> Result<(), Failure> {
    let Target { name, state, written, .. } = &steps.target;
    let Finished { source_revision, users } = finished;
    let revision = state.revision;
    let mut not_copied = vec![format!("the history before revision {source_revision}")];
    if steps.oversized.count > 0 {
        not_copied.push(steps.oversized.text());
    }
    if !users.users.is_empty() {
        not_copied.push("passwords: set new ones with `etcdctl user passwd`, or use `meridian user token`".to_owned());
    }
    not_copied.extend_from_slice(&users.not_copied);
    let mut warnings = Vec::new();
    if revision != *source_revision {
        warnings.push(format!(
            "{name} had a higher revision than the etcd, so it goes on from {revision} instead of {source_revision}. The keys \
             keep their revisions, but a watch that resumes is told `compacted`, and its client reads the keys again"
        ));
    }
    warnings.iter().for_each(|warning| print_message(&format!("warning: {warning}")));
    match output.format {
        Format::Json => output.json(&json!({
            "keyspace": name, "safe_to_switch": true, "keys": state.keys, "leases": state.leases, "written": written,
            "revision": revision, "source_revision": source_revision,
            "users": users.users, "roles": users.roles, "not_copied": not_copied, "warnings": warnings,
        })),
        Format::Plain => {
            not_copied.iter().for_each(|what| print_message(&format!("not copied: {what}")));
            output.line(name)
        }
        Format::Table => {
            let [keys, leases] = [state.keys, state.leases].map(HumanCount);
            output.line(&format!(
                "{name} equals the etcd at revision {source_revision}: {}, {}",
                counted(keys, "key"),
                counted(leases, "lease")
            ))?;
            if users.users.len() + users.roles.len() > 0 {
                output.line(&format!(
                    "it has {} and {}",
                    counted(users.users.len(), "user"),
                    counted(users.roles.len(), "role")
                ))?;
            }
            for (old, new) in users.users.iter().filter(|(old, new)| old != new) {
                output.line(&format!("the user {} is named {new} here", visible(old)))?;
            }
            not_copied.iter().try_for_each(|what| output.line(&format!("not copied: {what}")))?;
            output.line("safe to switch: the store answers now. Start the clients with the endpoints of this cluster")
        }
    }
}
