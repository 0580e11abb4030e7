//! Decides how far a replica purges its log. It is pure.
//!
//! The log is purged up to the stored snapshot, except for entries that another member lacks. So a group whose members have all
//! entries keeps none. A member that lacks more than `log_bytes_max` and more than the rows gets a snapshot instead.
//!
//! The leader knows what each member has. A follower may become the leader while a member is away, so it keeps the same entries,
//! but has to guess which:
//!
//! | a follower assumes that all members have | when |
//! |---|---|
//! | all entries | the group sleeps |
//! | the entries that are ten seconds old, and those before the last `log_keep_bytes` | no member was absent lately |
//! | no more than it assumed before | a member is absent, or has just returned |
//!
//! A wrong guess costs a transfer, and nothing else.

use crate::replica::snapshot_rule::Room;

/// A follower's guess of the index up to which all members have the log.
#[derive(Default)]
pub(crate) struct Guess {
    pub(super) index: u64,
    /// The applied index at the last two rounds, the older one first.
    applied: [u64; 2],
}

impl Guess {
    /// Whether the replica has applied nothing since the last round but one.
    pub(super) fn is_idle(&self, applied: u64) -> bool {
        self.applied == [applied; 2]
    }

    /// To be called every five seconds.
    pub(super) fn next_round(&mut self, applied: u64, is_asleep: bool, is_any_absent: bool) {
        if is_asleep {
            self.index = applied;
        } else if !is_any_absent {
            self.index = self.index.max(self.applied[0]);
        }
        self.applied = [self.applied[1], applied];
    }
}

/// What a replica knows of another member.
#[derive(Clone, Copy, Debug)]
pub(super) enum Member {
    /// It has the log up to this index.
    Has(u64),
    /// It has at least the log up to this index, and perhaps more.
    MayHaveOnly(u64),
    /// It has the log up to this index, and is sent no more because its disk is full.
    Withheld(u64),
    /// It gets the snapshot at this index, or has caught up to this index after one.
    Receives(u64),
}

/// Places in a log, as indexes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Marks {
    pub(super) purged: u64,
    /// Before the last `log_keep_bytes`.
    pub(super) near: u64,
    /// A member that has less than this gets a snapshot.
    pub(super) far: u64,
    pub(super) snapshot: u64,
}

/// The index up to which a log is purged.
pub(super) fn purge_upto(marks: Marks, room: Room, members: impl IntoIterator<Item = Member>) -> u64 {
    let needs_after = |member| match member {
        Member::Receives(index) if room == Room::Enough => index,
        Member::Has(index) | Member::Withheld(index) | Member::Receives(index) if index < marks.purged => u64::MAX,
        Member::Withheld(index) => index.max(marks.near),
        Member::Has(index) | Member::MayHaveOnly(index) | Member::Receives(index) => {
            if index.max(marks.purged) >= marks.far { index } else { marks.near }
        }
    };
    members.into_iter().map(needs_after).fold(marks.snapshot, u64::min)
}

#[cfg(test)]
mod tests {
    use super::{Member::*, *};

    #[test]
    fn a_log_keeps_what_a_member_can_use() {
        let marks = Marks { purged: 100, far: 300, near: 800, snapshot: 900 };
        let cases: [(&str, Room, &[Member], u64); 11] = [
            ("alone", Room::Enough, &[], 900),
            ("all have everything", Room::Enough, &[Has(950), Has(900)], 900),
            ("a short absence", Room::Enough, &[Has(950), Has(400)], 400),
            ("too far behind", Room::Enough, &[Has(200)], 800),
            ("the other one is not too far behind", Room::Enough, &[Has(200), Has(500)], 500),
            ("it needs a snapshot anyway", Room::Enough, &[Has(50)], 900),
            ("a guess", Room::Enough, &[MayHaveOnly(400)], 400),
            ("its disk is full", Room::Enough, &[Withheld(400)], 800),
            ("a transfer", Room::Enough, &[Receives(200)], 200),
            ("a transfer on a scarce disk", Room::Scarce, &[Receives(200)], 800),
            ("a short transfer on a scarce disk", Room::Scarce, &[Receives(400)], 400),
        ];
        for (name, room, members, expected) in cases {
            assert_eq!(purge_upto(marks, room, members.iter().copied()), expected, "{name}");
        }
        let short = Marks { far: 100, ..marks };
        assert_eq!(purge_upto(short, Room::Enough, [MayHaveOnly(0)]), 0, "a new leader has not heard of it");
    }

    #[test]
    fn a_guess_follows_two_rounds_late_unless_a_member_is_absent() {
        let mut guess = Guess::default();
        let rounds = [(10, false), (20, false), (30, false), (40, true), (50, true), (60, false)];
        let guessed = rounds.map(|(applied, is_any_absent)| {
            guess.next_round(applied, false, is_any_absent);
            guess.index
        });
        assert_eq!(guessed, [0, 0, 10, 10, 10, 40]);
        guess.next_round(70, true, false);
        assert_eq!(guess.index, 70);
    }
}
