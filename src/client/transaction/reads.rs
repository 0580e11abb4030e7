//! What a transaction has read, and whether all of it was valid at one moment.
//!
//! Pure, and without clocks. The log of a partition counts its *partition time*: a read states that time, and the version of
//! a row is the time of its last write. Times of different partitions are never compared.
//!
//! A run has a *moment* at which all its proved reads held: at first that of its first read, later the start of its last
//! verify. `proved` has a time of each partition from before that moment. A later read is proved if its row is not newer
//! than that time, because the row has not changed since. An absent row and a range have no version, so the time of their
//! read counts instead. Any other read needs a verify.
//!
//! Example: a run reads `a` at the time 9. Then it reads `b` with the version 5 from the same partition. `b` was the same when
//! `a` was read, so it is proved. With the version 10, the run would have to verify that `a` is unchanged.
//!
//! A verify leaves out the last read, if that is one answer of one partition and was sent after all others were answered. The
//! others held before it was sent, and the verify shows that they have held ever since. So all held at the moment of the last
//! read, which becomes that of the run. A run that reads `a` and then `b` verifies only `a`.
//!
//! A transaction over several partitions can get a version below the time of a read at which it was still open. So the time of
//! a partition with locks proves nothing.

use crate::router::{mismatched, time_of};
use bytes::Bytes;
use meridian_base::{
    error::Error,
    key::Version,
    plant::{Bug, planted},
};
use meridian_proto::v1::{self, condition::Must};
use std::collections::BTreeMap;

/// The verifies of a run may send this many checks, plus [`CHECKS_PER_READ`] for each row and range.
const CHECKS_FREE: usize = 1_000;
const CHECKS_PER_READ: usize = 4;

/// A time for each partition and epoch of its bounds. The epoch counts, because a merge brings rows with other times.
type Times = BTreeMap<(u64, u64), Version>;

/// How a read was sent. [`Reads::view`] tells it before the read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct View {
    /// Counts the moments of the run. A read that was sent before the latest one may be older than that moment.
    moment: u64,
    /// The number of reads that were answered before.
    answers: usize,
    /// The time of the snapshot to which the run is pinned. 0: it reads the present.
    pub at: Version,
}

/// What a verify proves if it succeeds.
#[derive(Debug)]
pub struct Claim {
    checks: usize,
    seen: Times,
}

/// The kind of a check.
#[derive(Clone, Copy, Debug)]
enum Check {
    Row,
    Range,
}

/// The rows and ranges that a run has read.
#[derive(Debug, Default)]
pub struct Reads {
    rows: Vec<v1::RowCheck>,
    ranges: Vec<v1::RangeCheck>,
    /// The first checks, in the order of their arrival, that held at the moment of the run.
    proved_checks: usize,
    view: View,
    /// Times from before the moment of the run.
    proved: Times,
    /// The latest times of all reads.
    seen: Times,
    /// The checks in all verifies so far.
    checks_sent: usize,
    /// The check of the last read, if that read can be the next moment of the run.
    last_alone: Option<Check>,
}

impl Reads {
    /// How to send the next read.
    pub fn view(&self) -> View {
        self.view
    }

    /// The number of rows and ranges.
    pub fn checks(&self) -> usize {
        self.rows.len() + self.ranges.len()
    }

    /// Adds the answer to a read of one row.
    pub fn add_row(&mut self, sent: View, keyspace: &str, key: &Bytes, reply: &v1::GetReply) -> Result<(), Error> {
        let read = reply.read.as_ref().ok_or_else(mismatched)?;
        let time = self.note_time(sent, read)?;
        let (must, read_at) = match &reply.row {
            Some(row) => (Must::Version(row.version), 0),
            None => (Must::Absent(true), time),
        };
        let is_unchanged = self.is_before_moment(read, reply.row.as_ref().map_or(time, |row| row.version));
        let before = self.checks();
        let condition = Some(v1::Condition { must: Some(must) });
        self.rows.push(v1::RowCheck { keyspace: keyspace.to_owned(), key: key.clone(), condition, read_at });
        self.note_answer(sent, Some(Check::Row));
        self.judge(sent, before, is_unchanged);
        Ok(())
    }

