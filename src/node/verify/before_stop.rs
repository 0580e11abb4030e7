//! Checks and repairs all files at once, before a recovery of the cluster stops the node.

use super::{
    files::{attempt, note_damage},
    scrub,
};
use crate::{damage::incidents::Place, parts::Node};
use futures_util::future::BoxFuture;
use meridian_base::error::{Error, Outcome, Reason};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, timeout_at};

/// Most attempts of [`secure_files`], and most time for all of them.
const ATTEMPTS_MAX: u32 = 30;
const SECURE_WITHIN: Duration = Duration::from_secs(1_200);

/// Reads all files of a node that is about to stop, and repairs them. Its memory may have the last copy of its rows.
///
/// # Errors
/// When a file stays damaged. The node should keep running then.
pub fn secure_files(node: Arc<Node>) -> BoxFuture<'static, Result<(), Error>> {
    Box::pin(async move {
        if node.lost_files().is_some() {
            return Ok(());
        }
        scrub::files_now(&node).await;

        let deadline = Instant::now() + SECURE_WITHIN;
        for _ in 0..ATTEMPTS_MAX {
            note_damage(&node);
            let mut places = node.damage.incidents.lock().places();
            places.retain(|place| !matches!(place, Place::Replica(..)));
            if places.is_empty() {
                return Ok(());
            }
            if timeout_at(deadline, attempt(Arc::clone(&node), places)).await.is_err() {
                break;
            }
        }

        let message = format!(
            "{} has a damaged file that it could not write again, so do not restart it; `meridian cluster doctor` names the file",
            node.id()
        );
        Err(Error::new(Reason::Corrupt, message).outcome(Outcome::NotApplied))
    })
}
