//! The workload `keyspaces`: drops and creates a keyspace while faults are installed, and uses it at once at every node.
//!
//! Each round drops the keyspace and creates it again, or begins with a new name. As soon as `create` has returned, each
//! node gets reads of a row of the dropped keyspace, and a put. `judge` then compares the answers with the promise in
//! CONSISTENCY.md.
//!
//! Invariant: a name is given up after a command with an unknown outcome, because that command may still be executed.

use super::{access::Access, api};
use futures_util::future::join_all;
use meridian_base::error::{Error, ErrorKind};
use meridian_client::{NODES_BEHIND_HEADER, channel::Channel};
use meridian_proto::{
    error_of,
    v1::{self, Consistency, admin_client::AdminClient, kv_client::KvClient},
};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Request, Response, Status};

/// The name on the command line, and that of the check in the report.
pub const NAME: &str = "keyspaces";

/// Keyspaces that get the same name, one after the other.
const GENERATIONS: u32 = 3;
/// Rounds that run without waiting for a fault.
const CALM_ROUNDS: usize = 2;
/// Pause between two rounds.
const PAUSE: Duration = Duration::from_millis(100);
/// Time limit of a command. A node waits up to 4 s for the others.
const COMMAND_MAX: Duration = Duration::from_secs(6);
/// Time limit of a read or a put.
const REQUEST_MAX: Duration = Duration::from_millis(2_500);
/// How long the nodes are asked for an acknowledged row, until one answers.
const READ_BACK_MAX: Duration = Duration::from_secs(10);

/// What one node has answered after `create` had returned.
#[derive(Default, Debug)]
struct Answers {
    /// Whether `create` has named the node as one that lacks the change.
    is_behind: bool,
    /// Whether a linearizable read has returned the row of the dropped keyspace.
    has_old_row: bool,
    /// The same for an eventual read.
    has_old_row_eventually: bool,
    /// Whether any request got `KEYSPACE_UNKNOWN`.
    is_unknown: bool,
    /// The key of its put, if that was acknowledged.
    acknowledged: Option<String>,
    /// Whether a later linearizable read has not found that key.
    is_lost: bool,
}

/// The promises that a round has broken, each with the index of the node. `None` if nothing is promised: the nodes that
/// `create` has named may be a quorum of the dropped keyspace.
fn judge(answers: &[Answers], replicas: u32) -> Option<Vec<(usize, &'static str)>> {
    if answers.iter().filter(|one| one.is_behind).count() > replicas as usize / 2 {
        return None;
    }
    let mut broken = Vec::new();
    for (index, one) in answers.iter().enumerate() {
        let promises = [
            (one.is_lost, "has acknowledged a put that is not in the new keyspace"),
            (one.has_old_row, "has answered a linearizable read with a row of the dropped keyspace"),
            (one.has_old_row_eventually && !one.is_behind, "has answered with a row of the dropped keyspace"),
            (one.is_unknown && !one.is_behind, "has answered KEYSPACE_UNKNOWN"),
        ];
        broken.extend(promises.into_iter().filter(|(is_broken, _)| *is_broken).map(|(_, what)| (index, what)));
    }
    Some(broken)
}

/// Runs the workload, and remembers its results.
#[derive(Debug)]
pub struct Keyspaces {
    access: Access,
    addresses: Vec<String>,
    replicas: u32,
    /// The number of rounds so far. It chooses the node that gets the commands.
    rounds: usize,
    /// Names that are no longer used, and whose keyspaces are not deleted yet.
    given_up: Vec<String>,
    /// Rounds that were judged, and in which a put was acknowledged.
    pub judged: u64,
    /// Broken promises.
    pub violations: Vec<String>,
}

impl Keyspaces {
    /// A workload for the nodes at these addresses, whose keyspaces have this many replicas.
    #[must_use]
    pub const fn new(access: Access, addresses: Vec<String>, replicas: u32) -> Self {
        Self { access, addresses, replicas, rounds: 0, given_up: Vec::new(), judged: 0, violations: Vec::new() }
    }

