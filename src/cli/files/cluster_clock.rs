//! The time of the cluster. A file has the ends of its rows in that time, and the clock of this machine may be wrong.

use crate::remote::Remote;
use meridian_base::{error::Error, key::VERSION_COUNTER_BITS};
use meridian_env::{Clock as _, SystemClock};
use meridian_proto::v1;

/// By default, it shows the time of this machine.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ClusterClock {
    /// How far the cluster is ahead of this machine.
    pub(super) ahead_ms: i64,
    /// Whether only nodes have answered that reach no other since their start. Their clocks may be wrong.
    pub(super) is_unchecked: bool,
}

impl ClusterClock {
    pub(crate) async fn read(remote: &Remote) -> Result<Self, Error> {
        // The node reads its clock later. So the delay shortens a TTL, and never lengthens one.
        let asked_ms = SystemClock.wall_ms();
        let session = remote.open_session(v1::OpenSessionRequest {}).await?;
        let cluster_ms = session.opened >> VERSION_COUNTER_BITS;
        Ok(Self { ahead_ms: cluster_ms.cast_signed() - asked_ms.cast_signed(), is_unchecked: session.clock_unchecked })
    }

    /// In milliseconds since 1970.
    pub(crate) fn now_ms(self) -> u64 {
        SystemClock.wall_ms().saturating_add_signed(self.ahead_ms)
    }
}
