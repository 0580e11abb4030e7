//! `meridian backup`: makes, lists, checks, restores and removes backups, and follows changes. [`meridian_backup`] does the work.

mod common;
mod create;
mod follow;
pub(super) mod keep;
mod list;
mod lost;
mod metrics_file;
mod prune;
mod restore;
mod running;
mod schedule;
mod stopped;
mod verify;

pub(super) use common::connection_options;

use crate::{failure::Failure, options::Options, output::Output};
use clap::Subcommand;

/// Commands about backups.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Copy all rows as they are at one moment; only the changes if there is a recent full backup
    ///
    /// It copies all keyspaces, or those of --keyspace A,B. After an interruption, the same command continues. With
    /// --data it needs no cluster.
    Create(create::Create),
    /// Copy every change until it is stopped, so that any second can be restored
    ///
    /// It follows all keyspaces, or those of --keyspace A,B, and makes the backups that it needs. After an interruption, the
    /// same command continues.
    Follow(follow::Follow),
    /// List the backups and the times that were followed, and check the age of the newest
    List(list::List),
    /// Read every file of a backup and of the changes after it, and compare checksums and numbers of rows; needs no cluster
    ///
    /// It checks all keyspaces, or those of --keyspace A,B. If only a part can be restored, it names the rest and exits with
    /// code 8.
    Verify(common::Choice),
    /// Write the rows of a backup to new or empty keyspaces; never replaces a row
    ///
    /// It restores all keyspaces, or those of --keyspace A,B. After an interruption, add --missing. If files are damaged, it
    /// restores all rows that do not need them, names the rest and exits with code 8.
    Restore(restore::Restore),
    /// Remove old backups and changes; needs no cluster, no key and no free room
    ///
    /// A full backup goes together with all that build on it. The newest backup stays, and so does the newest whole one.
    Prune(prune::Prune),
    /// Say how often the cluster is to expect a backup, so that it warns when there is none; this makes no backups
    Schedule(schedule::Schedule),
}

/// Runs `meridian backup`.
///
/// # Errors
/// When the cluster or the target fails, or a backup is missing or damaged.
pub async fn run(command: &Command, options: &Options, output: &mut Output) -> Result<(), Failure> {
    match command {
        Command::Create(args) => create::create(args, options, output).await,
        Command::Follow(args) => follow::follow(args, options, output).await,
        Command::List(args) => list::list(args, output).await,
        Command::Verify(choice) => verify::verify(choice, options, output).await,
        Command::Restore(args) => restore::restore(args, options, output).await,
        Command::Prune(args) => prune::prune(args, output).await,
        Command::Schedule(args) => schedule::schedule(args, options, output).await,
    }
}