    /// Adds a page of a range. It has a check and a read for each answer of a partition.
    pub fn add_page(&mut self, sent: View, checks: Vec<v1::RangeCheck>, reads: &[v1::ReadInfo]) -> Result<(), Error> {
        let mut is_unchanged = true;
        for read in reads {
            let time = self.note_time(sent, read)?;
            is_unchanged &= self.is_before_moment(read, time);
        }
        let before = self.checks();
        for mut check in checks {
            if sent.at != 0 {
                check.read_at = sent.at;
            }
            self.ranges.push(check);
        }
        let is_one_answer = reads.len() == 1 && self.checks() == before + 1;
        self.note_answer(sent, is_one_answer.then_some(Check::Range));
        self.judge(sent, before, is_unchanged);
        Ok(())
    }

    /// Counts an answer. `single` is its check, if it has one check from one partition.
    fn note_answer(&mut self, sent: View, single: Option<Check>) {
        let follows_all = sent.answers == self.view.answers || planted(Bug::VerifySkipsConcurrentRead);
        self.last_alone = single.filter(|_| follows_all && sent.at == 0);
        self.view.answers += 1;
    }

    /// Notes the time of the partition that was read. Returns the time of the rows.
    fn note_time(&mut self, sent: View, read: &v1::ReadInfo) -> Result<Version, Error> {
        if sent.at != 0 {
            return Ok(sent.at);
        }
        let time = time_of(read)?;
        if !read.has_locks {
            let seen = self.seen.entry(partition_of(read)).or_default();
            *seen = time.max(*seen);
        }
        Ok(time)
    }

    /// Whether the partition of this read had reached `time` before the moment of the run.
    fn is_before_moment(&self, read: &v1::ReadInfo, time: Version) -> bool {
        self.proved.get(&partition_of(read)).is_some_and(|proved| time <= *proved)
    }

    /// Decides whether the checks after the first `before` are proved.
    fn judge(&mut self, sent: View, before: usize, is_unchanged: bool) {
        // A verify may be under way. It would move the moment without these checks.
        if self.proved_checks < before || sent.moment != self.view.moment || sent.at != self.view.at {
            return;
        }
        if sent.at != 0 || is_unchanged {
            self.proved_checks = self.checks();
        } else if self.checks() == 1 {
            self.confirm(Claim { checks: 1, seen: self.seen.clone() });
        }
    }

    /// Whether the first `checks` rows and ranges were valid at one moment.
    pub fn are_proved(&self, checks: usize) -> bool {
        checks <= self.proved_checks
    }

    /// Whether all rows and ranges were valid at one moment.
    pub fn are_of_one_moment(&self) -> bool {
        self.are_proved(self.checks())
    }

    /// Whether the verifies have cost so much that the run should be pinned.
    pub fn are_verifies_costly(&self) -> bool {
        self.checks_sent > CHECKS_FREE + CHECKS_PER_READ * self.checks()
    }

    /// Returns the request of a verify, and what its success proves.
    pub fn begin_verify(&mut self) -> (v1::TransactRequest, Claim) {
        let (mut request, claim) = self.begin_full_verify();
        match self.last_alone.filter(|_| self.are_checks_lasting()) {
            Some(_) if !request.checks.is_empty() && planted(Bug::VerifySkipsEarlierRead) => {
                drop(request.checks.remove(0))
            }
            Some(Check::Row) => drop(request.checks.pop()),
            Some(Check::Range) => drop(request.ranges.pop()),
            None => {}
        }
        (request, claim)
    }

    /// Whether no check can fail and then hold again. That of an absent row or a range needs the time of its read for this,
    /// and a partition that was never written has none.
    fn are_checks_lasting(&self) -> bool {
        let absent = Some(v1::Condition { must: Some(Must::Absent(true)) });
        self.rows.iter().all(|row| row.read_at != 0 || row.condition != absent)
            && self.ranges.iter().all(|range| range.read_at != 0)
    }

