//! Decoding of frames as a function of bytes, for the fuzzer and for quick tests.

use super::wire::{self, Incoming};
use bytes::BytesMut;

/// Decodes frames until there are no more. Each frame must be the same after it was encoded and decoded again.
pub fn frames(data: &[u8]) {
    let mut buffer = BytesMut::from(data);
    while let Ok(Some(next)) = wire::decode_next(&mut buffer) {
        let Incoming::Frame(frame) = next else { continue };
        let mut written = BytesMut::from(&*wire::encode(false, vec![frame.clone()]).concat());
        assert_eq!(wire::decode_next(&mut written), Ok(Some(Incoming::Frame(frame))));
        assert!(written.is_empty(), "a frame is read as a whole");
    }
}
