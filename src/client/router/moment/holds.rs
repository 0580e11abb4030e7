//! Finds a time at which some keys can be read, and makes their partitions keep the history for it.
//!
//! Each leader first takes the hold, and then waits for the open transactions that write the keys: one of them may be acknowledged
//! already, with a version from another partition. So the latest of the leaders' times has all acknowledged writes.

use super::{
    Keys, Reading, Target,
    probes::{Probed, probes_of_keys},
};
use crate::router::{Router, caller::Caller};
use meridian_base::{
    error::{Error, ErrorKind},
    key::Version,
    plant::{Bug, planted},
};
use meridian_env as env;
use meridian_proto::{op::SHORT_HOLD, v1};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// The partitions are asked again this often at most, if they are split meanwhile.
const ROUNDS_MAX: usize = 8;
/// Most time to end a hold. Otherwise it expires.
const RELEASE_DEADLINE: Duration = Duration::from_millis(500);

/// A name for a hold that lasts until it is released.
pub(in crate::router) fn new_owner() -> u64 {
    env::random_u64().max(SHORT_HOLD + 1)
}

impl<C: Caller> Router<C> {
    /// Returns the time.
    async fn hold_history(&self, reading: &dyn Reading, keys: &Keys, owner: u64) -> Result<Version, Error> {
        let target = reading.target();
        let options = v1::ReadOptions { consistency: target.level as i32, hold_for: owner, ..Default::default() };
        let answers = self.probe_keys(reading, keys, &options).await?;

        // In the options of a read, 0 would stand for the present.
        let times = answers.iter().map(|answer| answer.time.max(1));
        Ok(if planted(Bug::MomentOfEarliestPart) { times.min() } else { times.max() }.unwrap_or(1))
    }

    /// As [`Self::hold_history`], and makes all partitions reach the time. Otherwise a write that begins long after the scan
    /// could still get a lower version.
    pub(in crate::router) async fn open_snapshot(
        &self,
        reading: &dyn Reading,
        keys: &Keys,
        owner: u64,
    ) -> Result<Version, Error> {
        let at = self.hold_history(reading, keys, owner).await?;
        let options = v1::ReadOptions { at, hold_for: SHORT_HOLD, ..Default::default() };
        self.probe_keys(reading, keys, &options).await?;
        Ok(at)
    }

    /// Lets the hold of an owner end in some seconds.
    pub(in crate::router) async fn release_history(&self, target: &Target, keys: &Keys, owner: u64) {
        if owner <= SHORT_HOLD {
            return;
        }

        let deadline = Instant::now() + RELEASE_DEADLINE;
        let options =
            v1::ReadOptions { consistency: target.level as i32, hold_for: owner, release: true, ..Default::default() };
        let probes = probes_of_keys(&self.routing().map(), target, keys);
        let _expires = timeout_at(deadline, self.probe_all(target, probes, &options, &|| deadline)).await;
    }

    /// Asks each partition of these keys.
    async fn probe_keys(
        &self,
        reading: &dyn Reading,
        keys: &Keys,
        options: &v1::ReadOptions,
    ) -> Result<Vec<Probed>, Error> {
        let target = reading.target();
        for _ in 0..ROUNDS_MAX {
            let probes = probes_of_keys(&self.routing().map(), &target, keys);
            match self.probe_all(&target, probes, options, &|| reading.deadline()).await {
                Err(error) if error.kind() == ErrorKind::CrossPartition => {}
                answers => return answers,
            }
        }
        Err(Error::new(
            ErrorKind::Overloaded,
            "the partitions of these keys were split or merged during each attempt; try again",
        ))
    }
}
