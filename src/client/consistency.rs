//! How fresh a read is: the levels, and the one function that decides the level of a read.
//!
//! A request says in its [`v1::ReadOptions`] how fresh the answer must be. [`ReadLevel::of`] turns these options into a
//! level. The client library calls it to choose the replicas that it asks, and the server calls it to see what a
//! replica has to do before it may answer (`server::read_point`). So both refuse the same options, with the same words.
//!
//! | level | the answer misses | replicas | a replica first |
//! |---|---|---|---|
//! | linearizable (default) | no write acknowledged before the read | all, the leader or a much nearer one first | asks the leader, which asks a majority whether it still leads |
//! | lease | no write acknowledged before the read | the leader | looks whether its lease still holds; if not, it asks a majority |
//! | bounded | no write acknowledged longer ago than the bound | all, the nearest first | looks how long ago it was up to date; if that is too long, it asks the leader |
//! | session | nothing that earlier answers of the session showed | all, the nearest first | waits until it has applied what the session has seen |
//! | eventual | any number of the latest writes | all, the nearest first | does nothing |
//!
//! `CONSISTENCY.md` says what each level promises under which failures.

use bytes::Bytes;
use meridian_base::error::Error;
use meridian_proto::v1;
use std::time::Duration;

/// Longest staleness that a bounded read may ask for: an hour.
const MAX_STALENESS_MS_MAX: u64 = 3_600_000;

/// How fresh a read must be.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Consistency {
    /// The read sees every write that was acknowledged before the read began. Does not depend on clocks.
    #[default]
    Linearizable,
    /// The same promise. The leader answers without asking other replicas while its lease lasts, so this depends on
    /// clocks that run at nearly the same speed on all nodes.
    Lease,
    /// The read may miss writes that were acknowledged within this time before it began (1 ms to 1 hour), and no older
    /// ones. Any replica can answer.
    Bounded(Duration),
    /// The read sees some earlier state of the partition. Any replica answers, even without a majority.
    Eventual,
}

impl Consistency {
    /// Writes this choice into the options of a request.
    pub(super) fn set(self, options: &mut v1::ReadOptions) {
        let (level, staleness) = match self {
            Self::Linearizable => (v1::Consistency::Linearizable, Duration::ZERO),
            Self::Lease => (v1::Consistency::Lease, Duration::ZERO),
            Self::Bounded(staleness) => (v1::Consistency::Bounded, staleness),
            Self::Eventual => (v1::Consistency::Eventual, Duration::ZERO),
        };
        options.consistency = level as i32;
        options.max_staleness_ms = u64::try_from(staleness.as_millis()).unwrap_or(u64::MAX);
    }
}

/// The level of one read, from checked options.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ReadLevel {
    Linearizable,
    Lease,
    /// With the largest accepted staleness.
    Bounded(Duration),
    /// With the session token as it was sent: only the replica that answers decodes it.
    Session(Bytes),
    Eventual,
    /// The rows as they were at this time.
    At(u64),
}

/// Which replicas can serve a request, and in which order they are asked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Serve {
    /// Only the leader: for writes, and for reads on its lease.
    Leader,
    /// The leader, where the read costs least, and then the others.
    LeaderFirst,
    /// The same, but a follower comes first if it is much nearer than the leader. It needs one round trip to the leader.
    LeaderOrNearer,
    /// All, the nearest first.
    NearestFirst,
}

impl ReadLevel {
    /// Decides the level of a read.
    ///
    /// Without options the read is linearizable. Options that are unknown or incomplete are refused, so no read is ever
    /// weaker than its request asked for.
    ///
    /// # Errors
    /// `INVALID_FIELD`.
    pub fn of(options: Option<&v1::ReadOptions>) -> Result<Self, Error> {
        let Some(options) = options else { return Ok(Self::Linearizable) };
        if v1::OnUnavailable::try_from(options.on_unavailable).is_err() {
            let message = format!("{} is not a value of OnUnavailable; use FAIL or DEGRADE", options.on_unavailable);
            return Err(Error::field("options.on_unavailable", message));
        }
        match v1::Consistency::try_from(options.consistency) {
            Ok(_) if options.at != 0 => Ok(Self::At(options.at)),
            Ok(v1::Consistency::Unspecified | v1::Consistency::Linearizable) => Ok(Self::Linearizable),
            Ok(v1::Consistency::Lease) => Ok(Self::Lease),
            Ok(v1::Consistency::Bounded) => bound(options.max_staleness_ms).map(Self::Bounded),
            Ok(v1::Consistency::Session) => Ok(Self::Session(options.session_token.clone())),
            Ok(v1::Consistency::Eventual) => Ok(Self::Eventual),
            Err(_) => {
                let message = format!("{} is not a value of Consistency; nothing was read", options.consistency);
                Err(Error::field("options.consistency", message))
            }
        }
    }

    /// The replicas that can answer at this level.
    pub(crate) const fn serve(&self) -> Serve {
        match self {
            Self::Linearizable => Serve::LeaderOrNearer,
            Self::Lease => Serve::Leader,
            Self::Bounded(_) | Self::Session(_) | Self::Eventual | Self::At(_) => Serve::NearestFirst,
        }
    }
}

fn bound(max_staleness_ms: u64) -> Result<Duration, Error> {
    let message = match max_staleness_ms {
        0 => "a BOUNDED read needs max_staleness_ms, at least 1".to_owned(),
        1..=MAX_STALENESS_MS_MAX => return Ok(Duration::from_millis(max_staleness_ms)),
        _ => format!("{max_staleness_ms} ms is too long; the limit is {MAX_STALENESS_MS_MAX}"),
    };
    Err(Error::field("options.max_staleness_ms", message))
}

/// Whether a read is answered as eventual if its own level cannot be reached.
pub(crate) fn degrades(options: Option<&v1::ReadOptions>) -> bool {
    options.filter(|options| options.at == 0).is_some_and(|options| {
        options.on_unavailable() == v1::OnUnavailable::Degrade && options.consistency() != v1::Consistency::Eventual
    })
}

/// Whether the leader or other replicas are asked before an eventual read answers "not found".
pub(crate) fn confirms_absent(options: Option<&v1::ReadOptions>) -> bool {
    options.filter(|options| options.at == 0).is_some_and(|options| {
        options.consistency() == v1::Consistency::Eventual && options.confirm_absent.unwrap_or(true)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_base::error::ErrorKind;

    #[test]
    fn no_read_is_weaker_than_its_options_ask_for() {
        let level = |consistency, max_staleness_ms| {
            let options = v1::ReadOptions { consistency, max_staleness_ms, ..Default::default() };
            ReadLevel::of(Some(&options)).map_err(|error| error.field.into_owned())
        };
        let refused = |field: &str| Err(field.to_owned());
        assert_eq!(ReadLevel::of(None), Ok(ReadLevel::Linearizable));
        assert_eq!(level(0, 0), Ok(ReadLevel::Linearizable));
        assert_eq!(level(v1::Consistency::Bounded as i32, 7), Ok(ReadLevel::Bounded(Duration::from_millis(7))));
        for staleness in [0, MAX_STALENESS_MS_MAX + 1] {
            assert_eq!(level(v1::Consistency::Bounded as i32, staleness), refused("options.max_staleness_ms"));
        }
        assert_eq!(level(99, 0), refused("options.consistency"), "of a newer version");
        let options = v1::ReadOptions { on_unavailable: 99, ..Default::default() };
        assert_eq!(ReadLevel::of(Some(&options)).unwrap_err().kind(), ErrorKind::InvalidField);
    }
}
