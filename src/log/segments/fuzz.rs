//! Opens a log whose only segment has given bytes, for the fuzzer and for quick tests.

use super::{
    frame::{self, HEAD_BYTES, SegmentHead},
    read, scan,
};
use std::{fs, path::Path};

/// Opens a log in `dir` that has one segment, made of `data`. The first byte says how. If it is odd, the other bytes
/// are the content of the segment. If it is even, they are payloads of frames, each after a length of one byte. The
/// frames then get correct checksums, so that the decoder sees the payloads.
pub fn segment(dir: &Path, data: &[u8]) {
    let Some((form, mut rest)) = data.split_first() else { return };
    const ID: u64 = 7;
    let mut bytes = SegmentHead { id: ID, segment: 1, first: 1 }.encode();
    if form % 2 == 0 {
        let mut number = 1;
        while let Some((length, after)) = rest.split_first() {
            let (payload, after) = after.split_at(after.len().min((*length).into()));
            let mut framed = vec![0; HEAD_BYTES];
            framed.extend_from_slice(payload);
            frame::finish(&mut framed, ID, number, 1);
            bytes.append(&mut framed);
            (number, rest) = (number + 1, after);
        }
    } else {
        bytes.extend_from_slice(rest);
    }
    fs::write(scan::path_of(dir, 1), &bytes).expect("a file can be written");
    if let Ok(found) = read::load(dir, &[1], &Default::default()) {
        assert!(found.end <= bytes.len() as u64, "the log ends within its file");
    }
}
