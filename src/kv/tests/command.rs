//! The encoding of commands.

use super::*;

fn one_of_each() -> Command {
    let session = WriteId {
        client: 0x0102_0304_0506_0708_090a_0b0c_0d0e_0f10,
        opened: 0x1122_3344_5566_7788,
        sequence: 300,
        acknowledged_below: 7,
        is_part: false,
    };
    let write = |op| Write { session: None, op };
    Command {
        stamp: 0x0102_0304_0506_0708,
        writes: vec![
            Write { session: Some(session), op: Op::Single(put("k", "v").with_previous()) },
            write(Op::Batch(vec![
                delete("d").when(Condition::Version(5)),
                item("m", Action::Delete { must_exist: true }).when(Condition::Present).with_previous(),
                increment("i", -2).when(Condition::Value("1".into())),
                put("", "").when(Condition::Absent),
            ])),
            write(Op::DeleteRange { span: Span::all(), tokens: None, versioned: false }),
            write(Op::DeleteRange {
                span: span("a", Some("b")),
                tokens: Some(meridian_base::key::Tokens { first: 1, last: 2 }),
                versioned: false,
            }),
        ],
    }
}

pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn golden_bytes() {
    let bytes = one_of_each().encode();
    assert_eq!(hex(&bytes), GOLDEN);
    assert_eq!(Entry::decode(&bytes).unwrap().command, one_of_each());
}

/// Logs contain entries like this. The test may gain another constant, but this one must never change.
const GOLDEN: &str = "\
    0100080706050403020104010102030405060708090a0b0c0d0e0f108877665544332211ac020701010001016b0176000204\
    02030001640500000000000000020203016d03040001690131feffffffffffffff0101000000000300000000030161010162\
    0101000000000000000200000000000000";

/// The operations of feature level 2. Logs contain entries like this, so this must never change.
#[test]
fn golden_bytes_of_rows_that_end() {
    let (lifetime, ends) = (Lifetime { ms: 300, lease: 7 }, Condition::Ends(Expiry { at_ms: 9, lease: 7 }));
    let items = [
        item("k", Action::PutFor { value: "v".into(), lifetime }),
        item("k", Action::Touch { lifetime: Lifetime { ms: 300, lease: 0 } }).when(ends.clone()),
        delete("k").when(ends),
    ];
    let writes = items.map(|item| Write { session: None, op: Op::Single(item) }).to_vec();
    let command = Command { stamp: 1, writes };
    assert_eq!(hex(&command.encode()), GOLDEN_2);
    assert_eq!(Entry::decode(&command.encode()).unwrap().command, command);
}

const GOLDEN_2: &str = "\
    01000100000000000000030001010004016b0176ac0207000000000000000001040504016b09000000000000000700000000\
    000000ac0200000000000000000001020500016b09000000000000000700000000000000";

/// The operations that feature level 2 has added.
fn one_of_each_at_level_2() -> Command {
    let write = |op| Write { session: None, op };
    let tokens = Some(meridian_base::key::Tokens { first: 1, last: 2 });
    Command {
        stamp: 0x0102_0304_0506_0708,
        writes: vec![
            write(Op::DeleteRange { span: span("a", Some("b")), tokens, versioned: true }),
            write(Op::Hold { id: 7, hold: Hold { window_ms: 300_000 } }),
            write(Op::Release { id: 7 }),
        ],
    }
}

#[test]
fn golden_bytes_at_level_2() {
    let bytes = one_of_each_at_level_2().encode();
    assert_eq!(hex(&bytes), GOLDEN_LEVEL_2);
    assert_eq!(Entry::decode(&bytes).unwrap().command, one_of_each_at_level_2());
}

/// This constant must never change either.
const GOLDEN_LEVEL_2: &str = "\
    010008070605040302010300050161010162010100000000000000020000000000000000060700000000000000e0a7120007\
    0700000000000000";

/// A part of a deletion.
#[test]
fn golden_bytes_of_a_part() {
    let command = one_of_each();
    let session = command.writes[0].session.map(|session| WriteId { is_part: true, ..session });
    let writes = vec![Write { session, ..one_of_each_at_level_2().writes[0].clone() }];
    let command = Command { writes, ..command };
    assert_eq!(hex(&command.encode()), GOLDEN_PART);
    assert_eq!(Entry::decode(&command.encode()).unwrap().command, command);
}

/// This constant must never change either.
const GOLDEN_PART: &str = "\
    0100080706050403020101020102030405060708090a0b0c0d0e0f108877665544332211ac02070501610101620101000000\
    000000000200000000000000";

/// The fingerprint of an operation.
fn fingerprint(op: Op) -> u64 {
    let command = Command { stamp: 1, writes: vec![Write { session: Some(session(1, 1)), op }] };
    Entry::decode(&command.encode()).unwrap().fingerprints[0]
}

