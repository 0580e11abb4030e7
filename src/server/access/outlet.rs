//! The one way out for answers with rows.
//!
//! Three rules hold for each answer, whichever path has made it:
//!
//! 1. Its sender must still have the rights with which the request was admitted.
//! 2. A failure is counted for the console.
//! 3. Its bytes count in the node's budget until the connection has sent them.
//!
//! Only this module can make an [`Outgoing`], and responses and pipelines take nothing else. So a new path that skips a rule
//! does not compile. The stores of etcd's API count an answer while it grows, and use only the first two rules from here.

use super::{Sender, rights_on};
use crate::{Process, Responder};
use bytes::{Buf as _, Bytes};
use meridian_base::error::{Error, ErrorKind, Outcome};
use meridian_node::{Node, ResponseBudget};
use meridian_proto::{
    batch::{self, Items},
    frame::PREFIX_BYTES,
    op::{self, Answer, Op},
};
use meridian_service::{SharedCheck, forwarding::reply_of, request_counts::is_redirection};
use std::sync::Arc;
use tokio::time::Instant;

/// The capacity with which [`QuickAnswers`] begin: enough for a small row.
const FIRST_BYTES: usize = 512;

/// Applies the rules to the answers for one sender.
#[derive(Clone, Copy)]
pub(crate) struct Outlet<'a> {
    process: &'a Process,
    sender: &'a Sender,
}

/// An answer that its sender may see.
pub(crate) struct Permitted<T>(T);

/// The bytes of permitted answers, which count in a budget.
#[derive(Default)]
pub(crate) struct Outgoing<T>(T);

impl<T> Permitted<T> {
    /// For an answer that this node works on before it encodes it. It must pass the outlet again.
    pub(crate) fn into_inner(self) -> T {
        self.0
    }

    /// Encodes the answer as one piece.
    pub(crate) fn encode(self, process: &Process, encode: impl FnOnce(T) -> Bytes) -> Outgoing<Bytes> {
        Outgoing(process.count_answer(encode(self.0)))
    }

    /// Encodes a page without copying its rows, which count since they were packed.
    pub(crate) fn encode_page(self, encode: impl FnOnce(T) -> Vec<Bytes>) -> Outgoing<Vec<Bytes>> {
        Outgoing(encode(self.0))
    }
}

impl<T> std::ops::Deref for Permitted<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> Outgoing<T> {
    pub(crate) fn into_inner(self) -> T {
        self.0
    }
}

impl Outgoing<Bytes> {
    pub(crate) fn into_pieces(self) -> Outgoing<Vec<Bytes>> {
        Outgoing(vec![self.0])
    }
}

impl Process {
    pub(crate) const fn outlet<'a>(&'a self, sender: &'a Sender) -> Outlet<'a> {
        Outlet { process: self, sender }
    }

    /// Returns the same bytes, which count in the node's budget until they are sent. A copy of an answer needs this again.
    pub(crate) fn count_answer(&self, bytes: Bytes) -> Bytes {
        match &*self.running.load() {
            Some(running) => running.responder.node().response_budget().count(bytes),
            None => bytes,
        }
    }

    /// Counts a request of a client that has failed, for the console.
    pub(crate) fn count_failure(&self, kind: &'static str) {
        if let Some(running) = &*self.running.load() {
            running.responder.request_counts().add_failure(kind);
        }
    }
}

