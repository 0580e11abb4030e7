//! Messages between nodes of the last release, and the cluster maps of all releases. Today's code must read them, and write them
//! again byte for byte.

use super::recorded::{LAST, RELEASES, bodies, is_unchanged, recorded};
use bytes::Bytes;
use meridian::{
    kv,
    node::Verified,
    placement::{
        Command, Loads, Map, MapDelta,
        command::{decode_answer, encode_answer},
        decisions::{ExplainQuery, ExplainReply},
        recovery::SurveyReply,
    },
    proto::{batch, internal, op},
    transport::{Kind, PROTOCOL_VERSION},
};
use prost::Message;
use std::fs;

fn protobuf<M: Message + Default>(body: Bytes) -> Bytes {
    M::decode(body).unwrap().encode_to_vec().into()
}

#[test]
fn messages_of_the_placement_driver_are_unchanged() {
    const ANSWERED: u8 = 0;
    is_unchanged(Kind::DriverCommand, false, |body| Command::decode(&body).unwrap().encode());
    is_unchanged(Kind::DriverCommand, true, |mut body| {
        if body[0] != ANSWERED {
            assert_eq!(body.len(), 9, "the id of the leader's node");
            return body;
        }
        let first = body.split_to(1);
        [first, encode_answer(&decode_answer(&body).unwrap())].concat().into()
    });
    is_unchanged(Kind::MapChange, false, |body| MapDelta::decode(&body).unwrap().encode());
    is_unchanged(Kind::LoadReport, false, |body| Loads::decode(&body).unwrap().encode());
    is_unchanged(Kind::DriverQuery, false, |body| ExplainQuery::decode(&body).unwrap().encode());
    is_unchanged(Kind::DriverQuery, true, |body| ExplainReply::decode(&body).unwrap().encode());
    is_unchanged(Kind::Survey, true, |body| SurveyReply::decode(&body).unwrap().encode());
}

#[test]
fn requests_of_clients_and_hellos_are_unchanged() {
    is_unchanged(Kind::ClientRequest, false, protobuf::<op::Request>);
    is_unchanged(Kind::ClientRequest, true, protobuf::<op::Reply>);
    is_unchanged(Kind::ClientRequests, false, |body| {
        let mut again = Vec::new();
        for request in batch::Batch::<op::Request>::decode(body).unwrap().items().unwrap() {
            let encoded = batch::request_body(request.route.as_ref(), request.op.as_ref());
            batch::put_request(&mut again, request.id, request.deadline_ms, &encoded);
        }
        again.into()
    });
    is_unchanged(Kind::ClientRequests, true, |body| {
        let replies = batch::Replies::decode(body).unwrap().items().unwrap();
        batch::Replies::of(&replies).encode_to_vec().into()
    });

    let hello = Bytes::from(fs::read(recorded(LAST, "hello.bin")).unwrap());
    assert_eq!(internal::Hello::decode(hello.clone()).unwrap().protocol_version, PROTOCOL_VERSION);
    assert_eq!(protobuf::<internal::Hello>(hello.clone()), hello);
}

#[test]
fn results_of_checks_are_unchanged() {
    is_unchanged(Kind::Verify, true, protobuf::<Verified>);
}

/// The reply that carries a merged partition has its size, and then a snapshot. A snapshot can also have changes for
/// watchers. They are not part of the state, so what is written again can be shorter.
#[test]
fn a_partition_that_is_merged_is_read_and_unchanged() {
    let read = |snapshot: &[u8]| {
        let mut restore = kv::Restore::new();
        restore.feed(snapshot).unwrap();
        restore.finish().unwrap()
    };
    let states = bodies(Kind::MergeState, true).into_iter().map(|body| body.slice(8..));
    let states: Vec<Bytes> = states.filter(|state| !state.is_empty()).collect();
    assert!(!states.is_empty(), "some were more than a size");
    for state in states {
        let store = read(&state);
        assert_eq!(read(&store.export()).digest(), store.digest());
    }
}

/// These messages are plain lists of numbers without a codec. Only their lengths can be checked here.
#[test]
fn messages_without_a_codec_have_the_expected_lengths() {
    let all = |kind, reply, fits: fn(&Bytes) -> bool| {
        assert!(bodies(kind, reply).iter().all(fits), "{kind:?}, reply {reply}");
    };
    all(Kind::Ping, false, |body| body.is_empty() || body[..] == [1]);
    all(Kind::LeaderNotice, false, |body| !body.is_empty() && body.len().is_multiple_of(16));
    all(Kind::MapChange, true, |body| matches!(body.len(), 8 | 24));
    all(Kind::MapRelay, true, |body| matches!(body.len(), 0 | 24));
    all(Kind::SplitPoint, false, |body| matches!(body.len(), 9 | 17));
    all(Kind::SplitPoint, true, |body| body.len() >= 9 && body[0] <= 1);
    all(Kind::MergeState, false, |body| matches!(body.len(), 16 | 17));
    all(Kind::Survey, false, |body| matches!(body.len(), 8 | 9));
    all(Kind::LeasesEnded, false, |body| !body.is_empty() && body.len().is_multiple_of(8));
}

#[test]
fn maps_kept_by_nodes_are_read_and_unchanged() {
    let files = RELEASES
        .into_iter()
        .flat_map(|release| (1..=3).map(move |node| recorded(release, &format!("data/node{node}/map.bin"))));
    for file in files {
        let bytes = fs::read(file).unwrap();
        let map = Map::decode(&bytes).unwrap();
        assert_eq!(map.encode(), bytes);
        assert_eq!(map.check(), Ok(()));
    }
}