    /// As [`Self::begin_verify`], and leaves out no read. [`Self::pin`] needs this: the snapshot is later than the last read.
    pub fn begin_full_verify(&mut self) -> (v1::TransactRequest, Claim) {
        self.checks_sent += self.checks();
        (self.to_request(), Claim { checks: self.checks(), seen: self.seen.clone() })
    }

    /// Notes that a verify has succeeded. The times in its answer prove nothing: the partitions answer at different moments.
    pub fn confirm(&mut self, claim: Claim) {
        self.proved_checks = claim.checks;
        self.proved = claim.seen;
        self.view = View { moment: self.view.moment + 1, at: 0, ..self.view };
    }

    /// Notes that a verify has succeeded which began after a snapshot, of reads that were made before it. So they held at the
    /// time of the snapshot, which is the moment of the run from now on.
    pub fn pin(&mut self, claim: Claim, at: Version) {
        self.confirm(Claim { seen: Times::new(), ..claim });
        self.view.at = at;
    }

    /// Reads the present again. The next read needs a verify.
    pub fn unpin(&mut self) {
        self.view.at = 0;
    }

    /// The request that checks everything.
    pub fn to_request(&self) -> v1::TransactRequest {
        v1::TransactRequest { checks: self.rows.clone(), ranges: self.ranges.clone(), ..Default::default() }
    }
}

