//! The items of batches that are not atomic, each under the sequence of its batch.

use super::*;

fn part(sequence: u64, item: Item) -> Write {
    Write { session: Some(WriteId { is_part: true, ..session(1, sequence) }), op: Op::Batch(vec![item]) }
}

fn snapshot(log: &mut Log) -> Vec<Bytes> {
    log.store.freeze();
    chunks(&mut log.store, 1 << 20)
}

#[test]
fn batches_that_are_under_way_together_are_applied_once_also_after_a_snapshot() {
    let mut log = Log::all();
    let writes = || (0..1_000).flat_map(|key| (1..=8).map(move |batch| part(batch, increment(format!("{key}"), 1))));
    let first = log.command(writes().collect());
    assert!(first.iter().all(|reply| reply.answer.is_ok() && !reply.replayed));
    log.store = restore(&snapshot(&mut log)).unwrap();
    let again = log.command(writes().collect());
    assert!(first.iter().zip(&again).all(|(first, again)| again.replayed && again.answer == first.answer));
    assert_eq!(log.value("999"), Some("8".into()));
    let whole = log.write(Some(session(1, 8)), Op::Single(put("other", "")));
    assert_eq!(whole.answer, Err(Refusal::SequenceReused { sequence: 8 }));
}

#[test]
fn a_batch_above_the_limits_is_not_refused_and_no_forgotten_item_is_applied_again() {
    let limits = SessionLimits { session_bytes_max: 1_000, bytes_max: 20_000, ..SessionLimits::default() };
    let mut log = Log::with_limits(Layout::Ordered, Span::all(), limits);
    log.single(put("large", vec![7; 900]));
    let large = part(1, put("large", "small").with_previous());
    let replies =
        log.command((0..50).map(|key| part(1, increment(format!("{key}"), 1))).chain([large.clone()]).collect());
    assert!(replies.iter().all(|reply| reply.answer.is_ok()));
    let is_expired = |replies: Vec<Reply>| matches!(replies[0].answer, Err(Refusal::SessionExpired { .. }));
    assert!(is_expired(log.command(vec![large])), "its previous row is not remembered");
    log.command(vec![part(2, put("next", ""))]);
    assert!(is_expired(log.command(vec![part(1, increment("0", 1))])));
    log.command((0..200).map(|key| part(3, put(format!("{key}"), ""))).collect());
    assert!(log.store.session_bytes() <= 20_000, "no batch outgrows the table");
}

#[test]
fn only_a_snapshot_with_answers_to_items_has_format_6() {
    let mut log = Log::all();
    let format = |log: &mut Log| snapshot(log)[0][4 + 1 + "MERIDIAN-KV".len()];
    log.command(vec![part(1, Item { action: Action::Delete { must_exist: true }, ..delete("a") })]);
    assert_eq!(format(&mut log), 6);
    // The sequence is followed by the fingerprint, the mark of an item, and NOT_FOUND with its key.
    assert!(snapshot(&mut log)[1].windows(4).any(|bytes| bytes == [8, 16, 1, b'a']));
    log.write(Some(WriteId { acknowledged_below: 2, ..session(1, 2) }), Op::Single(put("a", "")));
    assert_eq!(format(&mut log), 2);
}

#[test]
fn a_refused_write_and_an_attempt_of_it_exclude_each_other() {
    let mut log = Log::all();
    let write = |sequence| Write { session: Some(session(1, sequence)), op: Op::Single(increment("n", 1)) };
    let replies = log.command(vec![write(1), write(1).refused(), write(2).refused(), write(2)]);
    assert_eq!(replies[1].answer, replies[0].answer);
    assert!(replies[2..].iter().all(|reply| reply.answer == Err(Refusal::KeyRepeated { key: "n".into() })));
    assert_eq!(log.value("n"), Some("1".into()));
}
