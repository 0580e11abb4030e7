//! Leases: grants, renews and revokes them.
//!
//! A lease is a row of the internal keyspace [`LEASES_KEYSPACE`], which the first lease creates. Its key is the id, and
//! its value says how long the lease lasts and whose it is. The row is tied to the lease itself. A renewal changes when
//! the row ends, and nothing else. So it costs one small write, however many rows are tied to the lease.
//!
//! Nothing here ends a lease or its rows; the leaders of their partitions do (`lease_keeper`).

pub(crate) mod keeper;
pub(crate) mod time;

use super::{executor::LeaseReader, forwarding::Forwarder};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use meridian_base::{
    error::{Error, ErrorKind},
    key::{KeyKind, Layout, first_u64},
};
use meridian_client::{query, router::Router};
use meridian_node::Node;
use meridian_placement::{Command, CreateKeyspace, LEASES_KEYSPACE, SplitPoints};
use meridian_proto::{
    op::{Answer, Op},
    v1::{self, condition::Must},
};
use std::{collections::BTreeSet, sync::Arc};
use tokio::time::Instant;

/// Shortest and longest duration of a lease, in milliseconds. A shorter one could end because of a slow disk.
const TTL_MS_MIN: u64 = 1_000;
const LEASE_TTL_MS_MAX: u64 = 86_400_000;
/// Bytes of a lease's value before the name of its owner.
const TTL_BYTES: usize = 8;

/// How long a lease lasts without being renewed, in milliseconds, from the value of its row.
pub fn ttl_ms_of(value: &[u8]) -> u64 {
    if value.len() < TTL_BYTES { TTL_MS_MIN } else { first_u64(value) }
}

/// The name of the user to whom a lease was granted, from the value of its row.
pub fn user_of(value: &[u8]) -> &[u8] {
    value.get(TTL_BYTES..).unwrap_or_default()
}

fn key_of(lease: u64) -> Bytes {
    Bytes::copy_from_slice(&lease.to_be_bytes())
}

/// Grants, renews and revokes leases on behalf of one node.
pub struct Leases {
    pub(super) node: Arc<Node>,
    pub(super) router: Router<Forwarder>,
}

impl LeaseReader for Leases {
    fn first_ended(&self, ids: BTreeSet<u64>, deadline: Instant) -> BoxFuture<'_, Result<Option<u64>, Error>> {
        Box::pin(self.read_first_ended(ids, deadline))
    }
}

impl Leases {
    /// Grants, renews or revokes a lease for a user.
    ///
    /// # Errors
    /// `INVALID_FIELD`, `PERMISSION_DENIED`, and those of any write.
    pub(super) async fn execute(
        &self,
        user: &str,
        request: v1::LeaseRequest,
        deadline: Instant,
    ) -> Result<v1::LeaseReply, Error> {
        let v1::LeaseRequest { id, ttl_ms, revoke } = request;
        match (id, revoke) {
            (0, true) => Err(Error::field("id", "names no lease to revoke")),
            (0, false) if !(TTL_MS_MIN..=LEASE_TTL_MS_MAX).contains(&ttl_ms) => {
                let message = format!("is {ttl_ms}; a lease lasts {TTL_MS_MIN} to {LEASE_TTL_MS_MAX} ms");
                Err(Error::field("ttl_ms", message))
            }
            (0, false) => self.grant(user, ttl_ms, deadline).await,
            _ => self.change(user, id, revoke, deadline).await,
        }
    }

    async fn grant(&self, user: &str, ttl_ms: u64, deadline: Instant) -> Result<v1::LeaseReply, Error> {
        let node = &self.node;
        if node.routing().map().keyspace_by_name(LEASES_KEYSPACE).is_none() {
            let create = CreateKeyspace {
                name: LEASES_KEYSPACE.to_owned(),
                kind: KeyKind::Bytes,
                layout: Layout::Ordered,
                replicas: 0,
                split_points: SplitPoints::Even(1),
                avoid: node.unreachable_nodes(),
            };
            node.driver().execute(&Command::CreateKeyspace(create), deadline).await?;
        }
        // Random, so that nobody can guess the lease of another user. 0 stands for "none".
        let id = meridian_env::random_u64().max(1);
        let put = v1::PutRequest {
            value: [&ttl_ms.to_be_bytes(), user.as_bytes()].concat().into(),
            condition: Some(v1::Condition { must: Some(Must::Absent(true)) }),
            ..touch_of(id, ttl_ms)
        };
        match self.write(Op::Put(v1::PutRequest { touch: false, ..put }), deadline).await? {
            true => Ok(v1::LeaseReply { id, ttl_ms }),
            false => Err(Error::new(ErrorKind::Internal, "the id of the new lease exists already: try again")),
        }
    }

