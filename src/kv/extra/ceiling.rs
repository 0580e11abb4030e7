//! Lets a leader promise a watch that no change up to some version will come, without an entry in the log.
//!
//! The leader first logs a *ceiling* a little ahead of its clock. It can then confirm any version below the ceiling from memory:
//! it waits for its entries in flight, and gives its later ones a *floor* above that version.
//!
//! Other leaders do not know what it has confirmed. So each of its entries repeats the ceiling, and any other entry first raises the
//! partition's time to the ceiling. A split or merge does so too. That also holds if the leader was deposed without knowing it.
//!
//! Example: A logs the ceiling 100 and confirms 60. B takes over with a clock at 50. Its first write gets the version 101.

use crate::codec::{DecodeError, Reader, put_u64};
use meridian_base::key::Version;

/// Up to which version one leader may confirm from memory. Needs feature level 9.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ceiling {
    /// A random number of the leader. Its term would not do, because a leader that restarts can keep its term.
    pub owner: u64,
    /// The highest version.
    pub until: Version,
}

/// What an entry says of versions, besides its stamp. Anything but the default needs feature level 9.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct VersionBounds {
    /// All changes of the entry get higher versions. Unlike a later stamp, it ends no rows.
    pub floor: Option<Version>,
    /// The ceiling of the leader that has proposed the entry.
    pub ceiling: Option<Ceiling>,
}

impl Ceiling {
    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        put_u64(out, self.owner);
        put_u64(out, self.until);
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self { owner: reader.u64()?, until: reader.u64()? })
    }
}
