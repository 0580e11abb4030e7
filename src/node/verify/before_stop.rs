//! Checks and repairs all files at once, before a recovery of the cluster stops the node.

use super::{
    files::{attempt, note_damage},
    scrub,
};
use crate::{damage::incidents::Place, parts::Node};
use futures_util::future::BoxFuture;
use meridian_base::error::{Error, ErrorKind, Outcome};
use meridian_env as env;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, timeout_at};

/// Most attempts of [`secure_files`], and most time for all of them.
const ATTEMPTS_MAX: u32 = 30;
const SECURE_WITHIN: Duration = Duration::from_secs(1_200);

/// The way out for a node whose files cannot be the source of a recovery.
pub(crate) const SAVE_FROM_MEMORY: &str = "Do not restart it, because some rows may exist only in its memory. Save them with \
    `meridian backup create TARGET --from-memory --users --skip-unavailable` (`meridian docs host-checks#lost-files`)";

/// Checks that no file of the node is missing, so that it can start again.
///
/// # Errors
/// Names the file, and says how to save the rows.
pub fn check_has_files(node: &Node) -> Result<(), Error> {
    // A file that cannot be examined is no loss. The regular check may be a second old.
    let _unexamined = node.disk.as_ref().map(|disk| env::blocking(|| disk.inventory.check()));
    let Some(loss) = node.lost_files() else { return Ok(()) };
    Err(refusal(format!("{} has lost files ({loss})", node.id())))
}

fn refusal(fault: String) -> Error {
    Error::new(ErrorKind::Corrupt, format!("{fault}. {SAVE_FROM_MEMORY}")).outcome(Outcome::NotApplied)
}

/// Reads all files of a node that is about to stop, and repairs them. Its memory may have the last copy of its rows.
///
/// # Errors
/// When a file is missing, or stays damaged. The node should keep running then.
pub fn secure_files(node: Arc<Node>) -> BoxFuture<'static, Result<(), Error>> {
    Box::pin(async move {
        check_has_files(&node)?;
        scrub::files_now(&node).await;

        let deadline = Instant::now() + SECURE_WITHIN;
        for _ in 0..ATTEMPTS_MAX {
            note_damage(&node);
            let mut places = node.damage.incidents.lock().places();
            places.retain(|place| !matches!(place, Place::Replica(..)));
            if places.is_empty() {
                return check_has_files(&node);
            }
            if timeout_at(deadline, attempt(Arc::clone(&node), places)).await.is_err() {
                break;
            }
        }

        let fault = "has a damaged file that it could not write again, which `meridian cluster doctor` names";
        Err(refusal(format!("{} {fault}", node.id())))
    })
}
