//! Copies the leases. etcd has no watch for them, so they are listed again and again.

use super::{
    source::{Source, refused},
    target::Target,
};
use crate::failure::Failure;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use meridian_etcd::pb;
use meridian_proto::v1;

/// etcd tells the TTL of one lease in each call. This many calls are under way.
pub(super) const CALLS_AT_ONCE: usize = 64;
/// Most leases of a batch.
const BATCH_LEASES_MAX: usize = 4_096;

/// The ids of the leases in ascending order, each with its TTL in seconds.
#[derive(Default)]
pub(super) struct Leases(Vec<(i64, u64)>);

impl Leases {
    /// Lists the leases of the source. Returns whether they have changed.
    pub(super) async fn read(&mut self, source: &Source) -> Result<bool, Failure> {
        let known = &self.0;
        let with_ttl = async |lease: i64| match known.binary_search_by_key(&lease, |(id, _)| *id) {
            Ok(at) => Ok(known[at]),
            Err(_) => time_to_live(source, lease).await.map(|told| (lease, told.granted_ttl.max(0).unsigned_abs())),
        };
        let mut now: Vec<_> =
            stream::iter(list(source).await?).map(with_ttl).buffer_unordered(CALLS_AT_ONCE).try_collect().await?;
        now.retain(|(_, ttl_s)| *ttl_s > 0);
        now.sort_unstable();
        let has_changed = now != self.0;
        self.0 = now;
        Ok(has_changed)
    }

    /// Replaces all leases of the store. Each lasts for its whole TTL from now on.
    pub(super) async fn write(&self, target: &mut Target) -> Result<(), Failure> {
        for range in self.ranges() {
            target.write(v1::ImportEtcdBatch { leases: Some(range), ..Default::default() }).await?;
        }
        Ok(())
    }

    /// Ranges that cover all ids, so that each lease that the source lacks is removed.
    fn ranges(&self) -> impl Iterator<Item = v1::ImportEtcdLeases> {
        let count = self.0.len().div_ceil(BATCH_LEASES_MAX).max(1);
        (0..count).map(|index| {
            let start = index * BATCH_LEASES_MAX;
            v1::ImportEtcdLeases {
                first: if index == 0 { i64::MIN } else { self.0[start].0 },
                last: self.0.get(start + BATCH_LEASES_MAX).map_or(i64::MAX, |(next, _)| next - 1),
                ttls: self.0[start..].iter().take(BATCH_LEASES_MAX).copied().collect(),
            }
        })
    }
}

/// The ids of all leases.
pub(super) async fn list(source: &Source) -> Result<Vec<i64>, Failure> {
    // A member lists the leases that it knows. After a linearizable read, these are all.
    source.revision().await?;
    let listed = source.call::<_, pb::LeaseLeasesResponse>("Lease/LeaseLeases", &pb::Empty {}).await?;
    let listed = listed.map_err(|status| refused("the list of its leases", &status))?;
    source.check_cluster(listed.header)?;
    Ok(listed.leases.iter().map(|lease| lease.id).collect())
}

/// The granted and the remaining TTL of a lease. The first is 0 if it has ended.
pub(super) async fn time_to_live(source: &Source, id: i64) -> Result<pb::LeaseTimeToLiveResponse, Failure> {
    let request = pb::LeaseTimeToLiveRequest { id, keys: false };
    source.call("Lease/LeaseTimeToLive", &request).await?.map_err(|status| refused("the TTL of a lease", &status))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_cover_all_ids() {
        let bounds = |count: i64| {
            let leases = Leases((1..=count).map(|id| (10 * id, 5)).collect());
            leases.ranges().map(|range| (range.first, range.last, range.ttls.len())).collect::<Vec<_>>()
        };
        assert_eq!(bounds(0), [(i64::MIN, i64::MAX, 0)]);
        assert_eq!(bounds(4_096), [(i64::MIN, i64::MAX, 4_096)]);
        assert_eq!(bounds(4_097), [(i64::MIN, 40_969, 4_096), (40_970, i64::MAX, 1)]);
    }
}
