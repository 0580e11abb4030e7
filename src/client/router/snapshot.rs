//! Finds the time of a snapshot.
//!
//! It asks each partition for its position, as a new watch does. The answer is linearizable, and from then on the partition
//! remembers the rows that are replaced. So the latest position is a time that has all acknowledged writes, and at which all
//! partitions can be read.

use super::{Router, caller::Caller, ranges::WINDOW_TOTAL};
use crate::{query, range_progress::Part};
use meridian_base::{
    error::Error,
    key::Span,
    plant::{Bug, planted},
};
use meridian_placement::limits::KEYSPACES_MAX;
use meridian_proto::v1;
use tokio::time::Instant;

impl<C: Caller> Router<C> {
    pub(super) async fn snapshot(
        &self,
        request: v1::SnapshotRequest,
        deadline: Instant,
    ) -> Result<v1::SnapshotReply, Error> {
        if request.keyspaces.is_empty() {
            return Err(Error::field("keyspaces", "a snapshot needs at least one keyspace"));
        }
        query::check_count("keyspaces", request.keyspaces.len(), KEYSPACES_MAX)?;
        let mut at = 0;
        for name in &request.keyspaces {
            let keyspace = self.keyspace(name, deadline).await?;
            let ask = |part: Part| async move {
                let position =
                    self.ask_for_changes(keyspace, name.clone(), &part, v1::ChangesQuery::default(), deadline).await;
                (part, position)
            };
            let add = |changes: v1::Changes| {
                if at == 0 || !planted(Bug::SnapshotOpenedEarly) {
                    at = changes.resolved.max(at);
                }
            };
            self.ask_all(keyspace, Span::all(), WINDOW_TOTAL, ask, add).await.map_err(|(error, _)| error)?;
        }
        Ok(v1::SnapshotReply { at })
    }
}
