//! Runs each parser of the fuzzer with randomly changed examples.

#![cfg(debug_assertions)] // other builds lack the functions that reach private parsers

mod parsers;

use parsers::run;
use std::{fs, path::Path};

/// The names of all parsers, for [`run`].
const NAMES: [&str; 10] =
    ["pipeline", "frames", "raft", "commands", "snapshots", "segments", "driver", "tokens", "rows", "authority"];

/// How many random changes of each example are tried.
const CHANGES: u32 = 200;

/// A small random generator with the seed of the property tests, so that a failure can be repeated.
struct Numbers(u64);

impl Numbers {
    fn below(&mut self, end: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 % end.max(1) as u64) as usize
    }
}

#[test]
fn no_parser_panics_on_changed_examples() {
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fuzz/examples");
    let dir = tempfile::tempdir().unwrap();
    let seed = std::env::var("PROPTEST_RNG_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut numbers = Numbers(0x9E37_79B9_7F4A_7C15_u64.wrapping_mul(seed) | 1);
    for name in NAMES {
        let mut files: Vec<_> = fs::read_dir(examples.join(name)).unwrap().map(|file| file.unwrap().path()).collect();
        files.sort();
        assert!(!files.is_empty(), "{name} has examples");
        for file in files {
            let example = fs::read(&file).unwrap();
            run(name, dir.path(), &example);
            for _ in 0..CHANGES {
                let mut data = example.clone();
                for _ in 0..=numbers.below(3) {
                    let at = numbers.below(data.len());
                    match numbers.below(4) {
                        0 => data.truncate(at),
                        1 => data.insert(at, numbers.below(256) as u8),
                        2 => data.extend_from_within(at..),
                        _ => data.iter_mut().skip(at).take(1).for_each(|byte| *byte ^= 1 << numbers.below(8)),
                    }
                }
                run(name, dir.path(), &data);
            }
        }
    }
}
