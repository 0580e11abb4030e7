//! Clients that the cluster must refuse. They try to read and write rows of a workload, on one node after the other, while
//! faults come and go. Rights must also hold while nodes restart and partitions have no quorum.
//!
//! Invariant: a request counts as refused only if a node has said so.

use super::{Error, access::Access};
use meridian_base::error::ErrorKind;
use meridian_client::{Client, channel::refuses_plain};
use meridian_proto::{
    error_of,
    v1::{self, Right, kv_client::KvClient},
};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::{sleep, timeout};

/// Pause between two requests.
const PAUSE: Duration = Duration::from_millis(50);
/// Longest wait for an answer.
const PATIENCE: Duration = Duration::from_secs(1);
/// The row that they try to read or write.
const KEY: &str = "stranger";

struct Stranger {
    /// What the stranger shows.
    shows: &'static str,
    access: Access,
    is_plain: bool,
    writes: bool,
}

/// All strangers of a run.
#[derive(Default)]
pub struct Strangers {
    strangers: Vec<Stranger>,
    keyspace: String,
    addresses: Vec<String>,
    /// How often each was refused.
    pub refused: BTreeMap<&'static str, u64>,
    /// Requests that a node did not refuse.
    pub violations: Vec<String>,
}

impl Strangers {
    /// Creates strangers who want to use this keyspace. `operator` is a client that may do everything, and adds the users
    /// that some of them are.
    ///
    /// # Errors
    /// When the cluster refuses a user.
    pub async fn new(
        access: &Access,
        operator: &Client,
        addresses: Vec<String>,
        keyspace: String,
    ) -> Result<Self, Error> {
        let revoked = access.add_user(operator, "stranger-revoked", (Right::Write, &keyspace)).await?;
        revoke(operator, "stranger-revoked").await?;
        let reader = access.add_user(operator, "stranger-reader", (Right::Read, &keyspace)).await?;
        let other = access.add_user(operator, "stranger-other", (Right::Write, "stranger-keyspace")).await?;
        let strangers = [
            ("a plain connection", Access::plain(), false),
            ("no token", access.anonymous()?, false),
            ("a revoked token", revoked, true),
            ("a token for reading", reader, true),
            ("a token for another keyspace", other, false),
        ];
        let strangers: Vec<Stranger> = strangers
            .into_iter()
            .enumerate()
            .map(|(index, (shows, access, writes))| Stranger { shows, access, is_plain: index == 0, writes })
            .collect();
        let refused = strangers.iter().map(|stranger| (stranger.shows, 0)).collect();
        Ok(Self { strangers, keyspace, addresses, refused, violations: Vec::new() })
    }

    /// Sends requests until the future is dropped.
    pub async fn run<T>(&mut self) -> T {
        loop {
            self.try_all_nodes().await;
            sleep(PAUSE).await;
        }
    }

    /// Sends a request of each stranger to each node.
    async fn try_all_nodes(&mut self) {
        for address in &self.addresses {
            for stranger in &self.strangers {
                match timeout(PATIENCE, stranger.is_refused(address, &self.keyspace)).await {
                    Ok(Some(Ok(()))) => *self.refused.entry(stranger.shows).or_default() += 1,
                    Ok(Some(Err(what))) => {
                        self.violations.push(format!("{address} did not refuse {}: {what}", stranger.shows));
                    }
                    Ok(None) | Err(_) => {}
                }
                sleep(PAUSE).await;
            }
        }
    }
}

impl Stranger {
    /// Sends one request. The error says what the node did instead of refusing it. `None`: it did not decide.
    async fn is_refused(&self, address: &str, keyspace: &str) -> Option<Result<(), String>> {
        let Ok(channel) = self.access.connector().connect(address).await else {
            // A node closes plain connections before it reads a request.
            return (self.is_plain && refuses_plain(&Default::default(), address).await).then_some(Ok(()));
        };
        let (mut kv, keyspace) = (KvClient::new(channel), keyspace.to_owned());
        let answer = if self.writes {
            let put = v1::PutRequest { keyspace, key: KEY.into(), value: KEY.into(), ..v1::PutRequest::default() };
            kv.put(put).await.map(drop)
        } else {
            kv.get(v1::GetRequest { keyspace, key: KEY.into(), options: None }).await.map(drop)
        };
        let Err(status) = answer else { return Some(Err("the request succeeded".to_owned())) };
        let error = error_of(&status);
        match error.kind() {
            ErrorKind::Unauthenticated | ErrorKind::PermissionDenied => Some(Ok(())),
            ErrorKind::Unreachable
            | ErrorKind::Stopping
            | ErrorKind::NotInitialized
            | ErrorKind::Overloaded
            | ErrorKind::DeadlineExceeded => None,
            // Any other error comes from a node that has begun to execute the request.
            _ => Some(Err(error.to_string())),
        }
    }
}

/// Removes a user with all tokens.
async fn revoke(operator: &Client, name: &str) -> Result<(), Error> {
    let failed = |error| Error::NotReady(format!("revoking the user {name}: {error}"));
    let users = operator.admin().users().await.map_err(failed)?;
    let was = users.iter().find(|user| user.name == name).map_or(0, |user| user.version);
    let request = v1::SetUserRequest { name: name.to_owned(), user: None, was, anyway: false };
    operator.admin().set_user(request).await.map(drop).map_err(failed)
}