    /// Runs rounds whenever `is_wanted`, so that the cluster can become healthy between two faults. Never returns.
    pub async fn run<T>(&mut self, is_wanted: impl Fn() -> bool) -> T {
        loop {
            let name = format!("drill-{NAME}-{}", self.rounds);
            let mut old_key = None;
            for generation in 0..GENERATIONS {
                sleep(PAUSE).await;
                while self.rounds >= CALM_ROUNDS && !is_wanted() {
                    sleep(PAUSE).await;
                }
                self.rounds += 1;
                let Ok(behind) = self.renew(&name, generation > 0).await else { break };
                old_key = self.use_and_judge(&name, &behind, old_key).await;
                self.delete_given_up().await;
            }
            self.given_up.push(name);
        }
    }

    fn commander(&self) -> &str {
        &self.addresses[self.rounds % self.addresses.len()]
    }

    /// Creates the keyspace, after dropping it if it `exists`. Returns the addresses of the nodes that `create` has named.
    async fn renew(&self, name: &str, exists: bool) -> Result<BTreeSet<String>, Error> {
        let address = self.commander();
        if exists {
            self.drop_keyspace(name, false).await?;
        }
        let create = v1::CreateKeyspaceRequest { name: name.to_owned(), replicas: self.replicas, ..Default::default() };
        let send = async |channel, create| AdminClient::new(channel).create_keyspace(create).await;
        let created = self.call(address, COMMAND_MAX, create, send).await?;
        let Some(ids) = created.metadata().get(NODES_BEHIND_HEADER) else { return Ok(BTreeSet::new()) };
        let ids: Vec<&str> = ids.to_str().unwrap_or_default().split(',').collect();
        let status = api::status(&self.access, address).await.map_err(|why| Error::new(ErrorKind::Unreachable, why))?;
        let named = status.nodes.into_iter().filter(|node| ids.contains(&node.id.to_string().as_str()));
        Ok(named.map(|node| node.address).collect())
    }

    async fn drop_keyspace(&self, name: &str, now: bool) -> Result<(), Error> {
        let request = v1::DropKeyspaceRequest { name: name.to_owned(), now };
        let send = async |channel, request| AdminClient::new(channel).drop_keyspace(request).await;
        self.call(self.commander(), COMMAND_MAX, request, send).await.map(drop)
    }

    /// Deletes old keyspaces for good, so that the cluster does not grow.
    async fn delete_given_up(&mut self) {
        while let Some(name) = self.given_up.last()
            && self.drop_keyspace(name, true).await.is_ok()
        {
            self.given_up.pop();
        }
    }

    /// Uses the new keyspace at each node. `old_key` has a row in the dropped one. Returns a key with a row in the new one.
    async fn use_and_judge(
        &mut self,
        name: &str,
        behind: &BTreeSet<String>,
        old_key: Option<String>,
    ) -> Option<String> {
        let uses = self.addresses.iter().map(|address| self.use_at(address, name, old_key.as_deref()));
        let mut answers = join_all(uses).await;
        for (one, address) in answers.iter_mut().zip(&self.addresses) {
            one.is_behind = behind.contains(address);
            if let Some(key) = &one.acknowledged {
                one.is_lost = self.read_back(name, key, behind).await == Some(false);
            }
        }
        let new_key = answers.iter().find_map(|one| one.acknowledged.clone());
        if let Some(broken) = judge(&answers, self.replicas) {
            self.judged += u64::from(new_key.is_some());
            let describe =
                |(index, what)| format!("after `keyspace create {name}` had returned, n{} {what}", index + 1);
            self.violations.extend(broken.into_iter().map(describe));
        }
        new_key
    }

