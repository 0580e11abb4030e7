//! Hands a read of busy rows from a client's router to a node, which can [pause](super::pauses) their writers.
//!
//! For a second, the same read then goes to that node at once. Another verify would probably fail too, and it delays writers.

use super::{Reading, halfway_to};
use crate::router::{
    Router,
    caller::{Caller, Outgoing},
    fields::for_each_read,
};
use meridian_base::key::NodeId;
use meridian_proto::op::Answer;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};
use tokio::time::{Instant, timeout_at};

/// After this time the router reads by itself again, which saves a hop.
const REMEMBERED_FOR: Duration = Duration::from_secs(1);
/// Most reads that are remembered.
const READS_MAX: usize = 256;

/// The reads that were just handed over, by their fingerprints.
#[derive(Default)]
pub(in crate::router) struct Contended {
    /// Most reads look only at this.
    has_any: AtomicBool,
    reads: Mutex<BTreeMap<u64, Read>>,
}

struct Read {
    until: Instant,
    node: NodeId,
}

impl Contended {
    pub(super) fn remember(&self, fingerprint: u64, node: NodeId) {
        let mut reads = self.reads.lock();
        if reads.len() < READS_MAX {
            reads.insert(fingerprint, Read { until: Instant::now() + REMEMBERED_FOR, node });
            self.has_any.store(true, Ordering::Relaxed);
        }
    }

    /// The node that has answered a read, if that is remembered.
    pub(super) fn recall(&self, fingerprint: impl FnOnce() -> u64) -> Option<NodeId> {
        if !self.has_any.load(Ordering::Relaxed) {
            return None;
        }

        let fingerprint = fingerprint();
        let now = Instant::now();
        let mut reads = self.reads.lock();
        reads.retain(|_, read| now < read.until);
        self.has_any.store(!reads.is_empty(), Ordering::Relaxed);
        reads.get(&fingerprint).map(|read| read.node)
    }

    pub(super) fn forget(&self, fingerprint: u64) {
        self.reads.lock().remove(&fingerprint);
    }
}

impl<C: Caller> Router<C> {
    /// Asks a node for the whole answer. `None` after any failure: the router then reads by itself, and so finds the cause.
    pub(super) async fn hand_over(&self, reading: &mut dyn Reading, node: NodeId) -> Option<Answer> {
        // The node may hang.
        let until = halfway_to(reading.deadline());
        let op = reading.request()?;
        let reply = timeout_at(until, self.caller().send(node, Outgoing { route: None, op: &op }, until)).await;

        let mut answer = reply.ok()?.ok()?.result?;
        is_proved(&mut answer).then_some(answer)
    }
}

/// Whether a node has answered with all rows, and has proved their moment.
fn is_proved(answer: &mut Answer) -> bool {
    let is_whole = match answer {
        Answer::BatchGet(reply) => reply.unanswered.is_empty(),
        Answer::Scan(_) | Answer::Count(_) => true,
        _ => false,
    };

    // A node of release 0.8 reads busy rows at a time. It names that in `moment`, and the rows may never have existed together.
    let mut is_one_moment = true;
    for_each_read(answer, |read| is_one_moment &= read.one_moment && read.moment == 0);
    is_whole && is_one_moment
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_proto::v1;

    #[tokio::test(start_paused = true)]
    async fn a_few_reads_are_remembered_for_a_second() {
        let contended = Contended::default();
        (0..1_000).for_each(|read| contended.remember(read, NodeId(2)));
        assert_eq!([7, 999].map(|read| contended.recall(|| read)), [Some(NodeId(2)), None]);

        tokio::time::sleep(REMEMBERED_FOR).await;
        assert_eq!(contended.recall(|| 7), None);
        assert_eq!(contended.recall(|| unreachable!("nothing is remembered")), None);
    }

    #[test]
    fn neither_an_error_nor_a_read_at_a_time_nor_a_part_of_the_rows_is_taken() {
        let count = |one_moment, moment| {
            let reads = vec![v1::ReadInfo { one_moment, moment, ..Default::default() }];
            Answer::Count(v1::CountReply { reads, ..Default::default() })
        };
        let partial = v1::BatchGetReply { unanswered: vec![v1::Unanswered::default()], ..Default::default() };

        assert!(is_proved(&mut count(true, 0)));
        for mut answer in
            [count(false, 0), count(true, 7), Answer::BatchGet(partial), Answer::Error(v1::Error::default())]
        {
            assert!(!is_proved(&mut answer), "{answer:?}");
        }
    }
}
