//! Deletions of a range in parts, one partition after the other, while partitions are split and merged.

use super::*;
use meridian_base::key::{NodeId, PartitionId, Replica, ReplicaId, Tokens, position_of_token};

const TERM: u64 = 3;

/// The partitions of a keyspace, in order.
struct Keyspace {
    layout: Layout,
    partitions: Vec<Store>,
}

fn reshape(store: &mut Store, change: Change) -> Option<Store> {
    let (index, epoch) = (store.applied() + 1, store.epoch());
    store.reshape(index, TERM, &Reshape { epoch, term: TERM, change }).map(|child| child.store)
}

impl Keyspace {
    fn new(layout: Layout) -> Self {
        Self { layout, partitions: vec![Log::new(layout, Span::all()).store] }
    }

    fn holder(&self, at: &Bytes) -> usize {
        self.partitions.iter().position(|partition| partition.span().contains(at)).unwrap()
    }

    fn split(&mut self, at: Bytes) {
        let left = self.holder(&at);
        let member = Replica { id: ReplicaId(1), node: NodeId(1) };
        let split = Split { at, child: PartitionId(9), members: vec![member], leader: ReplicaId(1), map_version: 7 };
        if let Some(child) = reshape(&mut self.partitions[left], Change::Split(Box::new(split))) {
            self.partitions.insert(left + 1, child);
        }
    }

    fn merge(&mut self, at: &Bytes) {
        let left = self.holder(at);
        if left + 1 < self.partitions.len() {
            let mut right = self.partitions.remove(left + 1);
            reshape(&mut right, Change::Seal { map_version: 8 });
            reshape(&mut self.partitions[left], Change::Absorb { state: right.export_with_history(0) });
        }
    }

    /// Deletes the part that begins at a position. Returns where it ends, and whether rows may have been deleted now.
    fn delete_part(&mut self, at: &Bytes, sequence: u64) -> (Option<Bytes>, bool) {
        let index = self.holder(at);
        let store = &mut self.partitions[index];
        let (span, tokens) = match self.layout {
            Layout::Ordered => (Span::new(at.clone(), None), None),
            Layout::Hashed => {
                let first = Tokens::of_span(&Span::new(at.clone(), None)).unwrap().first;
                (Span::all(), Some(Tokens { first, last: u64::MAX }))
            }
        };
        let session = Some(WriteId { is_part: true, ..session(1, sequence) });
        let write = Write { session, op: Op::DeleteRange { span, tokens, versioned: true } };
        let command = Command { stamp: version_at(START_MS), writes: vec![write] };
        let reply = store.apply(store.applied() + 1, &entry(&command)).remove(0);
        let Ok(Effect::DeleteRange(deleted)) = reply.answer else { panic!("{:?}", reply.answer) };
        let end = match deleted.covered_tokens {
            Some(tokens) => tokens.last.checked_add(1).map(position_of_token),
            None => deleted.covered.end,
        };
        (end, !reply.replayed)
    }
}

#[derive(Clone, Debug)]
enum Step {
    Delete,
    /// The caller has lost the answers, and begins again.
    Repeat,
    Split(u8),
    Merge(u8),
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => Just(Step::Delete),
        1 => Just(Step::Repeat),
        2 => any::<u8>().prop_map(Step::Split),
        2 => any::<u8>().prop_map(Step::Merge),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn each_position_is_deleted_once_however_often_a_deletion_is_repeated(
        layout in prop::sample::select(vec![Layout::Ordered, Layout::Hashed]),
        steps in prop::collection::vec(any_step(), 0..80),
    ) {
        let at = |byte: u8| match layout {
            Layout::Ordered => Bytes::copy_from_slice(&[byte]),
            Layout::Hashed => position_of_token(u64::from(byte.max(1)) << 56),
        };
        let mut keyspace = Keyspace::new(layout);
        let (mut next, mut sequence) = (Some(Bytes::new()), 1);
        // What was deleted under this sequence.
        let mut deleted: Vec<Span> = Vec::new();
        let last = std::iter::repeat_n(Step::Delete, 300);
        for step in steps.into_iter().chain([Step::Repeat]).chain(last) {
            match (step, next.clone()) {
                (Step::Split(byte), _) => keyspace.split(at(byte)),
                (Step::Merge(byte), _) => keyspace.merge(&at(byte)),
                (Step::Repeat, _) => next = Some(Bytes::new()),
                (Step::Delete, Some(from)) => {
                    let (end, is_new) = keyspace.delete_part(&from, sequence);
                    if is_new {
                        let part = Span { start: from, end: end.clone() };
                        prop_assert!(!deleted.iter().any(|other| other.overlaps(&part)), "{part:?} {deleted:?}");
                        deleted.push(part);
                    }
                    next = end;
                }
                (Step::Delete, None) => {
                    deleted.sort_by(|one, other| one.start.cmp(&other.start));
                    let joined = deleted.windows(2).all(|two| two[0].end.as_ref() == Some(&two[1].start));
                    prop_assert!(joined && deleted[0].start.is_empty() && deleted.last().unwrap().end.is_none());
                    // The next deletion has a number of its own.
                    (next, sequence, deleted) = (Some(Bytes::new()), sequence + 1, Vec::new());
                }
            }
        }
    }
}

#[test]
fn the_answers_to_all_parts_are_in_a_snapshot() {
    let mut keyspace = Keyspace::new(Layout::Ordered);
    for at in ["h", "p"] {
        keyspace.split(at.into());
    }
    for at in ["", "h", "p"] {
        assert!(keyspace.delete_part(&at.into(), 1).1);
    }
    keyspace.merge(&"a".into());
    keyspace.merge(&"a".into());
    let store = &mut keyspace.partitions[0];
    store.freeze_with_history();
    let chunks = chunks(store, 1 << 20);
    let restored = restore(&chunks).unwrap();
    assert_eq!(restored.digest(), store.digest());
    keyspace.partitions[0] = restored;
    for (at, end) in [("", Some("h")), ("h", Some("p")), ("p", None)] {
        assert_eq!(keyspace.delete_part(&at.into(), 1), (end.map(Bytes::from), false));
    }
    // A sequence belongs to one request.
    let other = Write { session: Some(session(1, 1)), op: Op::Single(put("a", "1")) };
    let command = Command { stamp: version_at(START_MS), writes: vec![other] };
    let store = &mut keyspace.partitions[0];
    let reply = store.apply(store.applied() + 1, &entry(&command)).remove(0);
    assert_eq!(reply.answer, Err(Refusal::SequenceReused { sequence: 1 }));
}
