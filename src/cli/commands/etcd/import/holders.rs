//! Finds clients that still renew a lease at the source. A renewal is no event, so the remaining TTLs are compared.
//!
//! The holder of a lock or an elected leader may do nothing else. If the clients switched while it lives, its lease would expire in
//! the store, and the lock would get a second holder.
//!
//! etcd's libraries renew a lease after a third of its TTL. So a lease is *abandoned* once it has gone without a renewal for
//! more than half of its TTL.

use super::{
    leases::{self, CALLS_AT_ONCE},
    source::Source,
};
use crate::failure::Failure;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use meridian_base::key::printable;
use meridian_etcd::pb;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// The import waits until leases with at most this TTL are abandoned. Kubernetes gives its events an hour, and never renews them.
const AWAITED_TTL_MAX_S: i64 = 120;
/// etcd rounds the remaining TTL down, and the clocks of two machines drift.
const MARGIN_S: i64 = 2;

/// One answer about a lease.
#[derive(Clone, Copy, Debug)]
struct Reading {
    granted_s: i64,
    left_s: i64,
    asked_at: Instant,
    answered_at: Instant,
}

impl Reading {
    /// Whether the lease now ends later than it could by an earlier reading.
    fn is_renewed_since(&self, earlier: &Self) -> bool {
        let passed_s = self.asked_at.saturating_duration_since(earlier.answered_at).as_secs().cast_signed();
        self.left_s > 0 && self.left_s.saturating_add(passed_s) >= earlier.left_s.saturating_add(MARGIN_S)
    }

    /// The time until the lease is abandoned.
    fn time_to_abandoned(&self) -> Duration {
        let unrenewed_s = self.granted_s - self.left_s.clamp(0, self.granted_s);
        let needed_s = (self.granted_s / 2 + MARGIN_S).min(self.granted_s);
        Duration::from_secs((needed_s - unrenewed_s).max(0).unsigned_abs())
    }
}

/// The living leases of the source at one time, by their ids.
#[derive(Default)]
pub(super) struct Readings(BTreeMap<i64, Reading>);

impl Readings {
    pub(super) async fn take(source: &Source) -> Result<Self, Failure> {
        let read = async |id: i64| {
            let asked_at = Instant::now();
            let told = leases::time_to_live(source, id).await?;
            let reading =
                Reading { granted_s: told.granted_ttl, left_s: told.ttl, asked_at, answered_at: Instant::now() };
            Ok::<_, Failure>((id, reading))
        };
        let ids = stream::iter(leases::list(source).await?);
        let mut all: BTreeMap<_, _> = ids.map(read).buffer_unordered(CALLS_AT_ONCE).try_collect().await?;
        all.retain(|_, reading| reading.granted_s > 0);
        Ok(Self(all))
    }

    /// A lease that was granted or renewed since the earlier readings.
    pub(super) fn renewed_since(&self, earlier: &Self) -> Option<i64> {
        let is_renewed = |id: &i64, now: &Reading| earlier.0.get(id).is_none_or(|then| now.is_renewed_since(then));
        self.0.iter().find(|(id, now)| is_renewed(id, now)).map(|(id, _)| *id)
    }

    /// When all leases with a short TTL will be abandoned. `None`: they are.
    pub(super) fn awaited_until(&self) -> Option<Instant> {
        let short = self.0.values().filter(|reading| reading.granted_s <= AWAITED_TTL_MAX_S);
        let young = short.filter(|reading| !reading.time_to_abandoned().is_zero());
        young.map(|reading| reading.answered_at + reading.time_to_abandoned()).max()
    }

    /// The leases that are not abandoned yet.
    pub(super) async fn doubtful(&self, source: &Source) -> Result<Vec<Doubtful>, Failure> {
        let young = self.0.iter().filter(|(_, reading)| !reading.time_to_abandoned().is_zero());
        let describe = async |(id, _): (&i64, &Reading)| {
            let lock = keys_of(source, *id).await?.into_iter().find(|key| is_lock(key, *id));
            Ok::<_, Failure>(Doubtful { id: *id, lock: lock.map(|key| printable(&key)) })
        };
        stream::iter(young).map(describe).buffered(CALLS_AT_ONCE).try_collect().await
    }
}

/// A lease whose holder may still live.
#[derive(Debug)]
pub(super) struct Doubtful {
    pub(super) id: i64,
    /// Its key in a lock or an election.
    pub(super) lock: Option<String>,
}

/// The keys of a lease. None if the answer is refused, as when it is too large.
pub(super) async fn keys_of(source: &Source, id: i64) -> Result<Vec<bytes::Bytes>, Failure> {
    let request = pb::LeaseTimeToLiveRequest { id, keys: true };
    let told = source.call::<_, pb::LeaseTimeToLiveResponse>("Lease/LeaseTimeToLive", &request).await?;
    Ok(told.map(|told| told.keys).unwrap_or_default())
}

/// The key of a candidate for a lock or an election ends with the id of its lease.
fn is_lock(key: &[u8], lease: i64) -> bool {
    key.ends_with(format!("/{lease:x}").as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What etcd says of a lease `at_ms` after `began`, if a client renews it every `every_ms`.
    fn readings(began: Instant, granted_s: i64, every_ms: i64, at_ms: i64) -> Readings {
        let at = began + Duration::from_millis(at_ms.unsigned_abs());
        let left_s = (1_000 * granted_s - at_ms % every_ms) / 1_000;
        Readings(
            (left_s >= 0)
                .then_some((1, Reading { granted_s, left_s, asked_at: at, answered_at: at }))
                .into_iter()
                .collect(),
        )
    }

    /// Reads as an import does, from `first_ms` on. Returns whether it finds a holder.
    fn finds_holder(granted_s: i64, every_ms: i64, first_ms: i64) -> bool {
        let began = Instant::now();
        let first = readings(began, granted_s, every_ms, first_ms);
        let mut at_ms = first_ms + 1_000;
        for _ in 0..super::super::steps::READINGS_MAX {
            let now = readings(began, granted_s, every_ms, at_ms);
            if now.renewed_since(&first).is_some() {
                return true;
            }
            let Some(until) = now.awaited_until() else { return false };
            at_ms = (until - began).as_millis().try_into().unwrap();
        }
        panic!("no verdict on a TTL of {granted_s} s, renewed every {every_ms} ms, from {first_ms} ms on");
    }

    #[test]
    fn a_holder_is_found_whenever_the_import_begins_and_an_abandoned_lease_is_not() {
        for granted_s in [3, 5, 10, 15, 60, AWAITED_TTL_MAX_S] {
            for first_ms in (1..1_000 * granted_s).step_by(137) {
                assert!(
                    finds_holder(granted_s, 1_000 * granted_s / 3 + 500, first_ms),
                    "{granted_s} s, at {first_ms} ms"
                );
                assert!(finds_holder(granted_s, 300, first_ms), "{granted_s} s, at {first_ms} ms");
                assert!(!finds_holder(granted_s, i64::MAX, first_ms), "{granted_s} s, at {first_ms} ms");
            }
        }
    }

    #[test]
    fn a_long_lease_is_not_awaited_and_a_new_one_has_a_holder() {
        let long = readings(Instant::now(), 3_600, i64::MAX, 5_000);
        assert_eq!(long.awaited_until(), None);
        assert_eq!(long.renewed_since(&Readings::default()), Some(1));
    }
}
