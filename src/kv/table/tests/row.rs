//! The encoding of a row.

use super::*;
use meridian_proto::v1;
use proptest::prelude::*;
use prost::Message as _;

#[test]
fn a_row_of_16_and_100_bytes_takes_128() {
    assert_eq!(encoded_len(&[7; 16], RowRef { value: &[7; 100], version: Version::MAX, expiry: Expiry::NEVER }), 128);
}

#[test]
fn the_length_is_known_beforehand() {
    for len in [0, 1, 127, 128, 16_383, 16_384, (1 << 21) - 1, 1 << 21] {
        let bytes = vec![0; len];
        let row = RowRef { value: &bytes, version: 1, expiry: Expiry::NEVER };
        assert_eq!(encoded_len(&bytes, row), PackedRow::new(&bytes, row).bytes().len(), "{len}");
    }
}

proptest! {
    #[test]
    fn a_row_is_stored_as_the_api_encodes_it(
        key in prop::collection::vec(any::<u8>(), 0..200),
        value in prop::collection::vec(any::<u8>(), 0..20_000),
        version in prop_oneof![Just(0), any::<u64>()],
        (at_ms, lease) in prop_oneof![Just((0, 0)), (1..=u64::MAX, Just(0)), (1..=u64::MAX, 1..=u64::MAX)],
    ) {
        let content = RowRef { value: &value, version, expiry: Expiry { at_ms, lease } };
        let packed = PackedRow::new(&key, content);
        let row = packed.stored();
        prop_assert_eq!(row.parts(), (&key[..], content));
        prop_assert_eq!(row.size(), (key.len() + value.len()) as u64);
        prop_assert_eq!(row.bytes().len(), encoded_len(&key, content));
        let mut want = v1::Row { key: key.into(), value: value.into(), version: 0, expires: at_ms, lease };
        for keys_only in [false, true] {
            let (sent_version, fields) = row.encoded_fields(keys_only);
            prop_assert_eq!((sent_version, &v1::Row::decode(fields).unwrap()), (version, &want));
            want = v1::Row { key: want.key, ..v1::Row::default() };
        }
    }
}
