//! The list of keys, against a sorted vector.

use super::*;
use proptest::prelude::*;

/// Keys that share a prefix longer than a head, keys that differ only in zeros at their ends, and others.
fn any_key() -> impl Strategy<Value = Vec<u8>> {
    let begin =
        prop_oneof![Just(&b""[..]), Just(&b"a"[..]), Just(&b"same for long "[..]), Just(&b"same for longer"[..])];
    (begin, prop::collection::vec(0..3u8, 0..11)).prop_map(|(begin, end)| [begin, &end].concat())
}

fn check(list: &SortedKeys, model: &[Vec<u8>], wanted: &[Vec<u8>]) {
    assert!(list.keys.iter().map(|key| &**key).eq(model));
    assert_eq!(list.bytes, model.concat().len());
    for key in wanted.iter().chain(model) {
        assert_eq!(list.floor(key), model.partition_point(|other| other <= key).saturating_sub(1), "{key:?}");
    }
}

proptest! {
    #[test]
    fn the_list_finds_what_a_binary_search_finds(
        steps in prop::collection::vec((any_key(), 0..10), 1..80),
        wanted in prop::collection::vec(any_key(), 20),
    ) {
        let mut list = SortedKeys::default();
        let mut model: Vec<Vec<u8>> = Vec::new();
        for (key, dice) in steps {
            let at = model.partition_point(|other| *other < key);
            match dice {
                0 | 1 => {
                    let right = list.split_off(at);
                    check(&list, &model[..at], &wanted);
                    check(&right, &model[at..], &wanted);
                    if dice == 0 {
                        list.append(right);
                    } else {
                        list = right;
                        model.drain(..at);
                    }
                }
                2..=7 if model.get(at) != Some(&key) => {
                    list.insert(at, key.clone().into());
                    model.insert(at, key);
                }
                8.. if at < model.len() => {
                    list.remove(at);
                    model.remove(at);
                }
                _ => {}
            }
            check(&list, &model, &wanted);
        }
    }
}
