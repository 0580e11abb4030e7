//! Finds the time of a snapshot.
//!
//! It asks each partition for its position, as a new watch does. The answer is linearizable, and from then on the partition
//! remembers the rows that are replaced. So the latest position is a time that has all acknowledged writes, and at which all
//! partitions can be read.
//!
//! Then it makes the other partitions reach that time. Otherwise a write that begins later could still get a lower version.

use super::{
    super::{Router, caller::Caller},
    Steps,
};
use crate::{progress::range::Part, query};
use meridian_base::{
    error::Error,
    key::{Span, Version},
    plant::{Bug, planted},
};
use meridian_map::KEYSPACES_MAX;
use meridian_proto::v1;

impl<C: Caller> Router<C> {
    pub(in crate::router) async fn snapshot(
        &self,
        request: v1::SnapshotRequest,
        steps: &Steps,
    ) -> Result<v1::SnapshotReply, Error> {
        if request.keyspaces.is_empty() {
            return Err(Error::field("keyspaces", "a snapshot needs at least one keyspace"));
        }
        query::check_count("keyspaces", request.keyspaces.len(), KEYSPACES_MAX)?;
        let (mut at, mut earliest) = (0, Vec::new());
        for name in &request.keyspaces {
            let times = self.times_of(name, 0, steps).await?;
            let mut counted = times.iter().filter(|time| **time > 0);
            let latest = if planted(Bug::SnapshotOpenedEarly) { counted.next() } else { counted.max() };
            at = at.max(latest.copied().unwrap_or(0));
            earliest.push(times.into_iter().min().unwrap_or(0));
        }
        for (name, _) in request.keyspaces.iter().zip(earliest).filter(|(_, earliest)| *earliest < at) {
            self.times_of(name, at, steps).await?;
        }
        Ok(v1::SnapshotReply { at })
    }

    /// The time of each partition of a keyspace, once it has reached `until`.
    async fn times_of(&self, name: &str, until: Version, steps: &Steps) -> Result<Vec<Version>, Error> {
        let (keyspace, mut times) = (self.keyspace(name, steps.deadline()).await?, Vec::new());
        let ask = |part: Part| async move {
            let query = v1::ChangesQuery { until, ..Default::default() };
            let position = self.ask_for_changes(keyspace, name.to_owned(), &part, query, steps.deadline()).await;
            (part, position)
        };
        let add = |changes: v1::Changes| times.push(changes.resolved);
        self.ask_all(keyspace, Span::all(), (steps, false), ask, add).await.map_err(|(error, _)| error)?;
        Ok(times)
    }
}
