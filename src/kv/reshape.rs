//! Changes of what a partition owns, such as splits and merges, as entries of its log, and their encoding.
//!
//! The leader of a partition proposes such an entry when the map of partitions asks for it. [`Store::reshape`] applies
//! it.
//!
//! * A split makes two partitions of one. Every replica keeps the rows before the split point, and moves the others to
//!   a new partition, the *child*.
//! * A merge takes two steps. The right partition is sealed, so that its state no longer changes. Then the left
//!   partition absorbs that state.
//!
//! An entry names the epoch at which the change was decided and the term in which it is proposed. If the partition is
//! at another epoch or term when the entry is applied, nothing changes. So an entry that is repeated or arrives late
//! does no harm.
//!
//! [`Store::reshape`]: super::Store::reshape

use super::codec::{DecodeError, Reader, put_bytes, put_u64, put_varint};
use bytes::Bytes;
use meridian_base::key::{NodeId, PartitionId, Replica, ReplicaId};

/// First byte of an encoded [`Reshape`]. An encoded [`Command`](super::Command) begins with another byte.
const RESHAPE_FORMAT: u8 = 0x81;

/// Most members of a child.
const MEMBERS_MAX: usize = 16;

const SPLIT: u8 = 1;
const SEAL: u8 = 2;
const UNSEAL: u8 = 3;
const ABSORB: u8 = 4;
const FENCE: u8 = 5;

/// The content of an entry that changes what the partition owns.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Reshape {
    /// The epoch of the partition's bounds at which the change was decided.
    pub epoch: u64,
    /// The term in which the entry is proposed. If it is applied in the same term, the members have not changed since.
    pub term: u64,
    /// What to do.
    pub change: Change,
}

/// A change of what a partition owns.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// The rows from a position on become a partition of their own.
    Split(Box<Split>),
    /// The partition owns nothing from now on, so that its left neighbour can absorb its state.
    Seal {
        /// Version of the map that asks for the seal. Only a newer map can end it.
        map_version: u64,
    },
    /// The partition owns its span again: the merge does not take place.
    Unseal {
        /// Version of the map that ends the seal. It does not end a seal that the same or a newer map asked for.
        map_version: u64,
    },
    /// The right neighbour, which is sealed, becomes part of this partition.
    Absorb {
        /// Its state, from [`Store::export`](super::Store::export).
        state: Bytes,
    },
    /// Only raises the epoch. Changes that were decided before and arrive later are then ignored.
    Fence,
}

/// Where to split, and the replicas of the child.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Split {
    /// The first position of the child.
    pub at: Bytes,
    /// The id of the child.
    pub child: PartitionId,
    /// Its members. They are on the same nodes as the members of this partition.
    pub members: Vec<Replica>,
    /// The member that leads it at first.
    pub leader: ReplicaId,
    /// Version of the map that asks for the split. An older map does not know the child.
    pub map_version: u64,
}

impl Reshape {
    /// Encodes the change.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = vec![RESHAPE_FORMAT];
        put_u64(&mut out, self.epoch);
        put_u64(&mut out, self.term);
        match &self.change {
            Change::Split(split) => {
                out.extend_from_slice(&[SPLIT]);
                put_bytes(&mut out, &split.at);
                put_u64(&mut out, split.child.0);
                put_u64(&mut out, split.leader.0);
                put_u64(&mut out, split.map_version);
                put_varint(&mut out, split.members.len() as u64);
                for member in &split.members {
                    put_u64(&mut out, member.id.0);
                    put_u64(&mut out, member.node.0);
                }
            }
            Change::Seal { map_version } => {
                out.extend_from_slice(&[SEAL]);
                put_u64(&mut out, *map_version);
            }
            Change::Unseal { map_version } => {
                out.extend_from_slice(&[UNSEAL]);
                put_u64(&mut out, *map_version);
            }
            Change::Absorb { state } => {
                out.extend_from_slice(&[ABSORB]);
                put_bytes(&mut out, state);
            }
            Change::Fence => out.extend_from_slice(&[FENCE]),
        }
        out.into()
    }

    /// Decodes a change; `None` if the bytes are a [`Command`](super::Command).
    ///
    /// # Errors
    /// When the bytes are damaged.
    pub fn decode(bytes: &Bytes) -> Result<Option<Self>, DecodeError> {
        if bytes.first() != Some(&RESHAPE_FORMAT) {
            return Ok(None);
        }
        let mut reader = Reader::new(&bytes[1..]);
        let (epoch, term) = (reader.u64()?, reader.u64()?);
        let change = match reader.u8()? {
            SPLIT => Change::Split(Box::new(Split::decode(&mut reader)?)),
            SEAL => Change::Seal { map_version: reader.u64()? },
            UNSEAL => Change::Unseal { map_version: reader.u64()? },
            ABSORB => Change::Absorb { state: bytes.slice_ref(reader.bytes()?) },
            FENCE => Change::Fence,
            _ => return reader.fail("a change of bounds of an unknown kind"),
        };
        reader.end()?;
        Ok(Some(Self { epoch, term, change }))
    }
}

impl Split {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let at = Bytes::copy_from_slice(reader.bytes()?);
        let (child, leader, map_version) = (PartitionId(reader.u64()?), ReplicaId(reader.u64()?), reader.u64()?);
        let count = reader.count()?;
        if count > MEMBERS_MAX {
            return reader.fail("a child of too many members");
        }
        let mut members = Vec::with_capacity(count);
        for _ in 0..count {
            members.push(Replica { id: ReplicaId(reader.u64()?), node: NodeId(reader.u64()?) });
        }
        Ok(Self { at, child, members, leader, map_version })
    }
}
