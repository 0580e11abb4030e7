//! `meridian etcd`: what etcd's own tools cannot do with the stores behind etcd's API.

mod access;
mod import;
pub(crate) mod snapshot;

use crate::{
    failure::Failure,
    options::{Format, Options},
    output::{Output, partition_table::size},
    remote::Remote,
};
use access::Access;
use clap::Subcommand;
use meridian_proto::v1;
use meridian_server::{ETCD_KEYSPACE, etcd_keyspace, etcd_store_json};
use serde_json::json;

/// Commands for the stores behind etcd's API.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// List the stores with their sizes and loads; `meridian keyspace create _etcd.NAME` makes one
    List,
    /// Copy a running etcd into a store, with its revisions, leases, users and roles
    Import(Box<import::Import>),
    /// Show who reaches a store: as which user, with which rights, and at which endpoints
    Access {
        /// The store, such as `events` for the keyspace _etcd.events
        #[arg(long, value_name = "NAME", default_value = ETCD_KEYSPACE)]
        store: String,
    },
    /// Raise the revision, so that clients of another etcd read all keys again; earlier revisions are compacted
    Advance {
        /// The lowest revision that the store is to have; choose one above that of the other etcd
        #[arg(long)]
        revision: u64,
        /// The store, such as `events` for the keyspace _etcd.events
        #[arg(long, value_name = "NAME", default_value = ETCD_KEYSPACE)]
        store: String,
    },
}

/// Runs `meridian etcd`.
///
/// # Errors
/// When the command is refused or the cluster gives no answer.
pub async fn run(command: &Command, options: &Options, output: &mut Output) -> Result<(), Failure> {
    match command {
        Command::List => list(&Remote::connect(options).await?.admin().etcd_stores().await?, output),
        Command::Import(args) => Box::pin(import::run(args, keyspace_of(&args.store, options)?, options, output)).await,
        Command::Access { store } => show_access(keyspace_of(store, options)?, options, output).await,
        Command::Advance { revision, store } => {
            advance(*revision, &keyspace_of(store, options)?, options, output).await
        }
    }
}

/// The keyspace that `--store` names.
fn keyspace_of(store: &str, options: &Options) -> Result<String, Failure> {
    let store = etcd_keyspace(store);
    // Otherwise `-k _etcd.events` would change the default store.
    if meridian_server::etcd_store_name(&options.keyspace).is_some() && options.keyspace != store {
        return Err(Failure::Usage(format!("error: name the store with --store {}", options.keyspace)));
    }
    Ok(store)
}

async fn show_access(store: String, options: &Options, output: &mut Output) -> Result<(), Failure> {
    let remote = Remote::connect(options).await?;
    let reply = remote.admin().etcd_access(&store).await?;
    if store != ETCD_KEYSPACE && remote.keyspaces().await?.iter().all(|found| found.name != store) {
        return Err(Failure::NotFound(format!("there is no store {store:?}; `meridian etcd list` shows all")));
    }
    let access = Access { store, reply };
    match output.format {
        Format::Json => output.json(&access.json()),
        Format::Plain => access.reaching().try_for_each(|user| output.line(&user.name)),
        Format::Table => access.print(output),
    }
}

async fn advance(asked: u64, store: &str, options: &Options, output: &mut Output) -> Result<(), Failure> {
    let revision = Remote::connect(options).await?.admin().advance_etcd_store(store, asked).await?;
    match output.format {
        Format::Json => output.json(&json!({ "revision": revision, "keyspace": store })),
        Format::Plain => output.line(&revision.to_string()),
        Format::Table if revision > asked => output.line(&format!("the store {store} has revision {revision} already")),
        Format::Table => output.line(&format!("the store {store} has revision {revision}")),
    }
}

fn list(stores: &[v1::EtcdStore], output: &mut Output) -> Result<(), Failure> {
    const COLUMNS: [&str; 9] =
        ["STORE", "LEADER", "KEYS", "SIZE", "QUOTA", "REVISION", "HISTORY", "WATCHERS", "REQUESTS/S"];
    let line = |store: &v1::EtcdStore| {
        let shown = |text: fn(v1::EtcdFigures) -> String| store.figures.map_or_else(|| "?".to_owned(), text);
        vec![
            store.keyspace.clone(),
            shown(|of| if of.leader == 0 { "none".to_owned() } else { format!("n{}", of.leader) }),
            shown(|of| of.keys.to_string()),
            shown(|of| size(of.bytes)),
            if store.quota_bytes == 0 { "-".to_owned() } else { size(store.quota_bytes) },
            shown(|of| of.revision.to_string()),
            shown(|of| size(of.history_bytes) + if of.is_compacted_early { ", compacted early" } else { "" }),
            shown(|of| of.watchers.to_string()),
            shown(|of| of.requests_per_s.to_string()),
        ]
    };
    match output.format {
        Format::Json => stores.iter().try_for_each(|store| output.json(&etcd_store_json(store))),
        Format::Plain => stores.iter().try_for_each(|store| output.line(&store.keyspace)),
        Format::Table if stores.is_empty() => {
            output.line("there is no store; `meridian keyspace create _etcd.NAME` makes one")
        }
        Format::Table => output.table(&COLUMNS, stores.iter().map(line).collect()),
    }
}
