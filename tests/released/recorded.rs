//! Finds the recorded files, for this suite and for the unit tests of the crates that read them.

#![allow(clippy::unwrap_used, reason = "a test stops at what it did not expect")]

use bytes::{Buf as _, Bytes};
use meridian_transport::Kind;
use std::{
    fs,
    path::{Path, PathBuf},
};

/// The releases with recorded files, the first release first.
pub(crate) const RELEASES: [&str; 7] = ["0.1", "0.2", "0.3", "0.4", "0.5", "0.6", "0.7"];

/// The path of a file or folder that was recorded from a release.
pub(crate) fn recorded(release: &str, name: &str) -> PathBuf {
    let mut folders = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().map(|folder| folder.join("tests/released"));
    folders.find(|folder| folder.is_dir()).unwrap().join(release).join(name)
}

/// Bodies of the recorded messages of a kind: the requests, or the replies. There is at least one of each release that
/// sent the kind.
pub(crate) fn bodies(kind: Kind, reply: bool) -> Vec<Bytes> {
    // The last kind of each release up to the fifth, which has added none. The sixth has all kinds.
    let last_kinds = [Kind::LeadershipCheck, Kind::HistoryQuery, Kind::EtcdCall, Kind::EtcdRelay, Kind::EtcdRelay];
    let without_kind = last_kinds.into_iter().filter(|last| *last < kind).count();
    // From feature level 4 on, bundles replace these two kinds.
    let end = if matches!(kind, Kind::LeadershipCheck | Kind::EtcdCall) { 3 } else { RELEASES.len() };
    RELEASES[without_kind..end].iter().flat_map(|release| bodies_of(release, kind, reply)).collect()
}

pub(crate) fn bodies_of(release: &str, kind: Kind, reply: bool) -> Vec<Bytes> {
    let mut rest = Bytes::from(fs::read(recorded(release, "frames.bin")).unwrap());
    let mut bodies = Vec::new();
    while rest.has_remaining() {
        let (length, of_kind, is_reply, _call) = (rest.get_u32(), rest.get_u8(), rest.get_u8(), rest.get_u64());
        let body = rest.split_to(length as usize);
        if (of_kind, is_reply) == (kind as u8, u8::from(reply)) {
            bodies.push(body);
        }
    }
    assert!(!bodies.is_empty(), "{kind:?}, reply {reply}: none was recorded from {release}");
    bodies
}

/// Checks that every recorded message of a kind is the same after `read_and_write`.
pub(crate) fn is_unchanged(kind: Kind, reply: bool, mut read_and_write: impl FnMut(Bytes) -> Bytes) {
    for body in bodies(kind, reply) {
        assert_eq!(read_and_write(body.clone()), body, "{kind:?}, reply {reply}");
    }
}