    async fn use_at(&self, address: &str, name: &str, old_key: Option<&str>) -> Answers {
        let old_key = old_key.unwrap_or("never written");
        let key = format!("{}/{address}", self.rounds);
        let put = v1::PutRequest { keyspace: name.to_owned(), key: key.clone().into(), ..Default::default() };
        let (strong, weak, put) = tokio::join!(
            self.has_row(address, name, old_key, Consistency::Linearizable),
            self.has_row(address, name, old_key, Consistency::Eventual),
            self.call(address, REQUEST_MAX, put, async |channel, put| KvClient::new(channel).put(put).await),
        );
        let errors = [strong.as_ref().err(), weak.as_ref().err(), put.as_ref().err()];
        let is_unknown = errors.into_iter().flatten().any(|error| error.kind() == ErrorKind::KeyspaceUnknown);
        Answers {
            is_unknown,
            has_old_row: strong.unwrap_or(false),
            has_old_row_eventually: weak.unwrap_or(false),
            acknowledged: put.is_ok_and(|reply| reply.get_ref().applied).then_some(key),
            ..Answers::default()
        }
    }

    /// Whether the keyspace has a row, according to the first node that answers and is not behind. `None`: none answers.
    async fn read_back(&self, name: &str, key: &str, behind: &BTreeSet<String>) -> Option<bool> {
        let until = Instant::now() + READ_BACK_MAX;
        // The node that has answered `create` is asked first.
        let addresses = self.addresses.iter().cycle().skip(self.rounds % self.addresses.len());
        for address in addresses.take_while(|_| Instant::now() < until) {
            if !behind.contains(address)
                && let Ok(has_row) = self.has_row(address, name, key, Consistency::Linearizable).await
            {
                return Some(has_row);
            }
            sleep(PAUSE).await;
        }
        None
    }

    async fn has_row(&self, address: &str, name: &str, key: &str, level: Consistency) -> Result<bool, Error> {
        let options = Some(v1::ReadOptions { consistency: level.into(), ..Default::default() });
        let get = v1::GetRequest { keyspace: name.to_owned(), key: key.to_owned().into(), options };
        let reply = self.call(address, REQUEST_MAX, get, async |channel, get| KvClient::new(channel).get(get).await);
        Ok(reply.await?.into_inner().row.is_some())
    }

    /// Sends a request to one node, on a new connection. Nothing is retried.
    async fn call<M, R>(
        &self,
        address: &str,
        patience: Duration,
        message: M,
        send: impl AsyncFnOnce(Channel, Request<M>) -> Result<Response<R>, Status>,
    ) -> Result<Response<R>, Error> {
        let mut request = Request::new(message);
        request.set_timeout(patience);
        let answer = async {
            let channel = self.access.connector().connect(address).await?;
            send(channel, request).await.map_err(|status| error_of(&status))
        };
        let late = |_| Err(Error::new(ErrorKind::DeadlineExceeded, format!("{address} gave no answer")));
        timeout(patience, answer).await.unwrap_or_else(late)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn broken_by(first: Answers) -> usize {
        judge(&[first, Answers::default(), Answers::default()], 3).unwrap().len()
    }

    #[test]
    fn a_node_that_create_has_named_may_be_stale_but_must_lose_no_write() {
        for is_behind in [false, true] {
            let node = || Answers { is_behind, ..Answers::default() };
            assert_eq!(broken_by(node()), 0);
            assert_eq!(broken_by(Answers { is_lost: true, ..node() }), 1);
            assert_eq!(broken_by(Answers { has_old_row: true, ..node() }), 1);
            assert_eq!(broken_by(Answers { has_old_row_eventually: true, ..node() }), usize::from(!is_behind));
            assert_eq!(broken_by(Answers { is_unknown: true, ..node() }), usize::from(!is_behind));
        }
    }

    #[test]
    fn nothing_is_promised_if_the_named_nodes_can_be_a_quorum() {
        let lost = || Answers { is_behind: true, is_lost: true, ..Answers::default() };
        let answers = [lost(), lost(), Answers::default(), Answers::default(), Answers::default()];
        assert_eq!(judge(&answers, 3), None);
        assert_eq!(judge(&answers, 5).unwrap().len(), 2);
    }
}
