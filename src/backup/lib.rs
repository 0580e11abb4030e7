//! Backups: copies of all rows as they were at one moment, in a folder or an object store.
//!
//! Nodes never open a target. This crate reads and writes rows as any client does ([`Cluster`]).
//!
//! A backup has a stack of *layers* for each keyspace. The lowest has all rows, and each of the others a difference: what
//! has changed since the time of the layer below. An incremental backup puts new layers on those of the backup before.
//! Files of *changes* lead from a backup to any later moment.
//!
//! | module | job |
//! |---|---|
//! | `storage` | the folder or bucket |
//! | `key`, `manifest`, `quota`, `frame`, `file`, `changes` | the format: encryption, the description of a backup, files of rows and of changes |
//! | `series` | the backups in a target: lists them, and checks that their files exist |
//! | `timeline` | the backups and the changes in a target: finds those that restore a time, and removes old ones |
//! | `view` | reads the cluster without the partitions that do not answer |
//! | `create` | copies layers until one has a single moment |
//! | `follow` | copies every change |
//! | `merge`, `replay` | read the layers of a keyspace together, apply the changes, and return its rows |
//! | `restore` | writes these rows to a cluster |
//! | `loss` | the rows that a restore cannot bring back, and why |
//!
//! Invariants:
//! * a backup counts only when it has its manifest, which is written after all its files and never replaced;
//! * no row of a file is used before the file's checksum was compared;
//! * a damaged file costs only the rows that need it, and no older row is restored in their place;
//! * a target holds the backups of one cluster and one choice of keyspaces. So the backup of a new, empty cluster never hides
//!   or removes that of the lost one.

mod changes;
mod cluster;
mod create;
mod error;
mod file;
mod follow;
mod frame;
mod key;
mod loss;
mod manifest;
mod merge;
mod progress;
mod quota;
mod replay;
mod restore;
mod series;
mod storage;
mod timeline;
mod view;

pub use changes::Moment;
pub use cluster::{Cluster, Connected, Nodes};
pub use create::{CreateOptions, create};
pub use error::BackupError;
pub use follow::{FollowOptions, Report, follow};
pub use key::Key;
pub use loss::{Cause, Fault, Loss};
pub use manifest::{Manifest, Missing, SavedKeyspace, Shape, Summary};
pub use merge::Rows;
pub use meridian_placement::backups::{Part, RestoreLine, moment_options, range_options, shell_word};
pub use progress::Progress;
pub use quota::SavedQuota;
pub use restore::{RestoreOptions, Restored, restore, restore_users};
pub use series::Series;
pub use storage::Target;
pub use timeline::{Chosen, Earlier, Outdated, Period, Timeline, Wanted};
