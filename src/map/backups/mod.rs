//! What the map says about backups and restores, from feature level 5 on.
//!
//! Nodes never open a target. They know only what the commands report.
//!
//! | module | content |
//! |---|---|
//! | `targets` | the newest moment in each target, and the schedules |
//! | `part` | some rows of a keyspace |
//! | `incomplete` | the keyspaces that lack rows |
//! | `command_line` | the command that restores a part |
//!
//! The types are stored as protobuf messages. Never change the number or the type of a field, or a limit.

mod command_line;
mod incomplete;
mod part;
mod targets;

pub use command_line::{RestoreLine, moment_options, range_options, shell_word};
pub use incomplete::{ImportSource, Incomplete, MarkKeyspace, Marking, RestoreEnd, Source};
pub use part::Part;
pub use targets::{BackupTarget, ReportBackup, Schedule, TARGETS_MAX};