/// Session tables contain fingerprints, and replicas of different builds must agree on them.
#[test]
fn golden_fingerprints() {
    let prints = one_of_each().writes.into_iter().map(|write| fingerprint(write.op));
    assert_eq!(prints.collect::<Vec<_>>(), [36_219_673_375, 173_987_840_554, 18_051_330_290, 102_356_735_852]);
}

#[test]
fn unknown_formats_flags_and_tags_are_refused() {
    let good = one_of_each().encode();
    for (at, value) in [(0, 2), (0, 0), (1, 2), (11, 3)] {
        let mut bytes = good.to_vec();
        bytes[at] = value;
        assert!(Entry::decode(&bytes.into()).is_err(), "byte {at}");
    }
}

#[test]
fn entries_with_missing_or_extra_bytes_are_refused() {
    let good = one_of_each().encode();
    for length in 0..good.len() {
        assert!(Entry::decode(&good.slice(..length)).is_err(), "{length} bytes");
    }
    let longer = [&good[..], &[0]].concat();
    assert!(Entry::decode(&longer.into()).is_err());
}

#[test]
fn decoding_shares_the_buffer() {
    let bytes =
        Command { stamp: 1, writes: vec![Write { session: None, op: Op::Single(put("key", "value")) }] }.encode();
    let decoded = Entry::decode(&bytes).unwrap();
    let Op::Single(Item { key, action: Action::Put { value }, .. }) = &decoded.command.writes[0].op else { panic!() };
    let inside = bytes.as_ptr_range();
    assert!(inside.contains(&key.as_ptr()) && inside.contains(&value.as_ptr()));
}

#[test]
fn stored_rows_do_not_keep_the_entry_alive() {
    let mut log = Log::all();
    let command = Command {
        stamp: 1,
        writes: vec![
            Write { session: Some(WriteId { opened: 1, ..session(1, 1) }), op: Op::Single(put("key", vec![7; 5000])) },
            Write {
                session: Some(WriteId { opened: 1, ..session(1, 2) }),
                op: Op::Single(item("none", Action::Delete { must_exist: true })),
            },
            Write {
                session: Some(WriteId { opened: 1, ..session(1, 3) }),
                op: Op::DeleteRange { span: span("x", Some("y")), tokens: None, versioned: false },
            },
        ],
    };
    let bytes = command.encode();
    log.store.apply(1, &Entry::decode(&bytes).unwrap());
    assert_eq!(log.store.sessions(), 1);
    assert!(bytes.is_unique(), "the store holds a slice of the entry");
}

proptest! {
    #[test]
    fn commands_round_trip(
        stamp in any::<u64>(),
        writes in prop::collection::vec(
            (prop::option::of((any::<u128>(), any::<u64>(), any::<u64>(), any::<u64>())), any_op()), 0..10),
    ) {
        let writes: Vec<Write> = writes
            .into_iter()
            .map(|(session, op)| Write {
                session: session.map(|(client, opened, sequence, acknowledged_below)| {
                    WriteId { client, opened, sequence, acknowledged_below, is_part: sequence % 2 == 0 }
                }),
                op,
            })
            .collect();
        let bytes_max: usize = writes.iter().map(Write::bytes_max).sum();
        let command = Command { stamp, writes };
        let bytes = command.encode();
        prop_assert!(bytes.len() <= bytes_max + 20);
        prop_assert_eq!(Entry::decode(&bytes).unwrap().command, command);
    }

    #[test]
    fn damaged_bytes_never_panic(at in any::<prop::sample::Index>(), flip in 1..=255u8, junk in prop::collection::vec(any::<u8>(), 0..200)) {
        let mut bytes = one_of_each().encode().to_vec();
        let at = at.index(bytes.len());
        bytes[at] ^= flip;
        let _ = Entry::decode(&bytes.into());
        let _ = Entry::decode(&[&[1, 0], &junk[..]].concat().into());
    }

    #[test]
    fn different_operations_have_different_fingerprints(a in any_op(), b in any_op()) {
        // A deletion of a range is the same operation with and without a version.
        let repeated = |op| match op {
            Op::DeleteRange { span, tokens, .. } => Op::DeleteRange { span, tokens, versioned: true },
            op => op,
        };
        let same = repeated(a.clone()) == repeated(b.clone());
        prop_assert_eq!(same, fingerprint(a) == fingerprint(b));
    }
}

#[test]
fn a_quota_has_these_bytes() {
    let bytes = Command { stamp: 1, writes: Vec::new() }.encode_with(Some(UpkeepQuota::STEP), Default::default());
    assert_eq!(meridian_base::key::hex(&bytes), "01010100000000000000800480802000");
    assert_eq!(Entry::decode(&bytes).unwrap().quota, Some(UpkeepQuota { rows: 512, bytes: 512 << 10 }));
}