impl Outlet<'_> {
    /// Checks that the sender has lost no right since its request was admitted. Call it after the rows were read.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`. If the sender has only lost some rights, an error after which the client sends its request
    /// again. It is then checked against the new rights. A write may have been applied.
    #[inline]
    pub(crate) fn check_rights(self, node: &Node, is_write: bool) -> Result<(), Error> {
        if self.sender.is_current(node) { Ok(()) } else { self.check_changed_rights(node, is_write) }
    }

    #[cold]
    fn check_changed_rights(self, node: &Node, is_write: bool) -> Result<(), Error> {
        let error = match rights_on(node, &self.sender.proof, self.sender.is_trusted).0 {
            super::Rights::Refused(error) => self.process.refuse(self.sender, *error, false),
            now if now.include(&self.sender.rights) => return Ok(()),
            _ => {
                let kind = if is_write { ErrorKind::OutcomeUnknown } else { ErrorKind::Unreachable };
                Error::new(kind, "the rights of this user have changed since the request came: send it again")
            }
        };
        Err(Error { outcome: is_write.then_some(Outcome::Unknown), ..error })
    }

    /// Counts a failure, and returns it. A redirection happens in a healthy cluster, too, and does not count.
    pub(crate) fn fail(self, error: Error) -> Error {
        if !is_redirection(error.kind()) {
            self.process.count_failure(error.kind().as_str());
        }
        error
    }

    /// Lets the answer to a call pass.
    pub(crate) fn pass<T>(self, node: &Node, answer: Result<T, Error>, is_write: bool) -> Result<Permitted<T>, Error> {
        let checked = answer.and_then(|answer| self.check_rights(node, is_write).map(|()| answer));
        checked.map(Permitted).map_err(|error| self.fail(error))
    }

    /// Lets a message of a stream pass. The stream goes on for as long as its sender may make this read.
    pub(crate) fn pass_next<T>(self, read: &Op, message: Result<T, Error>) -> Result<Permitted<T>, Error> {
        let checked = self.process.check_rows(&self.sender.now(self.process), Some(read), false);
        checked.and(message).map(Permitted).map_err(|error| self.fail(error))
    }

    /// Lets the reply to a request of a pipeline pass, or replaces it by an error.
    #[inline]
    pub(crate) fn pass_reply(self, node: &Node, reply: op::Reply, is_write: bool) -> Permitted<op::Reply> {
        if let Some(Answer::Error(error)) = &reply.result {
            self.fail(error.clone().into());
        } else if let Err(error) = self.check_rights(node, is_write) {
            return self.refuse(reply.id, error);
        }
        Permitted(reply)
    }

    /// The reply to a request of a pipeline that has failed.
    pub(crate) fn refuse(self, id: u64, error: Error) -> Permitted<op::Reply> {
        Permitted(reply_of(id, Err(self.fail(error))))
    }
}

/// The replies for one message of a pipeline.
#[derive(Default)]
pub(crate) struct Replies(Items);

impl Replies {
    /// As [`Items::new`].
    pub(crate) fn new(has_plain_pages: bool) -> Self {
        Self(Items::new(has_plain_pages))
    }

    pub(crate) fn push(&mut self, reply: Permitted<op::Reply>) {
        self.0.push(reply.0);
    }

    pub(crate) fn bytes(&self) -> usize {
        self.0.bytes()
    }

    /// The pieces of the message. A process that is no node has no budget, and answers only with errors.
    pub(crate) fn finish(self, budget: Option<&Arc<ResponseBudget>>) -> Outgoing<Vec<Bytes>> {
        Outgoing(self.0.finish(|written| match budget {
            Some(budget) => budget.count(written),
            None => written,
        }))
    }
}

/// Replies of a pipeline that did not wait. They are encoded at once, after space for the prefix of their message.
#[derive(Default)]
pub(crate) struct QuickAnswers(Vec<u8>);

impl QuickAnswers {
    pub(crate) const fn bytes(&self) -> usize {
        self.0.len().saturating_sub(PREFIX_BYTES)
    }

    /// As [`Responder::read_at_once`], and removes the answered requests. Answers none if rights have changed meanwhile: the
    /// path for requests that wait then finds out how.
    pub(crate) fn read(
        &mut self,
        responder: &Responder,
        sender: &Sender,
        requests: &mut Vec<op::Request>,
        began: Instant,
        check: Option<&SharedCheck>,
    ) -> usize {
        let message = self.message();
        let start = message.len();
        let answered = responder.read_at_once(requests, began, check, message);
        if !sender.is_current(responder.node()) {
            message.truncate(start);
            return 0;
        }

        requests.drain(..answered);
        answered
    }

    pub(crate) fn refuse(&mut self, outlet: Outlet<'_>, id: u64, error: Error) {
        batch::put_answer(self.message(), id, Answer::Error((&outlet.fail(error)).into()), false);
    }

    /// Takes the replies as a whole message. `None`: there are none.
    pub(crate) fn take_message(&mut self, process: &Process) -> Option<Outgoing<Bytes>> {
        let length = self.bytes();
        let mut message = std::mem::take(&mut self.0);
        if length == 0 {
            return None;
        }

        message[1..PREFIX_BYTES].copy_from_slice(&(length as u32).to_be_bytes());
        Some(Outgoing(process.count_answer(message.into())))
    }

    /// The replies as a piece of a message.
    pub(crate) fn into_piece(mut self, budget: &Arc<ResponseBudget>) -> Outgoing<Vec<Bytes>> {
        let mut piece = Bytes::from(std::mem::take(self.message()));
        piece.advance(PREFIX_BYTES);
        Outgoing(vec![budget.count(piece)])
    }

    fn message(&mut self) -> &mut Vec<u8> {
        if self.0.is_empty() {
            self.0.reserve(FIRST_BYTES);
            self.0.extend_from_slice(&[0; PREFIX_BYTES]);
        }
        &mut self.0
    }
}
