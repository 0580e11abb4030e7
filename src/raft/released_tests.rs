//! The messages between replicas and the log of the placement driver still have the form that the releases wrote.

use crate::{
    idle,
    network::messages::{self, Status},
    recorded::{RELEASES, is_unchanged, recorded},
    types::{
        Payload,
        codec::{self, RaftDecoder},
    },
};
use bytes::Bytes;
use meridian_base::key::DRIVER;
use meridian_log::{
    EntrySource as _, LogEngine as _,
    segments::{SegmentLog, SegmentOptions},
};
use meridian_placement::{Command, Map, State};
use meridian_transport::Kind;
use std::{fs, sync::mpsc};

/// Decodes and encodes the requests of one kind.
fn requests(kind: Kind, again: impl Fn(messages::Address, RaftDecoder) -> Bytes) {
    is_unchanged(kind, false, |body| {
        let (address, rest) = messages::decode_address(body).unwrap();
        again(address, rest)
    });
}

/// Decodes and encodes the answers of one kind. Most have content besides the status.
fn answers(kind: Kind, again: impl Fn(RaftDecoder) -> Bytes) {
    is_unchanged(kind, true, |body| {
        let (status, rest) = messages::decode_status(body).unwrap();
        if status == Status::Ok { again(rest) } else { status.body() }
    });
}

#[test]
fn messages_between_replicas_are_unchanged() {
    requests(Kind::RaftAppend, |address, mut rest| {
        let sequence = messages::decode_sequence(&mut rest).unwrap();
        let (append, lease) = messages::decode_append(rest).unwrap();
        messages::encode_append(address, sequence, &append, lease)
    });
    answers(Kind::RaftAppend, |rest| {
        messages::encode_append_response(&messages::decode_append_response(rest).unwrap())
    });
    for kind in [Kind::RaftVote, Kind::RaftPreVote] {
        requests(kind, |address, rest| messages::encode_vote(address, &messages::decode_vote(rest).unwrap()));
        answers(kind, |rest| messages::encode_vote_response(&messages::decode_vote_response(rest).unwrap()));
    }
    requests(Kind::RaftTransfer, |address, rest| {
        messages::encode_transfer(address, &messages::decode_transfer(rest).unwrap())
    });
    answers(Kind::RaftTransfer, |_nothing| Status::Ok.body());
    requests(Kind::RaftSnapshot, |address, rest| {
        messages::encode_piece(address, &messages::decode_piece(rest).unwrap())
    });
    answers(Kind::RaftSnapshot, |rest| {
        messages::encode_piece_response(messages::decode_piece_response(rest).unwrap().as_ref())
    });
    requests(Kind::ReadIndex, |address, rest| {
        messages::encode_read_index(address, messages::decode_read_index(rest).unwrap())
    });
    answers(Kind::ReadIndex, |rest| {
        messages::encode_read_index_response(&messages::decode_read_index_response(rest).unwrap())
    });
    requests(Kind::LeadershipCheck, |address, rest| {
        messages::encode_check(address, &messages::decode_check(rest).unwrap())
    });
    answers(Kind::LeadershipCheck, |_nothing| Status::Ok.body());
    is_unchanged(Kind::LeadershipChecks, false, |body| {
        messages::encode_checks(&messages::decode_checks(body).unwrap())
    });
    is_unchanged(Kind::Sleep, false, |body| idle::encode(&idle::decode(body).unwrap()));
    is_unchanged(Kind::Sleep, true, |body| {
        assert!(body.iter().all(|agrees| *agrees <= 1));
        body
    });
}

/// Replays the whole log of the first node's placement driver. The result must be the map that the node had stored.
#[test]
fn the_log_of_the_placement_driver_gives_the_same_state() {
    RELEASES.into_iter().for_each(replay);
}

fn replay(release: &str) {
    let dir = tempfile::tempdir().unwrap();
    for file in fs::read_dir(recorded(release, "data/node1/log")).unwrap().map(Result::unwrap) {
        fs::copy(file.path(), dir.path().join(file.file_name())).unwrap();
    }
    let log = SegmentLog::open(dir.path(), SegmentOptions::default()).unwrap();
    let recovered = log.recover().unwrap();
    let ((_, replica), found) = recovered.iter().find(|((group, _), _)| *group == DRIVER).unwrap();
    assert_eq!(found.purged, None, "the log is whole");
    let mut state = State::default();
    let mut commands = 0;
    for index in found.entries.clone() {
        let (sender, read) = mpsc::channel();
        log.read(DRIVER, *replica, index..index + 1, 0, Box::new(move |entries| sender.send(entries).unwrap()));
        let bytes = &read.recv().unwrap().unwrap()[0];
        let entry = codec::decode_entry(bytes).unwrap();
        assert_eq!(codec::encode_entry(&entry).joined(), *bytes);
        if let Payload::Normal(bytes) = entry.payload {
            let command = Command::decode(&bytes.0).unwrap();
            assert_eq!(command.encode(), bytes.0);
            // Some commands were refused then, and are refused now.
            let _answer = state.apply(command);
            commands += 1;
        }
    }
    assert!(commands > 50, "{commands}");
    let kept = Map::decode(&fs::read(recorded(release, "data/node1/map.bin")).unwrap()).unwrap();
    assert_eq!(state.map(), &kept);
    assert_eq!(State::decode(&state.encode()).unwrap().encode(), state.encode());
}
