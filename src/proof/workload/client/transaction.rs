//! Transactions of a client: reads, then one request that checks them and writes. If a list has changed meanwhile, all of
//! it runs again, as the client library does it.

use super::{ATTEMPTS_MAX, Client, RETRY_PAUSE_MS, failure, is_retryable, text, wrong_reply};
use crate::{
    history::{Event, Kind, Served},
    operation::{Transaction, served, served_all},
};
use bytes::Bytes;
use meridian_base::error::{Error, Outcome, Reason};
use meridian_client::transaction_reads::Reads;
use meridian_proto::{
    op::{self, Answer},
    v1::{self, batch_item},
};
use rand::RngExt as _;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::{Instant, sleep};

/// The lists that a run has read.
type Lists = BTreeMap<String, Vec<String>>;

/// What a run has read, and the replicas that have answered.
#[derive(Default)]
struct Found {
    lists: Lists,
    served: Vec<Served>,
}

/// How one run ended.
enum Run {
    /// It took effect.
    Done(Found),
    /// A list had changed. Nothing was written.
    Changed,
    /// `maybe_applied`: its writes may have been made, or may still be.
    Failed { error: Error, maybe_applied: bool },
}

impl Client {
    pub(super) async fn transact(
        &mut self,
        transaction: &Transaction,
        mut gateway: usize,
        deadline: Instant,
        event: &mut Event,
    ) {
        let mut runs = 0;
        loop {
            runs += 1;
            event.attempts = (runs > 1).then_some(runs);
            event.node = self.gateways[gateway].node();
            let (error, maybe_applied) = match Box::pin(self.run_transaction(transaction, gateway, deadline)).await {
                Run::Done(found) => {
                    event.kind = Kind::Ok;
                    event.value = transaction.value(Some(&found.lists));
                    event.srv = served_all(found.served);
                    return;
                }
                Run::Changed => (Error::new(Reason::Overloaded, "a list changed each time"), false),
                Run::Failed { error, maybe_applied } => (error, maybe_applied),
            };
            let pause = Duration::from_millis(self.rng.random_range(RETRY_PAUSE_MS));
            let is_over = runs == ATTEMPTS_MAX || Instant::now() + pause >= deadline;
            if maybe_applied || is_over || !is_retryable(&error) {
                event.kind = if maybe_applied { Kind::Info } else { Kind::Fail };
                event.error = Some(failure(&error, !maybe_applied));
                return;
            }
            sleep(pause).await;
            gateway = self.draw_gateway();
        }
    }

    /// Runs a transaction once.
    async fn run_transaction(&mut self, transaction: &Transaction, gateway: usize, deadline: Instant) -> Run {
        let failed = |error| Run::Failed { error, maybe_applied: false };
        let (mut found, mut reads) = (Found::default(), Reads::default());
        for key in &transaction.read {
            let get =
                v1::GetRequest { keyspace: self.settings.keyspace.clone(), key: key.clone().into(), options: None };
            let request = op::Request { op: Some(op::Op::Get(get)), ..Default::default() };
            let reply = match self.gateways[gateway].execute(request, deadline).await {
                Ok(Answer::Get(reply)) => reply,
                Ok(_) => return failed(wrong_reply()),
                Err(error) => return failed(error),
            };
            if let Err(error) = reads.add_row(&self.settings.keyspace, &key.clone().into(), &reply) {
                return failed(error);
            }
            found.served.extend(reply.read.as_ref().map(|read| served(read, None)));
            let list = reply.row.map(|row| text(&row.value)).unwrap_or_default();
            found.lists.insert(key.clone(), list.split_whitespace().map(str::to_owned).collect());
        }
        if transaction.append.is_empty() && reads.are_of_one_moment() {
            return Run::Done(found);
        }
        let mut end = reads.to_request();
        end.writes = transaction.append.iter().map(|(key, element)| self.append(key, element, &found.lists)).collect();
        let session = if self.keeps_write_session { self.next_write(gateway).await } else { None };
        let (can_retry, session) = (session.is_some(), session.map(|(_, session)| session));
        let transact = op::Transact { request: v1::TransactRequest { session, ..end }, ..Default::default() };
        let request = op::Request { op: Some(op::Op::Transact(transact)), ..Default::default() };
        let attempts = self.send(&request, can_retry, gateway, deadline).await;
        match attempts.reply {
            Ok(Answer::Transact(reply)) if reply.applied => Run::Done(found),
            Ok(Answer::Transact(_)) => Run::Changed,
            reply => {
                let error = reply.err().unwrap_or_else(wrong_reply);
                if matches!(error.reason, Reason::SessionExpired | Reason::SessionAhead | Reason::SequenceReused) {
                    self.write_session = None;
                }
                let maybe_applied = attempts.maybe_applied || error.outcome != Some(Outcome::NotApplied);
                Run::Failed { error, maybe_applied: maybe_applied && !transaction.append.is_empty() }
            }
        }
    }

    /// The write that appends an element to a list.
    fn append(&self, key: &str, element: &str, lists: &Lists) -> v1::KeyedItem {
        let before = lists.get(key).map(Vec::as_slice).unwrap_or_default();
        let value = [before, &[element.to_owned()]].concat().join(" ");
        let put = v1::PutRequest { key: Bytes::from(key.to_owned()), value: value.into(), ..Default::default() };
        let item = Some(v1::BatchItem { op: Some(batch_item::Op::Put(put)) });
        v1::KeyedItem { keyspace: self.settings.keyspace.clone(), item }
    }
}
