//! `meridian etcd import`: copies a running etcd into a store, through etcd's API.
//!
//! The store is closed from the first key to the last step, and it is the only state of an import. A later run compares it with
//! the source, and writes what differs.
//!
//! | file | what it does |
//! |---|---|
//! | `connect`, `trust`, `source` | reach the etcd, log in, and repeat calls |
//! | `target` | reads and writes the store |
//! | `pass` | compares all keys, and writes the differences |
//! | `changes` | follows a watch |
//! | `leases`, `saved`, `users` | copy the leases, and the users and roles |
//! | `holders` | finds clients that still renew a lease |
//! | `steps` | puts these in order |
//! | `protection`, `limits`, `verdict`, `differences` | decide whether the clients can switch, and name the rights that differ |
//! | `report` | prints the result |
//! | `progress` | shows how far they are |

mod changes;
mod connect;
mod differences;
mod holders;
mod leases;
mod limits;
mod pass;
mod progress;
mod protection;
mod report;
mod saved;
mod source;
mod steps;
mod target;
mod trust;
mod users;
mod verdict;

use super::snapshot;
use crate::{
    amounts::patience,
    failure::Failure,
    options::Options,
    output::{Output, print_message},
    remote::Remote,
};
use clap::Args;
use connect::SourceArgs;
use holders::Readings;
use indicatif::HumanCount;
use leases::Leases;
use meridian_base::words::counted;
use meridian_proto::v1;
use meridian_server::ETCD_KEYSPACE;
use pass::Oversized;
use progress::Progress;
use protection::Protection;
use report::Report;
use source::Source;
use std::time::Duration;
use steps::Steps;
use target::Target;
use users::Plan;
use verdict::Facts;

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
    /// Open the store only if no client has written to the etcd for this time, and none renews a lease; 0s waits for neither
    // Kubernetes and Patroni write at least every 10 s while they run.
    #[arg(long, value_name = "DURATION", value_parser = patience, default_value = "12s", conflicts_with = "follow")]
    idle: Duration,
    /// Open the store although it lacks keys above 64 KiB, or above `etcd.request_bytes_max` with their values
    #[arg(long)]
    skip_oversized: bool,
    /// Copy the keys although the etcd protects them, and here they need no login
    #[arg(long)]
    public: bool,
    /// Copy a user under another name, such as root=t1-root; can be repeated
    #[arg(long, value_name = "OLD=NEW", value_parser = users::renaming)]
    rename_user: Vec<(String, String)>,
    /// How long to repeat a request while the etcd or the cluster does not answer
    #[arg(long, value_name = "DURATION", value_parser = patience, default_value = "1m")]
    patience: Duration,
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
        first_readings: Readings::default(),
    };
    match progress.show(Box::pin(work(args, &mut steps))).await {
        Ok(report) => report.print(&steps, output),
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

async fn work(args: &Import, steps: &mut Steps<'_>) -> Result<Report, Failure> {
    let protection = Protection::of(steps.source, &args.source).await?;
    let access = steps.target.access().await?;
    steps.target.request_bytes_max = limits::REQUEST_BYTES.here(&access) as usize;
    let higher = limits::compare(steps.source, &access).await;
    higher.missing.iter().for_each(|missing| steps.progress.say(&format!("warning: {}", report::text_of(missing))));
    warn_before_copy(args, steps, protection).await?;

    if args.follow {
        match steps.follow().await? {}
    }
    let (mut changes, idle_since) = steps.copy_and_compare().await?;
    if steps.oversized.count > 0 && !args.skip_oversized {
        return Err(Failure::ConditionNotMet(format!(
            "not safe to switch: a store cannot hold {}. Delete them in the etcd, or add --skip-oversized",
            steps.oversized.text(&steps.target)
        )));
    }
    steps.stay_idle(&mut changes, idle_since + args.idle).await?;
    let readings = match args.idle.is_zero() {
        true => std::mem::take(&mut steps.first_readings),
        false => steps.await_holders(&mut changes).await?,
    };
    let doubtful = readings.doubtful(steps.source).await?;
    steps.progress.set("copying the users and roles".to_owned());
    let mut users = Plan::make(steps.source, &steps.target, &args.rename_user).await?;
    users.apply(&steps.target).await?;
    // Nothing may fail after the store has opened, because no import can continue then.
    let mut report = Report::prepare(steps, protection, users, &doubtful).await?;
    steps.open(&mut changes).await?;
    report.source_revision = changes.revision;
    report.expired = changes.expired;
    report.missing.retain(|missing| !args.public || !missing.is_public());
    report.missing.extend(higher.missing);
    report.limit_warnings = higher.warnings;
    Ok(report)
}

/// The operator can settle these things while the keys are copied. Once the store is open, no import adds users any more.
async fn warn_before_copy(args: &Import, steps: &Steps<'_>, protection: Protection) -> Result<(), Failure> {
    let plan = Plan::make(steps.source, &steps.target, &args.rename_user).await?;
    for what in &plan.not_copied {
        steps.progress.say(&format!("warning: will not copy {what}"));
    }
    let access = steps.target.access().await?;
    let facts = Facts { access: &access, protection, plan: &plan };
    if let Some(public) = facts.public().filter(|_| !args.public) {
        let text = report::text_of(&public);
        return Err(Failure::ConditionNotMet(format!(
            "nothing is copied: {text}\nTo copy the keys all the same, add --public"
        )));
    }

    for missing in facts.missing_before_copy() {
        steps.progress.say(&format!("warning: {}", report::text_of(&missing)));
    }
    Ok(())
}
