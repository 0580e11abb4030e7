//! Checks every answer before it leaves the node.
//!
//! Invariants:
//! * an error of a write has an outcome;
//! * an answer has no more bytes than its client accepts. A read with a larger answer fails. A write has been applied
//!   already, so its answer loses details instead.

use super::{convert::ROUTED_BYTES_MAX, executor::is_write};
use meridian_base::error::{Error, ErrorKind, Outcome};
use meridian_client::query;
use meridian_proto::{
    op::{Answer, Op},
    v1::{self, batch_item_reply},
};
use prost::Message as _;

/// The rules for the answer to one request.
#[derive(Clone, Copy, Debug)]
pub(super) struct AnswerRules {
    is_write: bool,
    bytes_max: u64,
    /// The client has allowed that rows are left out.
    partial: bool,
}

impl AnswerRules {
    /// The rules for the answer to this request. Requests that name their partition (`is_routed`) come from the client
    /// library and from other nodes, which accept larger answers.
    pub(super) fn of(op: Option<&Op>, is_routed: bool) -> Self {
        let (asked, partial) =
            (op.map_or(0, Op::answer_bytes_max), matches!(op, Some(Op::BatchGet(get)) if get.partial));
        let bytes_max = if is_routed { ROUTED_BYTES_MAX + (1 << 19) } else { query::answer_bytes_max(asked) };
        Self { is_write: is_write(op), bytes_max, partial }
    }

    /// Applies the rules.
    pub(super) fn check(self, answer: Result<Answer, Error>) -> Result<Answer, Error> {
        match answer {
            Ok(answer) => self.fit(answer),
            Err(error) if self.is_write && error.outcome.is_none() => {
                // Errors that come before the write was proposed have the outcome "not applied" already.
                tracing::warn!(%error, "an error of a write did not tell its outcome");
                Err(error.outcome(Outcome::Unknown))
            }
            error => error,
        }
    }

    fn fit(self, answer: Answer) -> Result<Answer, Error> {
        let bytes = match &answer {
            // The answer to a request for a single row always fits.
            Answer::Get(_) | Answer::Write(_) | Answer::OpenSession(_) | Answer::Error(_) => return Ok(answer),
            Answer::BatchGet(reply) => reply.encoded_len(),
            Answer::Batch(reply) => reply.encoded_len(),
            Answer::Transact(reply) | Answer::Verify(reply) => reply.encoded_len(),
            answer => answer.encoded_len(),
        };
        let (bytes, limit) = (bytes as u64, self.bytes_max);
        if bytes <= limit {
            return Ok(answer);
        }
        Ok(match answer {
            Answer::BatchGet(reply) if self.partial => Answer::BatchGet(leave_out_rows(reply, bytes - limit)),
            Answer::BatchGet(_) => return Err(query::answer_too_large(bytes, limit)),
            answer @ (Answer::Batch(_) | Answer::Transact(_)) => leave_out_previous(answer, bytes - limit),
            Answer::DeleteRange(reply) => Answer::DeleteRange(v1::DeleteRangeReply { infos: Vec::new(), ..reply }),
            Answer::Count(reply) => Answer::Count(v1::CountReply { reads: Vec::new(), ..reply }),
            _ => {
                let message = format!(
                    "the page and the details of its partitions have {bytes} bytes, and {limit} is the limit of one answer: \
                     ask for a smaller range"
                );
                return Err(Error::new(ErrorKind::BatchTooLarge, message).with("limit", limit).in_field("range"));
            }
        })
    }
}

/// Leaves out rows, from the end, until the reply is `excess` bytes smaller.
fn leave_out_rows(mut reply: v1::BatchGetReply, excess: u64) -> v1::BatchGetReply {
    let mut saved = 0;
    for (index, item) in reply.items.iter_mut().enumerate().rev().filter(|(_, item)| item.read.is_some()) {
        if saved >= excess {
            break;
        }
        let bytes = item.row.as_ref().map_or(0, |row| (row.key.len() + row.value.len()) as u64);
        let left_out = v1::Unanswered { index: index as u32, bytes };
        saved = (saved + item.encoded_len() as u64).saturating_sub(left_out.encoded_len() as u64 + 2);
        reply.unanswered.push(left_out);
        *item = v1::GetReply::default();
    }
    reply.unanswered.sort_unstable_by_key(|left_out| left_out.index);
    reply
}

/// Leaves out previous rows, from the end, until the reply is `excess` bytes smaller. If that is not enough, only the
/// first item keeps its `info`.
fn leave_out_previous(mut reply: Answer, excess: u64) -> Answer {
    let mut saved = 0;
    for write in writes_of(&mut reply) {
        if saved >= excess {
            break;
        }
        if let Some(row) = write.previous.take() {
            saved += row.encoded_len() as u64;
            write.previous_left_out = true;
        }
    }
    if saved < excess {
        let count = writes_of(&mut reply).count();
        writes_of(&mut reply).take(count.saturating_sub(1)).for_each(|write| write.info = None);
    }
    reply
}

