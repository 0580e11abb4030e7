//! Finds the recorded files, for this suite and for the unit tests of the crates that read them.

#![allow(dead_code, reason = "each crate uses a part")]
#![allow(clippy::unwrap_used, reason = "a test stops at what it did not expect")]

use bytes::{Buf as _, Bytes};
use meridian_transport::Kind;
use std::{
    fs,
    path::{Path, PathBuf},
};

/// The releases with recorded files, the first release first.
pub(crate) const RELEASES: [&str; 8] = ["0.1", "0.2", "0.3", "0.4", "0.5", "0.6", "0.7", "0.8"];
/// The only release whose nodes and programs work with today's. So only its messages and interfaces are recorded.
pub(crate) const LAST: &str = RELEASES[RELEASES.len() - 1];

/// A release, and all later ones.
pub(crate) fn since(first: &str) -> impl Iterator<Item = &'static str> {
    RELEASES.into_iter().skip(RELEASES.iter().position(|release| *release == first).unwrap())
}

/// The path of a file or folder that was recorded from a release.
pub(crate) fn recorded(release: &str, name: &str) -> PathBuf {
    let mut folders = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().map(|folder| folder.join("tests/released"));
    folders.find(|folder| folder.is_dir()).unwrap().join(release).join(name)
}

/// Bodies of the recorded messages of a kind: the requests, or the replies. There is at least one.
pub(crate) fn bodies(kind: Kind, reply: bool) -> Vec<Bytes> {
    bodies_in("frames.bin", kind, reply)
}

/// The same from another file of frames.
pub(crate) fn bodies_in(file: &str, kind: Kind, reply: bool) -> Vec<Bytes> {
    let mut rest = Bytes::from(fs::read(recorded(LAST, file)).unwrap());
    let mut bodies = Vec::new();
    while rest.has_remaining() {
        let (length, of_kind, is_reply, _call) = (rest.get_u32(), rest.get_u8(), rest.get_u8(), rest.get_u64());
        let body = rest.split_to(length as usize);
        if (of_kind, is_reply) == (kind as u8, u8::from(reply)) {
            bodies.push(body);
        }
    }
    assert!(!bodies.is_empty(), "{kind:?}, reply {reply}: {file} has none");
    bodies
}

/// Checks that every recorded message of a kind is the same after `read_and_write`.
pub(crate) fn is_unchanged(kind: Kind, reply: bool, mut read_and_write: impl FnMut(Bytes) -> Bytes) {
    for body in bodies(kind, reply) {
        assert_eq!(read_and_write(body.clone()), body, "{kind:?}, reply {reply}");
    }
}
