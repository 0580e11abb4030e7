//! The requests of a pipeline that wait for their answers.

use super::{IN_FLIGHT_MAX, is_denied};
use crate::router::reminder;
use meridian_base::error::{Error, Outcome};
use meridian_proto::batch::Part;
use slab::Slab;
use tokio::time::Instant;

/// The requests that have no answer yet.
///
/// The id of a request is its index in `requests` plus a multiple of [`IN_FLIGHT_MAX`]. An index is used again after
/// the answer, an id never. So an answer that comes after its request has ended finds nothing, instead of the next
/// request at that index.
#[derive(Debug, Default)]
pub(super) struct PendingRequests {
    pub(super) requests: Slab<Pending>,
    /// Ids given so far.
    ids: u64,
}

impl PendingRequests {
    pub(super) fn add(&mut self, body: Vec<u8>, deadline: Instant, answer: reminder::Sender<Answer>) -> u64 {
        self.ids += 1;
        let entry = self.requests.vacant_entry();
        assert!(entry.key() < IN_FLIGHT_MAX, "each request holds a slot, and there are no more slots than that");
        let id = self.ids * IN_FLIGHT_MAX as u64 + entry.key() as u64;
        entry.insert(Pending { id, unsent: Some(body), looks: 0, deadline, answer });
        id
    }

    /// Reminds the requests that were new at the last call.
    pub(super) fn remind(&mut self) {
        for (_, request) in &mut self.requests {
            request.looks = request.looks.saturating_add(1);
            if request.looks == 2 {
                request.answer.remind();
            }
        }
    }

    pub(super) fn find(&mut self, id: u64) -> Option<&mut Pending> {
        self.requests.get_mut(index_of(id)).filter(|pending| pending.id == id)
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<Pending> {
        self.find(id)?;
        Some(self.requests.remove(index_of(id)))
    }
}

pub(super) const fn index_of(id: u64) -> usize {
    id as usize % IN_FLIGHT_MAX
}

#[derive(Debug)]
pub(super) struct Pending {
    id: u64,
    /// The body, until it is sent. In the queue, it would outlive its caller for as long as the node is frozen.
    pub(super) unsent: Option<Vec<u8>>,
    /// How often [`PendingRequests::remind`] has seen it.
    looks: u8,
    pub(super) deadline: Instant,
    pub(super) answer: reminder::Sender<Answer>,
}

/// The bytes of a reply, or why there is none.
pub(super) type Answer = Result<Part, Error>;

impl Pending {
    /// Fails the request. The outcome is `Unknown` if a node may have executed it, else `NotApplied`. A node that refuses
    /// the user of a pipeline does not read its requests.
    pub(super) fn fail(self, error: Error) {
        let outcome = if self.unsent.is_none() && !is_denied(&error) { Outcome::Unknown } else { Outcome::NotApplied };
        self.answer.send(Err(error.outcome(outcome)));
    }
}