/// The answers to the single writes of a batch or a transaction, without those that failed, the last one first.
fn writes_of(answer: &mut Answer) -> impl Iterator<Item = &mut v1::WriteReply> {
    let (items, writes): (&mut [_], &mut [_]) = match answer {
        Answer::Batch(reply) => (&mut reply.items, &mut []),
        Answer::Transact(reply) => (&mut [], &mut reply.writes),
        _ => Default::default(),
    };
    let of_batch = items.iter_mut().filter_map(|item| match &mut item.result {
        Some(batch_item_reply::Result::Write(write)) => Some(write),
        _ => None,
    });
    of_batch.chain(writes).rev()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(bytes: usize) -> Option<v1::Row> {
        Some(v1::Row { key: "k".into(), value: vec![7; bytes].into(), version: 1, ..Default::default() })
    }

    fn item(bytes: usize) -> v1::GetReply {
        v1::GetReply { found: true, row: row(bytes), read: Some(v1::ReadInfo { node: 1, ..Default::default() }) }
    }

    fn many(count: usize, bytes: usize) -> Answer {
        Answer::BatchGet(v1::BatchGetReply { items: vec![item(bytes); count], ..Default::default() })
    }

    fn size(answer: &Answer) -> usize {
        meridian_proto::op::Reply { id: u64::MAX, result: Some(answer.clone()) }.encoded_len()
    }

    /// Every operation, with whether it writes.
    fn operations() -> [(Op, bool); 11] {
        [
            (Op::Get(Default::default()), false),
            (Op::BatchGet(Default::default()), false),
            (Op::Put(Default::default()), true),
            (Op::Delete(Default::default()), true),
            (Op::CompareAndSet(Default::default()), true),
            (Op::Increment(Default::default()), true),
            (Op::Write(Default::default()), true),
            (Op::DeleteRange(Default::default()), true),
            (Op::Scan(Default::default()), false),
            (Op::Count(Default::default()), false),
            (Op::OpenSession(Default::default()), false),
        ]
    }

    #[test]
    fn every_error_of_a_write_has_an_outcome() {
        for (op, writes) in operations() {
            for kind in ErrorKind::ALL {
                let refused = AnswerRules::of(Some(&op), false).check(Err(Error::new(*kind, "why"))).unwrap_err();
                assert_eq!(refused.outcome, writes.then_some(Outcome::Unknown), "{op:?}");
                let known = Error::new(*kind, "why").outcome(Outcome::NotApplied);
                let refused = AnswerRules::of(Some(&op), false).check(Err(known)).unwrap_err();
                assert_eq!(refused.outcome, Some(Outcome::NotApplied), "what is known stays");
            }
        }
    }

    #[test]
    fn a_read_that_does_not_fit_is_refused_or_shortened() {
        let get = |partial| Op::BatchGet(v1::BatchGetRequest { partial, ..Default::default() });
        let fits = many(400, 10_000);
        assert_eq!(AnswerRules::of(Some(&get(false)), false).check(Ok(fits.clone())), Ok(fits));
        let refused = AnswerRules::of(Some(&get(false)), false).check(Ok(many(500, 10_000))).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::BatchTooLarge);
        assert!(refused.message.contains("4193280 is the limit"), "{refused}");
        let answer = AnswerRules::of(Some(&get(true)), false).check(Ok(many(500, 10_000))).unwrap();
        assert!(size(&answer) <= 4 << 20 && size(&answer) > 4_100_000, "{}", size(&answer));
        let Answer::BatchGet(reply) = answer else { unreachable!() };
        let answered = reply.items.iter().take_while(|item| item.read.is_some()).count();
        let left_out: Vec<usize> = reply.unanswered.iter().map(|left_out| left_out.index as usize).collect();
        assert_eq!(left_out, (answered..500).collect::<Vec<_>>(), "each key is answered or named");
    }

    #[test]
    fn the_answer_to_a_write_loses_details_that_do_not_fit() {
        let write = |bytes| v1::WriteReply {
            applied: true,
            previous: row(bytes),
            info: Some(v1::WriteInfo { session_token: vec![1; 30].into(), ..Default::default() }),
            ..Default::default()
        };
        let batch = |count, bytes| {
            let item = v1::BatchItemReply { result: Some(batch_item_reply::Result::Write(write(bytes))) };
            Answer::Batch(v1::BatchReply { applied: true, items: vec![item; count], transaction: None })
        };
        let rules = AnswerRules::of(Some(&Op::Write(Default::default())), false);
        for (count, bytes, returned) in [(9, 1 << 20, 3), (100_000, 1, 0)] {
            let answer = rules.check(Ok(batch(count, bytes))).unwrap();
            assert!(size(&answer) <= 4 << 20);
            assert!(matches!(&answer, Answer::Batch(reply) if reply.applied && reply.items.len() == count));
            let mut reply = answer;
            let left_out = |write: &v1::WriteReply| write.previous_left_out && write.previous.is_none();
            assert_eq!(writes_of(&mut reply).filter(|write| !left_out(write)).count(), returned);
        }
        let infos = vec![v1::WriteInfo { session_token: vec![1; 30].into(), ..Default::default() }; 200_000];
        let deleted = v1::DeleteRangeReply { deleted: 7, infos, covered: None };
        let answer =
            AnswerRules::of(Some(&Op::DeleteRange(Default::default())), false).check(Ok(Answer::DeleteRange(deleted)));
        let Ok(Answer::DeleteRange(reply)) = answer else { unreachable!() };
        assert_eq!((reply.deleted, reply.infos.len()), (7, 0));
    }
}
