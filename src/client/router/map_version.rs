//! Makes sure that a session which has seen a new partition does not read by an older map.
//!
//! A session token names the partitions that the session has seen. Suppose partition 1 was split, and a session has
//! written to its new right half, partition 2. Another process, whose map is from before the split, does not know
//! partition 2. It would ask a replica of partition 1, which may not have applied the split either, and would answer
//! without the write.
//!
//! So the tokens of partitions whose bounds have ever changed also carry the version of the map, and a read of a
//! session waits until the map here is as new. Tokens of partitions as they were created carry no version, which keeps
//! them short.
//!
//! That version is too low if the partition was split and merged again since. A map from between the two changes would lead to
//! the child, which lacks all later writes. The token then also names the epoch of the replica that has answered. Nodes refuse
//! the reads of the session until their maps have it.
//!
//! Pure.

use super::{
    fields::{for_each_read, for_each_write},
    slow::open_attempts::Destination,
};
use crate::token::SessionToken;
use bytes::Bytes;
use meridian_base::error::Error;
use meridian_proto::{op::Answer, v1};

/// The epoch of bounds of a partition that was never split or merged.
pub(super) const AS_CREATED: u64 = 1;

/// Completes the tokens in the answer to a request that went `to` a partition.
pub(super) fn add_to_tokens(result: &mut Answer, to: &Destination) {
    for_each_read(result, |read| add_to_read(read, to));
    for_each_write(result, |info| {
        let epoch = info.epoch.filter(|_| info.partition == to.partition.0);
        add_to_token(&mut info.session_token, epoch, to);
    });
}

/// The same for one read.
#[inline]
pub(super) fn add_to_read(read: &mut v1::ReadInfo, to: &Destination) {
    add_to_token(&mut read.session_token, read.epoch, to);
}

#[inline]
fn add_to_token(token: &mut Bytes, answered: Option<v1::Epoch>, to: &Destination) {
    if to.bounds > AS_CREATED {
        append(token, &SessionToken::of_map(to.map_version));
    }

    let answered = answered.map_or(0, |epoch| epoch.bounds);
    if let Some(of_epoch) = SessionToken::of_missed_changes(to.partition, to.bounds, answered) {
        append(token, &of_epoch);
    }
}

/// Joins two tokens.
fn append(token: &mut Bytes, other: &SessionToken) {
    *token = [token.as_ref(), &other.encode()].concat().into();
}

/// The oldest version of the map by which a read with these options may be routed; 0 if any will do.
///
/// # Errors
/// `INVALID_FIELD` if its session token is damaged.
pub(super) fn needed_by(options: Option<&v1::ReadOptions>) -> Result<u64, Error> {
    let session = options.filter(|options| options.consistency() == v1::Consistency::Session);
    session.map_or(Ok(0), |options| Ok(SessionToken::decode(options.session_token.clone())?.map_version()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::token::Seen;
    use meridian_base::key::{NodeId, PartitionId};

    const ID: PartitionId = PartitionId(7);
    const SEEN: Seen = Seen { index: 3, version: 4 };

    fn routed_by(bounds: u64) -> Destination {
        Destination { partition: ID, node: NodeId(1), bounds, map_version: 41, is_forwarded: false }
    }

    fn answer() -> Answer {
        let token = SessionToken::of(ID, SEEN).encode();
        let read = Some(v1::ReadInfo { session_token: token, ..Default::default() });
        Answer::Get(v1::GetReply { read, ..Default::default() })
    }

    fn token_of(result: &Answer) -> Bytes {
        match result {
            Answer::Get(reply) => reply.read.as_ref().unwrap().session_token.clone(),
            _ => unreachable!(),
        }
    }

    #[test]
    fn the_token_of_a_transaction_needs_the_map_as_well() {
        let info = Some(v1::WriteInfo { session_token: SessionToken::of(ID, SEEN).encode(), ..Default::default() });
        let mut result = Answer::Transact(Box::new(v1::TransactReply { info, ..Default::default() }));
        add_to_tokens(&mut result, &routed_by(AS_CREATED + 1));
        let Answer::Transact(reply) = result else { unreachable!() };
        assert_eq!(SessionToken::decode(reply.info.unwrap().session_token).unwrap().map_version(), 41);
    }

    #[test]
    fn a_token_of_a_partition_that_was_split_needs_a_map_that_knows_it() {
        let mut result = answer();
        add_to_tokens(&mut result, &routed_by(AS_CREATED + 1));
        let token = token_of(&result);
        assert_eq!(SessionToken::decode(token.clone()).unwrap().seen(ID), Some(SEEN));
        let consistency = v1::Consistency::Session as i32;
        let options = v1::ReadOptions { consistency, session_token: token, ..Default::default() };
        assert_eq!(needed_by(Some(&options)), Ok(41));
        let eventual = v1::ReadOptions { consistency: v1::Consistency::Eventual as i32, ..options.clone() };
        assert_eq!(needed_by(Some(&eventual)), Ok(0), "it promises nothing about sessions");
        assert!(needed_by(Some(&v1::ReadOptions { session_token: Bytes::from_static(b"x"), ..options })).is_err());
    }

    #[test]
    fn a_token_of_a_partition_as_created_stays_as_it_is() {
        let mut result = answer();
        let before = token_of(&result);
        add_to_tokens(&mut result, &routed_by(AS_CREATED));
        assert_eq!(token_of(&result), before);
    }
}
