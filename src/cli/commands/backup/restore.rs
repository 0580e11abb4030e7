//! `meridian backup restore`.

use super::{
    common::{Choice, Effort, Opened, keyspaces, source_of},
    lost::Lost,
    running,
};
use crate::{
    commands::kv::scan::RangeArgs,
    failure::Failure,
    options::{Format, Options},
    output::{Output, print_message},
    row_end::utc_text,
    text::KeyText,
};
use clap::Args;
use indicatif::HumanCount;
use meridian_backup::{Manifest, Progress, RestoreOptions, Restored, restore_users};
use meridian_base::key::{KeyKind, Span};
use meridian_client::query::span_of_range;
use serde_json::json;

/// Restore a backup.
#[derive(Args, Debug)]
pub struct Restore {
    #[command(flatten)]
    choice: Choice,
    /// New name of each keyspace, in which {} stands for the old one: 'check-{}'
    #[arg(long = "as", value_name = "NAME")]
    rename: Option<String>,
    #[command(flatten)]
    range: RangeArgs,
    /// Accept keyspaces that have rows, and write only those that they lack
    #[arg(long)]
    missing: bool,
    /// Replicas of new keyspaces; by default as in the backup, if the cluster has enough nodes
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    replicas: Option<u32>,
    /// Also add the users and their quotas that the cluster lacks; their tokens work again, also those revoked since the backup
    #[arg(long)]
    users: bool,
    /// Restore this many parts of each ordered keyspace at the same time; each has its own files of the backup in memory
    #[arg(long, value_name = "PARTS", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=256))]
    parallel: u16,
    #[command(flatten)]
    effort: Effort,
}

/// The keys that the options choose. They must mean the same in all keyspaces.
fn chosen_keys(range: &RangeArgs, manifest: &Manifest, hex: bool) -> Result<Span, Failure> {
    let usage = |text: String| Err(Failure::Usage(format!("error: {text}")));
    let mut chosen = None;
    for shape in manifest.keyspaces().iter().map(|saved| &saved.shape) {
        let text = KeyText { kind: shape.key_kind(), hex };
        if range.prefix.is_some() && text.kind != KeyKind::Bytes {
            let name = &shape.name;
            return usage(format!("the keys of {name} are integers and have no prefix: choose others with --keyspace"));
        }
        if let Some(option) = range.empty_option(text)? {
            return usage(format!("{option} is empty; to restore from the first row on, leave it out"));
        }
        let keys = span_of_range(&range.whole_range(text)?);
        if keys.is_empty() {
            return usage("the range has no keys: --to must be above --from".to_owned());
        }
        if *chosen.get_or_insert_with(|| keys.clone()) != keys {
            return usage("the keyspaces have different kinds of keys: choose some with --keyspace".to_owned());
        }
    }
    Ok(chosen.unwrap_or_default())
}

pub(super) async fn restore(args: &Restore, options: &Options, output: &mut Output) -> Result<(), Failure> {
    let Opened { target, manifest, key, mut warnings } =
        args.choice.open(&keyspaces(options), args.effort.patience).await?;
    if args.users && !manifest.has_users() {
        return Err(Failure::Usage("error: the backup was made without --users".to_owned()));
    }
    let asked = RestoreOptions {
        keyspaces: keyspaces(options),
        rename: args.rename.clone(),
        keys: chosen_keys(&args.range, &manifest, options.hex)?,
        missing: args.missing,
        replicas: args.replicas,
        key,
        rate: args.effort.rate,
        parts: args.parallel.into(),
    };
    let (cluster, progress) = (args.effort.connect(options).await?, Progress::default());
    let (id, time) = (&manifest.summary.id, utc_text(manifest.moment().time_ms));
    let at = manifest.followed.map_or_else(String::new, |moment| format!(" --at {}", moment.version));
    let work = async {
        let restored = meridian_backup::restore(&cluster, &target, &manifest, &asked, &progress).await?;
        Ok((restored, if args.users { restore_users(&cluster, &manifest).await? } else { Vec::new() }))
    };
    let (restored, users) = running::show(&progress, &format!("continue with --missing --id {id}{at}"), work).await?;
    let lost = Lost::new(&manifest, &asked.keys, restored.iter().flat_map(|done| done.losses.clone()));
    for warning in restored.iter().flat_map(|done| &done.warnings) {
        print_message(&format!("warning: {warning}"));
        warnings.push(warning.clone());
    }
    match output.format {
        Format::Json => output.json(&json!({
            "id": id, "time": time, "keyspaces": restored, "users": users, "lost": lost.json(), "warnings": warnings,
        }))?,
        Format::Plain => restored.iter().try_for_each(|done| output.line(&done.keyspace))?,
        Format::Table => {
            let line = |Restored { keyspace, written, existed, ended, leased, .. }| {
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
            let part = if lost.is_empty() { "" } else { "a part of " };
            output.line(&format!("restored {part}the rows of {time} from {}", source_of(&manifest)))?;
        }
    }
    lost.check(progress.get().0, "may be missing")
}
