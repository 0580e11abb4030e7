//! Sends many requests at once. They are queued together, so they share their messages, and the node executes them together.

use super::{Answer, Pipeline, Queued, RemoveOnDrop, unreachable};
use crate::router::reminder;
use meridian_base::error::{Error, Outcome};
use meridian_proto::op;
use std::sync::Arc;
use tokio::time::Instant;

/// The slots of a bundle. They are free again when its last request has ended.
#[derive(Debug)]
struct Slots {
    pipeline: Arc<Pipeline>,
    count: usize,
}

impl Drop for Slots {
    fn drop(&mut self) {
        self.pipeline.shared.slots.add_permits(self.count);
    }
}

/// A request of a bundle that is under way. Dropping it gives up the request.
#[derive(Debug)]
pub(crate) struct Sent {
    slots: Arc<Slots>,
    /// `None` once it was answered.
    id: Option<u64>,
    answer: reminder::Receiver<Answer>,
}

impl Sent {
    /// Waits for the answer, as [`Pipeline::send`] does.
    pub(crate) async fn reply(mut self) -> Result<op::Reply, Error> {
        let answer = (&mut self.answer).await;
        // The sender of the answer has already removed the request.
        self.id = None;
        let pipeline = &self.slots.pipeline;
        let dropped = || unreachable(&pipeline.address, "the connection was dropped").outcome(Outcome::Unknown);
        pipeline.read_reply(answer.ok_or_else(dropped)??)
    }
}

impl Drop for Sent {
    fn drop(&mut self) {
        drop(RemoveOnDrop { shared: &self.slots.pipeline.shared, id: self.id });
    }
}

impl Pipeline {
    /// Queues all requests, or none if there is no room for all of them or the connection has just been lost.
    pub(crate) fn send_bundle(self: Arc<Self>, bodies: Vec<Vec<u8>>, deadline: Instant) -> Option<Vec<Sent>> {
        let count = bodies.len();
        let places = self.queue.try_reserve_many(count).ok()?;
        self.shared.slots.try_acquire_many(u32::try_from(count).ok()?).ok()?.forget();
        let slots = Arc::new(Slots { pipeline: Arc::clone(&self), count });
        let mut sent = Vec::with_capacity(count);
        let mut queued = Vec::with_capacity(count);
        let mut state = self.shared.state.lock();
        if state.refusal().is_some() {
            return None;
        }
        for body in bodies {
            let bytes = body.len();
            let (id, answer) = self.shared.add(&mut state, body, deadline);
            queued.push(Queued { id, bytes });
            sent.push(Sent { slots: Arc::clone(&slots), id: Some(id), answer });
        }
        drop(state);
        places.zip(queued).for_each(|(place, request)| place.send(request));
        Some(sent)
    }
}