    /// Renews or revokes a lease. An answer without a duration says that the lease has ended.
    async fn change(&self, user: &str, id: u64, revoke: bool, deadline: Instant) -> Result<v1::LeaseReply, Error> {
        let ended = v1::LeaseReply { id, ttl_ms: 0 };
        let Some(row) = self.find(id, deadline).await? else {
            if revoke {
                // An earlier attempt may have removed the lease, and failed before it told the other nodes.
                meridian_node::tell_leases_ended(&self.node, &[id]);
            }
            return Ok(ended);
        };
        let ttl_ms = ttl_ms_of(&row.value);
        if row.value.get(TTL_BYTES..) != Some(user.as_bytes()) {
            return Err(Error::new(ErrorKind::PermissionDenied, "the lease was granted to another user"));
        }
        let condition = Some(v1::Condition { must: Some(Must::Version(row.version)) });
        if revoke {
            let (keyspace, key) = (LEASES_KEYSPACE.to_owned(), row.key);
            let delete = v1::DeleteRequest { keyspace, key, condition, ..Default::default() };
            self.write(Op::Delete(delete), deadline).await?;
            meridian_node::tell_leases_ended(&self.node, &[id]);
            return Ok(ended);
        }
        let renewed = self.write(Op::Put(v1::PutRequest { condition, ..touch_of(id, ttl_ms) }), deadline).await?;
        Ok(if renewed { v1::LeaseReply { id, ttl_ms } } else { ended })
    }

    /// The row of a lease; `None` if the lease has ended.
    pub async fn find(&self, id: u64, deadline: Instant) -> Result<Option<v1::Row>, Error> {
        let (keyspace, key) = (LEASES_KEYSPACE.to_owned(), key_of(id));
        let mut get = Op::Get(v1::GetRequest { keyspace, key, options: None });
        match self.router.execute_op(&mut get, deadline).await? {
            Answer::Get(reply) => Ok(reply.row),
            _ => Err(Error::new(ErrorKind::Internal, "the answer to a read is not a row")),
        }
    }

    /// The first of these leases that has ended, or was never granted. While the leases have no quorum, none can end, so
    /// any replica that has a lease confirms it.
    async fn read_first_ended(&self, ids: BTreeSet<u64>, deadline: Instant) -> Result<Option<u64>, Error> {
        let on_unavailable = v1::OnUnavailable::Degrade as i32;
        let options = v1::ReadOptions { on_unavailable, separate_moments: true, ..Default::default() };
        let ids = Vec::from_iter(ids);
        for ids in ids.chunks(query::BATCH_ITEMS_MAX) {
            let (keyspace, keys) = (LEASES_KEYSPACE.to_owned(), ids.iter().copied().map(key_of).collect());
            let get = v1::BatchGetRequest { keyspace, keys, options: Some(options.clone()), ..Default::default() };
            let items = match self.router.execute_op(&mut Op::BatchGet(get), deadline).await {
                Ok(Answer::BatchGet(reply)) => reply.items,
                Ok(_) => return Err(Error::new(ErrorKind::Internal, "the answer to a read is not a list of rows")),
                // The first lease creates the keyspace.
                Err(error) if error.kind() == ErrorKind::KeyspaceUnknown => return Ok(ids.first().copied()),
                Err(error) => return Err(unconfirmed(&error.message)),
            };
            if let Some((id, item)) = ids.iter().zip(items).find(|(_, item)| !item.found) {
                let is_sure = item.read.is_some_and(|read| !read.degraded);
                return if is_sure { Ok(Some(*id)) } else { Err(unconfirmed("its partition has no leader")) };
            }
        }
        Ok(None)
    }

    /// Returns whether the write was applied.
    async fn write(&self, mut op: Op, deadline: Instant) -> Result<bool, Error> {
        Ok(self.router.write_row(&mut op, deadline).await?.applied)
    }
}

/// The error for a write whose lease cannot be read now. The router tries again.
fn unconfirmed(why: &str) -> Error {
    Error::new(ErrorKind::LeaderUnknown, format!("the lease of the write cannot be confirmed: {why}"))
}

/// A request that renews a lease.
fn touch_of(id: u64, ttl_ms: u64) -> v1::PutRequest {
    let (keyspace, key) = (LEASES_KEYSPACE.to_owned(), key_of(id));
    v1::PutRequest { keyspace, key, ttl_ms, lease: id, touch: true, ..Default::default() }
}
