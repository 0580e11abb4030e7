//! Operations have the bytes of the API's messages, and name all that they touch.

use super::*;
use prost::{
    Message as _,
    encoding::{self, WireType},
};
use std::cell::RefCell;
use v1::{batch_item, request};

/// A message with only this field, which is empty.
fn only(field: u32) -> Bytes {
    let mut bytes = Vec::new();
    encoding::encode_key(field, WireType::LengthDelimited, &mut bytes);
    bytes.push(0);
    bytes.into()
}

fn put(key: &'static str) -> v1::BatchItem {
    v1::BatchItem { op: Some(batch_item::Op::Put(v1::PutRequest { key: key.into(), ..Default::default() })) }
}

fn transaction() -> v1::TransactRequest {
    v1::TransactRequest {
        checks: vec![v1::RowCheck { keyspace: "a".into(), key: "read".into(), ..Default::default() }],
        ranges: vec![v1::RangeCheck::default()],
        writes: vec![v1::KeyedItem { keyspace: "b".into(), item: Some(put("written")), delete_range: None }],
        session: None,
    }
}

fn touched(op: &Op, is_routed: bool) -> Vec<String> {
    let all = RefCell::new(Vec::new());
    op.find_touch(is_routed, |Touch { keyspace, keys, is_write }| {
        let keys = match keys {
            Keys::One(key) => key.escape_ascii().to_string(),
            Keys::Prefix(prefix, Some(_)) => format!("{}* in range", prefix.escape_ascii()),
            Keys::Prefix(prefix, None) => format!("{}*", prefix.escape_ascii()),
            Keys::Range(_) => "range".to_owned(),
        };
        all.borrow_mut().push(format!("{} {keyspace}/{keys}", if *is_write { "write" } else { "read" }));
        false
    });
    all.into_inner()
}

#[test]
fn a_get_that_reserves_its_row_needs_the_right_to_write_it() {
    let get = |reserve_for| {
        let options = Some(v1::ReadOptions { reserve_for, ..Default::default() });
        touched(&Op::Get(v1::GetRequest { keyspace: "a".into(), key: "hot".into(), options }), false)
    };
    assert_eq!([0, 7].map(get), [["read a/hot"], ["write a/hot"]]);
}

#[test]
fn the_tables_have_the_numbers_of_the_api() {
    for bytes in (4..=20).map(only) {
        assert_eq!(Request::decode(bytes.clone()), v1::Request::decode(bytes).map(Request::from));
    }
    for bytes in (2..=17).map(only) {
        assert_eq!(Reply::decode(bytes.clone()), v1::Reply::decode(bytes).map(Reply::from));
    }
}

#[test]
fn each_operation_is_the_method_of_its_name_and_has_a_session_if_it_writes() {
    let all: Vec<Op> = (10..1_000).filter_map(|field| Request::decode(only(field)).unwrap().op).collect();
    assert!(all.len() >= 11, "{all:?}");
    for mut op in all {
        assert_eq!(Op::decoder(op.facts().method).unwrap()(Bytes::new()).as_ref(), Ok(&op));
        assert_eq!(op.is_write(), op.session_mut().is_some(), "{op:?}");
    }
}

#[test]
fn operations_inside_of_others_keep_their_bytes() {
    let (keyspace, session) = (|| "k".to_owned(), Some(v1::WriteSession { sequence: 7, ..Default::default() }));
    let write = v1::BatchRequest {
        keyspace: keyspace(),
        atomic: true,
        session,
        transaction: Some(transaction()),
        ..Default::default()
    };
    let get = v1::BatchGetRequest { keyspace: keyspace(), verify: Some(transaction()), ..Default::default() };
    let changes = Some(v1::ChangesQuery { wait_ms: 5, ..Default::default() });
    let scan = v1::ScanRequest { keyspace: keyspace(), changes, page_rows: 1, keys_only: true, ..Default::default() };
    let read = [request::Op::Write(write), request::Op::BatchGet(get), request::Op::Scan(scan)].map(|op| {
        let sent =
            v1::Request { id: 1, deadline_ms: 2, route: Some(v1::Route::default()), op: Some(op) }.encode_to_vec();
        let read = Request::decode(&*sent).unwrap();
        assert_eq!((read.encoded_len(), read.encode_to_vec()), (sent.len(), sent));
        read.op.unwrap()
    });
    assert!(
        matches!(&read, [Op::Transact(op), Op::Verify(_), Op::Watch(_)] if op.request.session.is_some()),
        "{read:?}"
    );
}

#[test]
fn a_transaction_touches_its_own_rows_and_nothing_travels_beside_it() {
    let (items, transaction) = (vec![put("beside")], Some(transaction()));
    let op = Op::from(request::Op::Write(v1::BatchRequest {
        keyspace: "k".into(),
        items,
        transaction,
        ..Default::default()
    }));
    assert_eq!(touched(&op, false), ["read a/read", "read default/range", "write b/written"]);
    assert_eq!(touched(&op, true), touched(&op, false), "the leader of one partition coordinates all others");
    let verify = Op::Verify(Verify { keyspace: "k".into(), request: self::transaction(), ..Default::default() });
    assert_eq!(touched(&verify, true), ["read k/read", "read k/range", "write k/written"]);
    assert!(matches!(op.into_api(), Ok(request::Op::Write(batch)) if batch.items.is_empty()));
}

#[test]
fn a_request_touches_the_keys_of_its_range_that_have_its_prefix() {
    let op = |range| Op::Watch(Watch { prefix: "eu".into(), range, ..Default::default() });
    assert_eq!(touched(&op(None), false), ["read default/eu*"]);
    assert_eq!(touched(&op(None), true), ["read default/eu*"]);
    assert_eq!(touched(&op(Some(v1::KeyRange::default())), true), ["read default/eu* in range"]);
}
