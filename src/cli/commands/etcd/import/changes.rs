//! Keeps the store current with a watch of the source.

use super::{
    pass::deletion,
    progress::Progress,
    source::{Source, UNBOUNDED},
    target::Target,
};
use crate::failure::Failure;
use meridian_base::key::printable;
use meridian_etcd::{Import, pb};
use std::time::Duration;
use tokio::time::timeout;
use tonic::Streaming;

/// Longest wait for a message of the watch while the source is known to have changed.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// After this many watches in a row without an event, the keys are compared instead.
const WATCHES_MAX: usize = 3;

/// The changes of the source behind a revision.
pub(super) struct Changes {
    /// The store has all changes up to this revision.
    pub(super) revision: i64,
    /// The latest key that a client has changed. Keys that go with their leases do not count.
    pub(super) written: Option<String>,
    /// The number of keys that have gone with their leases, and the first of them.
    pub(super) expired: Option<(u64, String)>,
    /// Whether to tell these two kinds of deletions apart. That costs the source a read for each event.
    knows_leases: bool,
    watch: Option<Streaming<pb::WatchResponse>>,
}

impl Changes {
    /// For a store that equals the source at `revision`.
    pub(super) const fn after(revision: i64, knows_leases: bool) -> Self {
        Self { revision, written: None, expired: None, knows_leases, watch: None }
    }

    /// Writes all changes up to the current revision of the source. Returns false if the source no longer has them.
    pub(super) async fn catch_up(
        &mut self,
        source: &Source,
        target: &mut Target,
        progress: &Progress,
    ) -> Result<bool, Failure> {
        let goal = source.revision().await?;
        let mut failures = 0;
        while self.revision < goal && failures < WATCHES_MAX {
            let before = self.revision;
            match self.next_message(source).await? {
                Some(message) if message.compact_revision > 0 => failures = WATCHES_MAX,
                Some(message) if !message.canceled => self.apply(message, target, progress).await?,
                _ => {
                    self.watch = None;
                    failures += 1;
                    // Waits until the source answers again, and logs in if the token has expired.
                    source.revision().await?;
                }
            }
            if self.revision > before {
                failures = 0;
                progress.set(format!("catching up: at revision {} of {goal}", self.revision));
            }
        }
        target.flush(self.revision).await?;
        Ok(self.revision >= goal)
    }

    /// `None`: the watch has failed, or is silent.
    async fn next_message(&mut self, source: &Source) -> Result<Option<pb::WatchResponse>, Failure> {
        let create = pb::WatchCreateRequest {
            key: UNBOUNDED,
            range_end: UNBOUNDED,
            start_revision: self.revision + 1,
            prev_kv: self.knows_leases,
            // Otherwise one message has all keys that a revision deletes, however many.
            fragment: true,
            ..Default::default()
        };
        let watch = match &mut self.watch {
            Some(watch) => watch,
            none => none.insert(source.watch(&create).await?),
        };
        let message = timeout(SILENCE_MAX, watch.message()).await.ok().and_then(Result::ok).flatten();
        // A message that cancels a watch may have an empty header.
        source
            .check_cluster(message.as_ref().filter(|message| !message.canceled).and_then(|message| message.header))?;
        Ok(message)
    }

    async fn apply(
        &mut self,
        message: pb::WatchResponse,
        target: &mut Target,
        progress: &Progress,
    ) -> Result<(), Failure> {
        let mut last = None;
        for event in message.events {
            let is_deletion = event.r#type() == pb::event::EventType::Delete;
            let Some(key) = event.kv else { continue };
            last = Some(key.mod_revision);
            if !is_deletion || event.prev_kv.is_none_or(|before| before.lease == 0) {
                self.written = Some(printable(&key.key));
            } else {
                self.expired.get_or_insert_with(|| (0, printable(&key.key))).0 += 1;
            }
            if Import::fits(&key, target.request_bytes_max) {
                target.change(if is_deletion { deletion(key.key) } else { key }).await?;
            } else if !is_deletion {
                progress.say(&format!("warning: {} is too large for a store, and is left out", printable(&key.key)));
                // The store may have an earlier, smaller value.
                let earlier = deletion(key.key);
                if Import::fits(&earlier, target.request_bytes_max) {
                    target.change(earlier).await?;
                }
            }
        }
        // The next fragment may have more events of the last revision.
        if let Some(last) = last {
            self.revision = self.revision.max(last - i64::from(message.fragment));
        }
        Ok(())
    }
}
