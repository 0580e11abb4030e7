//! Conditions on single rows, and their encoding in log entries.

use super::codec::{DecodeError, Reader, put_bytes, put_u64};
use super::table::{Expiry, RowRef};
use bytes::Bytes;
use meridian_base::key::Version;

/// What must hold for a row before it is written.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Condition {
    /// Nothing.
    Any,
    /// The row does not exist.
    Absent,
    /// The row exists.
    Present,
    /// The row exists and has exactly this version.
    Version(Version),
    /// The row exists and has exactly this value.
    Value(Bytes),
    /// The row exists, is tied to this lease, and ends exactly then. A leader that removes or extends a row because of
    /// its lease names what it has seen. So it does nothing if the row was written or renewed meanwhile.
    Ends(Expiry),
    /// As [`Self::Absent`], for a row that is restored into a store of etcd's API. The store's revision then rises only as far as
    /// needed.
    Lacking,
}

const CONDITION_ANY: u8 = 0;
const CONDITION_ABSENT: u8 = 1;
const CONDITION_PRESENT: u8 = 2;
const CONDITION_VERSION: u8 = 3;
const CONDITION_VALUE: u8 = 4;
const CONDITION_ENDS: u8 = 5;
const CONDITION_LACKING: u8 = 6;

impl Condition {
    /// Whether the condition holds for a row; `None` if there is no such row.
    pub(super) fn holds(&self, row: Option<&RowRef<'_>>) -> bool {
        match self {
            Self::Any => true,
            Self::Absent | Self::Lacking => row.is_none(),
            Self::Present => row.is_some(),
            Self::Version(version) => row.is_some_and(|row| row.version == *version),
            Self::Value(value) => row.is_some_and(|row| row.value == value.as_ref()),
            Self::Ends(expiry) => row.is_some_and(|row| row.expiry == *expiry),
        }
    }

    /// Bytes of the value that the condition compares with.
    pub(super) fn bytes(&self) -> usize {
        if let Self::Value(value) = self { value.len() } else { 0 }
    }

    pub(super) const fn tag(&self) -> u8 {
        match self {
            Self::Any => CONDITION_ANY,
            Self::Absent => CONDITION_ABSENT,
            Self::Present => CONDITION_PRESENT,
            Self::Version(_) => CONDITION_VERSION,
            Self::Value(_) => CONDITION_VALUE,
            Self::Ends(_) => CONDITION_ENDS,
            Self::Lacking => CONDITION_LACKING,
        }
    }

    /// Encodes what follows the tag.
    pub(super) fn encode_content(&self, out: &mut Vec<u8>) {
        match self {
            Self::Any | Self::Absent | Self::Present | Self::Lacking => {}
            Self::Version(version) => put_u64(out, *version),
            Self::Value(value) => put_bytes(out, value),
            Self::Ends(Expiry { at_ms, lease }) => {
                put_u64(out, *at_ms);
                put_u64(out, *lease);
            }
        }
    }

    pub(super) fn decode(tag: u8, reader: &mut Reader<'_>, buffer: &Bytes) -> Result<Self, DecodeError> {
        Ok(match tag {
            CONDITION_ANY => Self::Any,
            CONDITION_ABSENT => Self::Absent,
            CONDITION_PRESENT => Self::Present,
            CONDITION_VERSION => Self::Version(reader.u64()?),
            CONDITION_VALUE => Self::Value(buffer.slice_ref(reader.bytes()?)),
            CONDITION_ENDS => Self::Ends(Expiry { at_ms: reader.u64()?, lease: reader.u64()? }),
            CONDITION_LACKING => Self::Lacking,
            _ => return reader.fail("an unknown condition"),
        })
    }
}
