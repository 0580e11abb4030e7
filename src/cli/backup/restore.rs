//! `meridian backup restore`.

use super::{
    common::{Choice, Effort, keyspaces, source_of},
    running,
};
use crate::{
    failure::Failure,
    options::{Format, Options},
    output::Output,
    row_end::utc_text,
    text::bytes_of_argument,
};
use clap::Args;
use indicatif::HumanCount;
use meridian_backup::{Progress, RestoreOptions, Restored, restore_users};
use serde_json::json;
use std::{ffi::OsString, os::unix::ffi::OsStrExt as _};

/// Restore a backup.
#[derive(Args, Debug)]
pub struct Restore {
    #[command(flatten)]
    choice: Choice,
    /// New name of each keyspace, in which {} stands for the old one: 'check-{}'
    #[arg(long = "as", value_name = "NAME")]
    rename: Option<String>,
    /// Only rows whose keys begin with this text
    #[arg(long, value_name = "KEY")]
    prefix: Option<OsString>,
    /// Accept keyspaces that have rows, and write only those that they lack
    #[arg(long)]
    missing: bool,
    /// Replicas of new keyspaces; by default as in the backup, if the cluster has enough nodes
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    replicas: Option<u32>,
    /// Also add the users that the cluster lacks; their tokens work again, also those revoked since the backup
    #[arg(long)]
    users: bool,
    #[command(flatten)]
    effort: Effort,
}

pub(super) async fn restore(args: &Restore, options: &Options, output: &mut Output) -> Result<(), Failure> {
    let prefix = args.prefix.as_ref().map(|prefix| bytes_of_argument(prefix.as_bytes(), options.hex)).transpose()?;
    if prefix.as_ref().is_some_and(|prefix| prefix.is_empty()) {
        return Err(Failure::Usage("error: --prefix is empty; to restore all rows, leave it out".to_owned()));
    }
    let (target, manifest, key) = args.choice.open(args.effort.patience).await?;
    if args.users && !manifest.has_users() {
        return Err(Failure::Usage("error: the backup was made without --users".to_owned()));
    }
    let asked = RestoreOptions {
        keyspaces: keyspaces(options),
        rename: args.rename.clone(),
        prefix: prefix.unwrap_or_default(),
        missing: args.missing,
        replicas: args.replicas,
        key,
        rate: args.effort.rate,
    };
    let (cluster, progress) = (args.effort.connect(options).await?, Progress::default());
    let (id, time) = (&manifest.summary.id, utc_text(manifest.moment().time_ms));
    let at = manifest.followed.map_or_else(String::new, |moment| format!(" --at {}", moment.version));
    let work = async {
        let restored = meridian_backup::restore(&cluster, &target, &manifest, &asked, &progress).await?;
        Ok((restored, if args.users { restore_users(&cluster, &manifest).await? } else { Vec::new() }))
    };
    let (restored, users) = running::show(&progress, &format!("continue with --missing --id {id}{at}"), work).await?;
    match output.format {
        Format::Json => output.json(&json!({ "id": id, "time": time, "keyspaces": restored, "users": users })),
        Format::Plain => restored.iter().try_for_each(|done| output.line(&done.keyspace)),
        Format::Table => {
            let line = |Restored { keyspace, written, existed, ended, leased }| {
                [keyspace]
                    .into_iter()
                    .chain([written, existed, ended, leased].map(|rows| HumanCount(rows).to_string()))
                    .collect()
            };
            output.table(
                &["KEYSPACE", "WRITTEN", "EXISTED", "ENDED", "OF LEASES"],
                restored.into_iter().map(line).collect(),
            )?;
            if !users.is_empty() {
                output.line(&format!("added users: {}", users.join(", ")))?;
            }
            output.line(&format!("restored the rows of {time} from {}", source_of(&manifest)))
        }
    }
}