fn partition_of(read: &v1::ReadInfo) -> (u64, u64) {
    (read.partition, read.epoch.as_ref().map_or(0, |epoch| epoch.bounds))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::token::{Seen, SessionToken};
    use meridian_base::key::PartitionId;

    fn at(partition: u64, version: Version) -> v1::ReadInfo {
        let session_token = SessionToken::of(PartitionId(partition), Seen { index: 1, version }).encode();
        v1::ReadInfo { partition, session_token, ..Default::default() }
    }

    /// Adds a row, which is absent if its version is 0. Returns whether it is proved.
    fn add_as(reads: &mut Reads, sent: View, version: Version, read: v1::ReadInfo) -> bool {
        let row = (version > 0).then(|| v1::Row { version, ..Default::default() });
        let reply = v1::GetReply { found: row.is_some(), row, read: Some(read) };
        reads.add_row(sent, "k", &Bytes::new(), &reply).unwrap();
        reads.are_of_one_moment()
    }

    fn add(reads: &mut Reads, version: Version, read: v1::ReadInfo) -> bool {
        add_as(reads, reads.view(), version, read)
    }

    fn add_page(reads: &mut Reads, infos: &[v1::ReadInfo]) -> bool {
        let checks = infos.iter().map(|read| v1::RangeCheck { read_at: time_of(read).unwrap(), ..Default::default() });
        reads.add_page(reads.view(), checks.collect(), infos).unwrap();
        reads.are_of_one_moment()
    }

    fn verify(reads: &mut Reads) {
        let (_, claim) = reads.begin_verify();
        reads.confirm(claim);
    }

    /// A run that has read one row of partition 1 at the time 9.
    fn begun() -> Reads {
        let mut reads = Reads::default();
        assert!(add(&mut reads, 5, at(1, 9)));
        reads
    }

    #[test]
    fn a_read_is_proved_only_by_an_earlier_time_of_its_own_partition() {
        let merged = v1::ReadInfo { epoch: Some(v1::Epoch { bounds: 2, members: 0 }), ..at(1, 20) };
        assert!(add(&mut begun(), 9, at(1, 20)));
        assert!(!add(&mut begun(), 10, at(1, 20)), "it was written after the first read");
        assert!(!add(&mut begun(), 1, at(2, 2)), "the clock of this partition may be behind");
        assert!(!add(&mut begun(), 1, merged), "it may come from another partition");
        assert!(add(&mut begun(), 0, at(1, 9)));
        assert!(!add(&mut begun(), 0, at(1, 10)), "it may have been deleted after the first read");
        assert!(add_page(&mut begun(), &[at(1, 9)]));
        assert!(!add_page(&mut begun(), &[at(1, 10), at(1, 9)]));
        assert!(add_page(&mut Reads::default(), &[at(1, 9)]));
        assert!(!add_page(&mut Reads::default(), &[at(1, 9), at(2, 9)]));
    }

    #[test]
    fn a_proved_read_does_not_move_the_moment_and_a_verify_does() {
        let mut reads = begun();
        assert!(add(&mut reads, 5, at(1, 20)));
        assert!(!add(&mut reads, 15, at(1, 20)));
        assert!(!add(&mut reads, 1, at(2, 7)));
        verify(&mut reads);
        assert!(reads.are_of_one_moment());
        assert!(add(&mut reads, 20, at(1, 30)) && add(&mut reads, 7, at(2, 30)));
        assert!(!add(&mut reads, 8, at(2, 30)));
    }

    #[test]
    fn the_time_of_a_partition_with_locks_proves_nothing() {
        let locked = v1::ReadInfo { has_locks: true, ..at(1, 9) };
        let mut reads = Reads::default();
        assert!(add(&mut reads, 5, locked.clone()));
        assert!(!add(&mut reads, 5, at(1, 9)));
        assert!(add(&mut begun(), 5, locked), "these locks came after the first read");
    }

    #[test]
    fn a_read_that_overlaps_a_new_moment_needs_a_verify() {
        let mut reads = Reads::default();
        let sent = reads.view();
        assert!(add_as(&mut reads, sent, 9, at(1, 9)));
        assert!(!add_as(&mut reads, sent, 5, at(1, 8)), "the write at 9 may have changed this row, too");

        let (_, claim) = reads.begin_verify();
        assert!(!add(&mut reads, 5, at(1, 30)));
        reads.confirm(claim);
        assert!(reads.are_proved(2) && !reads.are_proved(3), "the verify did not have the third row");
        assert_eq!(reads.proved, Times::from([((1, 0), 9)]));
    }

    #[test]
    fn a_pinned_run_verifies_nothing_and_its_checks_have_the_time_of_the_snapshot() {
        let mut reads = begun();
        let (_, claim) = reads.begin_full_verify();
        reads.pin(claim, 12);
        assert!(add(&mut reads, 0, at(2, 40)) && add_page(&mut reads, &[at(1, 40), at(3, 40)]));
        let request = reads.to_request();
        assert_eq!([request.checks[1].read_at, request.ranges[0].read_at, request.ranges[1].read_at], [12; 3]);
        reads.unpin();
        assert!(!add(&mut reads, 5, at(1, 40)));
    }

    #[test]
    fn verifies_become_costly_after_a_linear_number_of_checks() {
        let mut reads = begun();
        while !reads.are_verifies_costly() {
            let now = 10 + reads.checks() as u64;
            assert!(!add(&mut reads, now, at(1, now)));
            verify(&mut reads);
        }
        assert_eq!(reads.checks(), 49);
    }

    /// The numbers of rows and of ranges in the next verify.
    fn verified(reads: &mut Reads) -> (usize, usize) {
        let (request, _) = reads.begin_verify();
        (request.checks.len(), request.ranges.len())
    }

    #[test]
    fn a_verify_leaves_out_the_last_read_if_that_is_one_answer_after_all_others() {
        let mut reads = begun();
        add(&mut reads, 7, at(2, 9));
        assert_eq!(reads.begin_verify().0.checks, begun().to_request().checks);
        assert_eq!(reads.begin_full_verify().0.checks.len(), 2);
        add_page(&mut reads, &[at(3, 9)]);
        assert_eq!(verified(&mut reads), (2, 0));
        add_page(&mut reads, &[at(4, 9), at(5, 9)]);
        assert_eq!(verified(&mut reads), (2, 3), "two partitions answer at two moments");
        let sent = reads.view();
        add_as(&mut reads, sent, 7, at(6, 9));
        add_as(&mut reads, sent, 7, at(7, 9));
        assert_eq!(verified(&mut reads), (4, 3), "the last answer may be the older one");
    }

    #[test]
    fn a_verify_leaves_out_nothing_if_a_row_could_come_and_go_unnoticed() {
        for (time, rows) in [(0, 2), (9, 1)] {
            let mut reads = Reads::default();
            add(&mut reads, 0, at(1, time));
            add(&mut reads, 7, at(2, 9));
            assert_eq!(verified(&mut reads), (rows, 0));
        }
    }
}
