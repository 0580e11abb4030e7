//! The two halves of [asking voters](super::leadership_check): a leader notes its read index without any wait, and then the notes
//! of many groups are confirmed together.

use crate::{
    network::messages::Address,
    reads::{leadership_check::Leader, shared_checks::Question},
    types::{LogId, Vote},
};
use meridian_base::{invariant, key::Replica};
use std::sync::Arc;

/// A read index that holds only once voters have confirmed it.
pub struct NotedIndex {
    leader: Arc<Leader>,
    at: LogId,
    vote: Vote,
    voters: Vec<Replica>,
}

impl Leader {
    /// The index that was committed when the call began. `None` if not all voters that were asked said yes in time.
    pub(crate) async fn ask_voters(self: &Arc<Self>) -> Option<LogId> {
        let notes = [self.note_index()?];
        NotedIndex::confirm_all(&notes).await[0].map(|_| notes[0].at)
    }

    /// The first half of [`Self::ask_voters`].
    pub(crate) fn note_index(self: &Arc<Self>) -> Option<NotedIndex> {
        let (vote, voters) = self.voters_to_ask()?;
        let at = LogId::new(vote.leader_id, self.seen_index());
        (self.log.vote() == Some(vote)).then(|| NotedIndex { leader: Arc::clone(self), at, vote, voters })
    }
}

impl NotedIndex {
    /// Whether the same nodes must confirm both. Only such notes share a wait, so that a slow node delays only its own groups.
    #[must_use]
    pub fn has_same_voters(&self, other: &Self) -> bool {
        self.voters.iter().map(|voter| voter.node).eq(other.voters.iter().map(|voter| voter.node))
    }

    /// Asks the voters of notes that [have the same ones](Self::has_same_voters). Returns the index of each note that all have
    /// confirmed in time.
    pub async fn confirm_all(notes: &[Self]) -> Vec<Option<u64>> {
        let Some(first) = notes.first() else { return Vec::new() };
        invariant!(notes.iter().all(|note| note.has_same_voters(first)), "a question goes to the node of its voter");
        let ask = |(place, voter): (usize, &Replica)| {
            first.leader.checks.ask(voter.node, notes.iter().map(|note| note.question(place)).collect())
        };
        let asked: Vec<_> = first.voters.iter().enumerate().map(ask).collect();

        let mut indexes: Vec<_> = notes.iter().map(|note| Some(note.at.index)).collect();
        for (place, answers) in asked.into_iter().enumerate() {
            let answers = answers.await.unwrap_or_default();
            for (at, note) in notes.iter().enumerate() {
                if answers.get(at) != Some(&true) && indexes[at].take().is_some() {
                    note.leader.network.fast_quorum.note_failure(note.voters[place].id);
                }
            }
            if indexes.iter().all(Option::is_none) {
                break;
            }
        }
        indexes
    }

    fn question(&self, voter: usize) -> Question {
        let address = Address { group: self.leader.network.group, from: self.leader.me.id, to: self.voters[voter].id };
        (address, self.vote)
    }
}

impl std::fmt::Debug for NotedIndex {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NotedIndex").field("at", &self.at).finish_non_exhaustive()
    }
}
