//! What to back up, and whether that fits the cluster and the backups in the target.

use crate::{BackupError, Cluster, Key, Missing, Shape, Summary};
use meridian_base::error::Error;
use meridian_client::{Time, router::Reach};
use meridian_proto::v1;

/// What to back up, and how.
#[derive(Clone, Debug)]
pub struct CreateOptions {
    /// The keyspaces. Empty: all.
    pub keyspaces: Vec<String>,
    /// Keyspaces of earlier backups that the user may no longer read, and that shall not count as missing.
    pub forgotten: Vec<String>,
    /// The backup is incremental if the last full one is younger than this.
    pub full_every_ms: u64,
    /// Copy the rows as they were at this time, in a full backup.
    pub at: Option<Time>,
    /// Encrypt all files.
    pub key: Option<Key>,
    /// Users to store with the rows.
    pub users: Option<v1::ListUsersReply>,
    /// Most bytes of rows to read in a second.
    pub rate: Option<u64>,
    /// Most rows in a page. Writers of its partition wait while one is read.
    pub page_rows: u32,
    /// A file ends when its pages have this many bytes.
    pub file_bytes: usize,
    /// How far it reads ahead, unless there is a `rate`.
    pub reach: Reach,
}

impl Default for CreateOptions {
    fn default() -> Self {
        Self {
            keyspaces: Vec::new(),
            forgotten: Vec::new(),
            full_every_ms: 7 * 86_400_000,
            at: None,
            key: None,
            users: None,
            rate: None,
            page_rows: 2_000,
            file_bytes: 16 << 20,
            reach: Reach::default(),
        }
    }
}

/// The summary with which a backup begins, still without ids.
pub(crate) async fn new_summary(cluster: &dyn Cluster, options: &CreateOptions) -> Result<Summary, Error> {
    let (key, mut chosen) = (options.key.as_ref().map(|key| key.id.clone()), options.keyspaces.clone());
    chosen.sort();
    chosen.dedup();
    Ok(Summary { cluster: cluster.describe().await?.0, chosen, key, ..Summary::default() })
}

/// The keyspaces with these names; all if there are none. With `is_first` each must exist. Later backups of a target go on
/// without those that were dropped, since its choice of keyspaces cannot change.
pub(crate) async fn chosen_shapes(
    cluster: &dyn Cluster,
    chosen: &[String],
    is_first: bool,
) -> Result<Vec<Shape>, BackupError> {
    let mut shapes = cluster.describe().await?.1;
    shapes.retain(|shape| chosen.is_empty() || chosen.contains(&shape.name));
    match chosen.iter().find(|name| shapes.iter().all(|shape| shape.name != **name)) {
        Some(name) if is_first || shapes.is_empty() => {
            Err(BackupError::NotFound(format!("there is no keyspace {name:?}, or this user may not read it")))
        }
        None if shapes.is_empty() => {
            Err(BackupError::NotFound("there is no keyspace that this user may read".to_owned()))
        }
        _ => Ok(shapes),
    }
}

/// The rows that the cluster lacks in the keyspaces with these names; in all if there are none.
pub(crate) async fn chosen_absent(cluster: &dyn Cluster, chosen: &[String]) -> Result<Vec<Missing>, Error> {
    let mut absent = cluster.absent().await?;
    absent.retain(|missing| chosen.is_empty() || chosen.contains(&missing.keyspace));
    Ok(absent)
}

/// Checks that a new backup may lie beside an old one.
pub(crate) fn check_same_series(old: &Summary, new: &Summary) -> Result<(), BackupError> {
    let advice = if old.cluster != new.cluster {
        "of another cluster, or only one of them comes from data directories: use another target for this one"
            .to_owned()
    } else if old.chosen != new.chosen {
        let chosen = if old.chosen.is_empty() { "all keyspaces".to_owned() } else { old.chosen.join(",") };
        format!("of {chosen}: use another target for other keyspaces")
    } else if old.key.is_some() && new.key.is_none() {
        "that are encrypted: add --key FILE".to_owned()
    } else {
        return Ok(());
    };
    Err(BackupError::Usage(format!("the target has backups {advice}")))
}
