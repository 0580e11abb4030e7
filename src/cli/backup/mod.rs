//! `meridian backup`: makes, lists, checks and restores backups, and follows changes. [`meridian_backup`] does the work.

mod common;
mod create;
mod follow;
mod keep;
mod list;
mod metrics_file;
mod restore;
mod running;
mod stopped;

use super::{failure::Failure, options::Options, output::Output};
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
    Verify(common::Choice),
    /// Write the rows of a backup to new or empty keyspaces; never replaces a row
    ///
    /// It restores all keyspaces, or those of --keyspace A,B. After an interruption, add --missing.
    Restore(restore::Restore),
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
        Command::Verify(choice) => list::verify(choice, output).await,
        Command::Restore(args) => restore::restore(args, options, output).await,
    }
}
