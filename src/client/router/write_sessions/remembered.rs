//! Which partitions remember answers of a session, and the writes that let them forget these.
//!
//! Only a write carries `acknowledged_below`, and only its own partition learns of it. So the acknowledgement is a write that
//! changes nothing: it deletes a row that the session has written, if the row has a version that no row can have. Nodes accept
//! that even when they are full, and the user needs no further permission.

use bytes::Bytes;
use meridian_base::key::PartitionId;
use meridian_proto::{
    op::{Answer, Op, key_of_item},
    v1::{self, batch_item_reply, condition::Must},
};
use std::collections::BTreeMap;

/// About what a partition counts for one answer, besides previous rows.
const ANSWER_BYTES: usize = 128;
/// An acknowledgement leaves an answer of its own. So a partition gets one only if it remembers more than this.
const UNACKNOWLEDGED_BYTES_MAX: usize = 2 * ANSWER_BYTES;
/// Most partitions that get an acknowledgement for one session.
const PARTITIONS_MAX: usize = 1_024;

/// What partitions remember of one session.
#[derive(Debug, Default)]
pub(super) struct Remembered(BTreeMap<PartitionId, Answers>);

/// The answers in one partition.
#[derive(Debug)]
struct Answers {
    keyspace: String,
    /// The key of the latest write.
    key: Vec<u8>,
    highest_sequence: u64,
    /// The partition may remember this many bytes, or less.
    bytes: usize,
}

impl Remembered {
    /// Notes the answer to a write that has its session.
    pub(super) fn note(&mut self, partition: PartitionId, write: &mut Op, answer: &Answer) {
        let Some(Some(session)) = write.session_mut() else { return };
        let v1::WriteSession { sequence, acknowledged_below, .. } = *session;
        let Some((keyspace, key)) = first_row(write) else { return };
        if self.0.len() == PARTITIONS_MAX && !self.0.contains_key(&partition) {
            return;
        }
        let empty = || Answers { keyspace: keyspace.to_owned(), key: Vec::new(), highest_sequence: 0, bytes: 0 };
        let answers = self.0.entry(partition).or_insert_with(empty);
        if acknowledged_below > answers.highest_sequence {
            answers.bytes = 0;
        }
        answers.bytes = answers.bytes.saturating_add(bytes_of(answer));
        answers.highest_sequence = answers.highest_sequence.max(sequence);
        answers.key.clear();
        answers.key.extend_from_slice(key);
    }

    /// A write for each partition that remembers much. They have no session yet.
    pub(super) fn take_acknowledgements(&mut self) -> impl Iterator<Item = v1::DeleteRequest> + use<> {
        let all = std::mem::take(&mut self.0).into_values();
        all.filter(|answers| answers.bytes > UNACKNOWLEDGED_BYTES_MAX).map(|answers| v1::DeleteRequest {
            keyspace: answers.keyspace,
            key: answers.key.into(),
            condition: Some(v1::Condition { must: Some(Must::Version(u64::MAX)) }),
            ..Default::default()
        })
    }
}

/// The keyspace and the key by which a write finds its partition.
fn first_row(write: &Op) -> Option<(&str, &Bytes)> {
    match write {
        Op::Write(batch) => Some((&batch.keyspace, key_of_item(batch.items.first()?)?)),
        Op::Transact(transact) => {
            let first = transact.request.writes.first()?;
            Some((&first.keyspace, key_of_item(first.item.as_ref()?)?))
        }
        _ => Some((write.keyspace(), write.key()?)),
    }
}

fn bytes_of(answer: &Answer) -> usize {
    let of_row = |reply: &v1::WriteReply| ANSWER_BYTES + reply.previous.as_ref().map_or(0, |row| row.value.len());
    let of_item = |item: &v1::BatchItemReply| match &item.result {
        Some(batch_item_reply::Result::Write(reply)) => of_row(reply),
        _ => 0,
    };
    match answer {
        Answer::Write(reply) => of_row(reply),
        Answer::Batch(reply) => reply.items.iter().map(of_item).sum(),
        Answer::Transact(reply) => reply.writes.iter().map(of_row).sum::<usize>().max(ANSWER_BYTES),
        _ => ANSWER_BYTES,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Notes a put of the key `k<sequence>`, whose answer has a previous row of this size.
    fn note(remembered: &mut Remembered, partition: u64, (sequence, acknowledged_below): (u64, u64), previous: usize) {
        let session = Some(v1::WriteSession { sequence, acknowledged_below, ..Default::default() });
        let mut put = Op::Put(v1::PutRequest { key: format!("k{sequence}").into(), session, ..Default::default() });
        let previous = Some(v1::Row { value: vec![0; previous].into(), ..Default::default() });
        let answer = Answer::Write(v1::WriteReply { previous, ..Default::default() });
        remembered.note(PartitionId(partition), &mut put, &answer);
    }

    #[test]
    fn only_partitions_that_remember_much_get_an_acknowledgement() {
        let mut remembered = Remembered::default();
        (1..=9).for_each(|sequence| note(&mut remembered, 1, (sequence, sequence), 0));
        (10..=12).for_each(|sequence| note(&mut remembered, 2, (sequence, 10), 0));
        note(&mut remembered, 3, (13, 13), 1_000);
        let keys: Vec<Bytes> = remembered.take_acknowledgements().map(|delete| delete.key).collect();
        assert_eq!(keys, ["k12", "k13"], "each write to the first partition has acknowledged the one before");
        assert_eq!(remembered.take_acknowledgements().count(), 0);
    }
}
