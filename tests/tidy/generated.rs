//! The generated protobuf code is up to date: the generator was run after the last change of `proto/`, and its output
//! was not edited.

use crate::root;
use sha2::{Digest as _, Sha256};
use std::fs;

#[test]
fn the_generated_code_belongs_to_the_proto_files() {
    let proto = root().join("proto");
    let fingerprints = fs::read_to_string(proto.join("generated.sha256")).unwrap();
    for line in fingerprints.lines() {
        let (fingerprint, path) = line.split_once("  ").unwrap();
        let now = meridian_base::key::hex(&Sha256::digest(fs::read(proto.join(path)).unwrap()));
        assert_eq!(now, fingerprint, "{path} has changed: cargo run --manifest-path proto/generate/Cargo.toml");
    }
    assert_eq!(fingerprints.lines().count(), 11, "six .proto files, and what is made of them");
}
