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
//! Pure.

use super::fields::{for_each_read, for_each_write};
use crate::token::SessionToken;
use bytes::Bytes;
use meridian_base::error::Error;
use meridian_proto::{op::Answer, v1};

/// The epoch of bounds of a partition that was never split or merged.
const AS_CREATED: u64 = 1;

/// Adds the version of the map to the tokens in an answer, unless the partition has the bounds with which it was
/// created. `bounds` is the epoch of its bounds.
pub(super) fn add_to_tokens(result: &mut Answer, bounds: u64, map_version: u64) {
    if bounds > AS_CREATED {
        for_each_read(result, |read| add_to_token(&mut read.session_token, bounds, map_version));
        for_each_write(result, |info| add_to_token(&mut info.session_token, bounds, map_version));
    }
}

/// The same for one token.
pub(super) fn add_to_token(token: &mut Bytes, bounds: u64, map_version: u64) {
    if bounds > AS_CREATED {
        // Two tokens are joined by appending one to the other.
        *token = [token.as_ref(), &SessionToken::of_map(map_version).encode()].concat().into();
    }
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
    use meridian_base::key::PartitionId;

    const ID: PartitionId = PartitionId(7);
    const SEEN: Seen = Seen { index: 3, version: 4 };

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
        add_to_tokens(&mut result, AS_CREATED + 1, 41);
        let Answer::Transact(reply) = result else { unreachable!() };
        assert_eq!(SessionToken::decode(reply.info.unwrap().session_token).unwrap().map_version(), 41);
    }

    #[test]
    fn a_token_of_a_partition_that_was_split_needs_a_map_that_knows_it() {
        let mut result = answer();
        add_to_tokens(&mut result, AS_CREATED + 1, 41);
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
        add_to_tokens(&mut result, AS_CREATED, 41);
        assert_eq!(token_of(&result), before);
    }
}
