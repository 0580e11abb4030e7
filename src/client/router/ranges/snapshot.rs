//! Finds the time of a snapshot of whole keyspaces.
//!
//! It asks each partition as a new watch does. From then on the partition remembers the rows that are replaced.

use super::Steps;
use crate::{
    query,
    router::{
        Router,
        caller::Caller,
        moment::{KeyScope, TimeSearch},
    },
};
use meridian_base::{error::Error, key::Span};
use meridian_map::KEYSPACES_MAX;
use meridian_proto::{op::Op, v1};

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

        let mut scopes: Vec<KeyScope> = Vec::new();
        for name in &request.keyspaces {
            let keyspace = self.keyspace(name, steps.deadline()).await?;
            scopes.push(KeyScope { keyspace, name: name.clone(), keys: Span::all() });
        }
        scopes.sort_by_key(|scope| scope.keyspace.id);
        scopes.dedup_by_key(|scope| scope.keyspace.id);

        let search = TimeSearch {
            scopes,
            left_out: &request.left_out,
            not_before: request.not_before,
            hold: None,
            request: Op::Snapshot(request.clone()),
            steps,
        };
        let at = match request.any_time {
            true => Box::pin(self.find_any_time(&search)).await?,
            false => Box::pin(self.find_moment(&search)).await?,
        };
        Ok(v1::SnapshotReply { at, one_moment: !request.any_time })
    }
}
