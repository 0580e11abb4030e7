//! Plain gets and their answers. A get is plain if it has no session, time or reservation. An answer is plain if its row does
//! not expire, and its `ReadInfo` has none of the rare fields.

use super::{Fields, INFO_PARTITION, KEY, KEYSPACE, PARTITION, ROUTE};
use crate::{
    op::{self, Op},
    part::{DEADLINE_MS, GET, ID, Part},
    rows::{HEAD_BYTES_MAX, Head},
    v1::{self, staleness::Known},
};
use bytes::Bytes;

// Tags, with their wire types. `GetRequest`:
const OPTIONS: u8 = 0x1A;
// `ReadOptions`:
const CONSISTENCY: u8 = 0x08;
const MAX_STALENESS_MS: u8 = 0x10;
const CONFIRM_ABSENT: u8 = 0x28;
// `GetReply`:
const FOUND: u8 = 0x08;
const ROW: u8 = 0x12;
const READ: u8 = 0x1A;
// `Row`:
const ROW_KEY: u8 = 0x0A;
const ROW_VALUE: u8 = 0x12;
const ROW_VERSION: u8 = 0x18;
// `ReadInfo`:
const TERM: u8 = 0x18;
const APPLIED_INDEX: u8 = 0x20;
const NODE: u8 = 0x28;
const ROLE: u8 = 0x30;
const READ_CONSISTENCY: u8 = 0x38;
const STALENESS: u8 = 0x42;
const SESSION_TOKEN: u8 = 0x4A;
// `Staleness`:
const NONE: u8 = 0x08;
const AT_MOST_US: u8 = 0x10;
const UNKNOWN: u8 = 0x18;

/// The bytes of a request to get, without its id and deadline. `None`: the get is not plain.
#[must_use]
pub fn get_body(route: &v1::Route, keyspace: &str, key: &[u8], options: Option<&v1::ReadOptions>) -> Option<Vec<u8>> {
    let &v1::Route { partition, tokens: None } = route else { return None };
    let (mut options_head, mut fields) = (Head::default(), <[Head; 3]>::default());
    if let Some(options) = options {
        let &v1::ReadOptions {
            consistency,
            max_staleness_ms,
            ref session_token,
            on_unavailable: 0,
            confirm_absent,
            at: 0,
            reserve_for: 0,
            release: false,
            lock_waiter: 0,
            waits_since: 0,
            snapshot: false,
            separate_moments: false,
            hold_for: 0,
        } = options
        else {
            return None;
        };
        let consistency = u64::try_from(consistency).ok().filter(|_| session_token.is_empty())?;
        let confirm = confirm_absent.map_or_else(Head::default, |confirm| Head::new(CONFIRM_ABSENT, confirm.into()));
        fields =
            [Head::of_number(CONSISTENCY, consistency), Head::of_number(MAX_STALENESS_MS, max_staleness_ms), confirm];
        options_head = Head::new(OPTIONS, fields.iter().map(Head::len).sum::<usize>() as u64);
    }
    let (keyspace_head, key_head) = (Head::of_bytes(KEYSPACE, keyspace.as_bytes()), Head::of_bytes(KEY, key));
    let options_len = options_head.len() + fields.iter().map(Head::len).sum::<usize>();
    let get_len = keyspace_head.len() + keyspace.len() + key_head.len() + key.len() + options_len;
    let partition = Head::of_number(PARTITION, partition);
    let heads = [Head::new(ROUTE, partition.len() as u64), partition, Head::new(GET, get_len as u64), keyspace_head];
    let mut body = Vec::with_capacity(heads.iter().map(Head::len).sum::<usize>() + get_len + HEAD_BYTES_MAX);
    heads.iter().for_each(|head| head.put(&mut body));
    body.extend_from_slice(keyspace.as_bytes());
    key_head.put(&mut body);
    body.extend_from_slice(key);
    options_head.put(&mut body);
    fields.iter().for_each(|field| field.put(&mut body));
    Some(body)
}

/// Reads a request if it is a plain get.
pub(super) fn get_of(message: &Bytes) -> Option<op::Request> {
    let mut request = Fields(message);
    let (id, deadline_ms, route) = (request.number(ID)?, request.number(DEADLINE_MS)? as u32, request.route()?);
    let mut get = request.message(GET)??;
    request.end()?;
    let (keyspace, key) = (str::from_utf8(get.bytes(KEYSPACE)?).ok()?, get.bytes(KEY)?);
    let options = match get.message(OPTIONS)? {
        Some(mut options) => {
            let (consistency, max_staleness_ms) =
                (options.number(CONSISTENCY)? as i32, options.number(MAX_STALENESS_MS)?);
            let confirm_absent = if options.take(CONFIRM_ABSENT) { Some(options.varint()? != 0) } else { None };
            options.end()?;
            Some(v1::ReadOptions { consistency, max_staleness_ms, confirm_absent, ..Default::default() })
        }
        None => None,
    };
    get.end()?;
    let op = Op::Get(v1::GetRequest { keyspace: keyspace.to_owned(), key: message.slice_ref(key), options });
    Some(op::Request { id, deadline_ms, route, op: Some(op) })
}

/// Reads a reply if it is a plain answer to a get, in one piece. Returns its id, too.
#[inline]
#[must_use]
pub fn read_got(part: &Part) -> Option<(u64, v1::GetReply)> {
    let message = part.last_ref().is_empty().then_some(part.first_ref())?;
    let mut reply = Fields(message);
    let id = reply.number(ID)?;
    let mut get = reply.message(GET)??;
    reply.end()?;
    let (found, row, read) = (get.number(FOUND)? != 0, get.message(ROW)?, get.message(READ)??);
    get.end()?;
    let row = match row {
        Some(mut row) => {
            let (key, value, version) = (row.bytes(ROW_KEY)?, row.bytes(ROW_VALUE)?, row.number(ROW_VERSION)?);
            row.end()?;
            Some(v1::Row {
                key: message.slice_ref(key),
                value: message.slice_ref(value),
                version,
                expires: 0,
                lease: 0,
            })
        }
        None => None,
    };
    Some((id, v1::GetReply { found, row, read: Some(read_info_of(message, read)?) }))
}

#[inline]
fn read_info_of(message: &Bytes, mut read: Fields<'_>) -> Option<v1::ReadInfo> {
    let (partition, epoch) = (read.number(INFO_PARTITION)?, read.epoch()?);
    let (term, applied_index, node) = (read.number(TERM)?, read.number(APPLIED_INDEX)?, read.number(NODE)?);
    let (role, consistency) = (read.number(ROLE)? as i32, read.number(READ_CONSISTENCY)? as i32);
    let mut staleness = read.message(STALENESS)??;
    let known = match () {
        () if staleness.take(NONE) => Known::None(staleness.varint()? != 0),
        () if staleness.take(AT_MOST_US) => Known::AtMostUs(staleness.varint()?),
        () if staleness.take(UNKNOWN) => Known::Unknown(staleness.varint()? != 0),
        () => return None,
    };
    let session_token = read.bytes(SESSION_TOKEN)?;
    staleness.end()?;
    read.end()?;
    Some(v1::ReadInfo {
        partition,
        epoch,
        term,
        applied_index,
        node,
        role,
        consistency,
        staleness: Some(v1::Staleness { known: Some(known) }),
        session_token: message.slice_ref(session_token),
        degraded: false,
        scan: None,
        at: 0,
        has_locks: false,
        is_reserved: false,
        waits_since: 0,
        one_moment: false,
        moment: 0,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        op::Answer,
        plain::{
            read_reply, read_request,
            tests::{any_bytes, any_number, check},
        },
    };
    use bytes::Buf as _;
    use proptest::{option::weighted, prelude::*, sample::Index};
    use prost::Message as _;

    /// Mostly 0.
    fn rare() -> impl Strategy<Value = u64> {
        prop_oneof![9 => Just(0), 1 => 1..9_u64]
    }

    fn any_options() -> impl Strategy<Value = v1::ReadOptions> {
        (0..7, any_number(), any::<Option<bool>>(), [rare(), rare(), rare()]).prop_map(
            |(consistency, max_staleness_ms, confirm_absent, [at, reserve_for, token])| {
                let (session_token, none) = (vec![1; token as usize].into(), Default::default());
                v1::ReadOptions {
                    consistency,
                    max_staleness_ms,
                    confirm_absent,
                    at,
                    reserve_for,
                    session_token,
                    ..none
                }
            },
        )
    }

    fn any_read() -> impl Strategy<Value = v1::ReadInfo> {
        let known =
            prop_oneof![Just(Known::None(true)), (0..300_u64).prop_map(Known::AtMostUs), Just(Known::Unknown(true))];
        (0..u64::MAX >> 1, known, any_bytes(), rare()).prop_map(|(applied_index, known, session_token, rare)| {
            v1::ReadInfo {
                partition: 7,
                epoch: Some(v1::Epoch { bounds: 1, members: 300 }),
                term: 2,
                applied_index,
                node: 3,
                role: 1,
                consistency: 4,
                staleness: Some(v1::Staleness { known: Some(known) }),
                session_token,
                is_reserved: rare > 0,
                ..Default::default()
            }
        })
    }

    proptest! {
        #[test]
        fn gets_are_read_and_written_as_prost_does(
            (key, options, partition) in (any_bytes(), weighted(0.8, any_options()), 0..300_u64),
            damage in any::<(Index, u8, bool)>(),
        ) {
            let route = v1::Route { partition, tokens: None };
            let body = get_body(&route, "some", &key, options.as_ref());
            let is_plain = options.as_ref().is_none_or(|all| (all.at, all.reserve_for, all.session_token.len()) == (0, 0, 0));
            let is_short = options.as_ref().is_none_or(|all| all.max_staleness_ms >> 63 == 0);
            let op = Some(Op::Get(v1::GetRequest { keyspace: "some".into(), key, options }));
            let request = op::Request { id: 0, deadline_ms: 0, route: Some(route), op };
            prop_assert_eq!(body, is_plain.then(|| request.encode_to_vec()));
            let request = op::Request { id: 9, deadline_ms: 500, ..request };
            prop_assert_eq!(get_of(&request.encode_to_vec().into()).is_some(), is_plain && is_short);
            check(&request, damage, read_request)?;
        }

        #[test]
        fn answers_to_gets_are_read_as_prost_does(
            (row, read) in (weighted(0.8, (any_bytes(), any_bytes(), 0..u64::MAX >> 1, rare())), any_read()),
            damage in any::<(Index, u8, bool)>(),
        ) {
            let row = row.map(|(key, value, version, expires)| v1::Row { key, value, version, expires, lease: 0 });
            let is_plain = !read.is_reserved && row.as_ref().is_none_or(|row| row.expires == 0);
            let reply = op::Reply { id: 9, result: Some(Answer::Get(v1::GetReply { found: row.is_some(), row, read: Some(read) })) };
            prop_assert_eq!(read_got(&Bytes::from(reply.encode_to_vec()).chain(Bytes::new())).is_some(), is_plain);
            check(&reply, damage, read_reply)?;
        }
    }
}
