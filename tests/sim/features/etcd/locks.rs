//! The locks and elections of etcd's port, with calls that their clients cancel.
//!
//! * While a client holds the lock and its lease lives, its key stays, and no other client wins. That also holds if it asks again.
//! * The key of a call that was cancelled, or has failed, goes by itself, unless the node of that call has stopped.

use super::calls::{Ended, Store};
use crate::features::context::{Context, pause};
use bytes::Bytes;
use meridian_etcd::{Candidacy, Method, candidates, pb};
use parking_lot::Mutex;
use rand::{RngExt as _, rngs::StdRng};
use std::{sync::Arc, time::Duration};

pub(in crate::features) const STORE: &str = "_etcd.locks";
pub(in crate::features) const CLIENTS: u64 = 3;
const NAME: &str = "job";
/// Only a wrong clock ends such a lease during a run.
const TTL_S: i64 = 3_600;

/// What the clients know together.
#[derive(Default)]
pub(in crate::features) struct Seen {
    /// The calls that have ended without the lock, with their leases.
    left: Mutex<Vec<(i64, Ended)>>,
}

fn key_of(lease: i64) -> Bytes {
    Candidacy { name: NAME.into(), lease, ..Candidacy::default() }.key()
}

struct Client<'a> {
    store: Store<'a>,
    seen: &'a Seen,
    method: Method,
    rng: StdRng,
}

/// Takes and releases the lock until the clients stop. The first client campaigns instead, which uses the same keys.
pub(in crate::features) async fn contend(context: Arc<Context>, seen: Arc<Seen>, number: u64) {
    let method = if number == 0 { Method::Campaign } else { Method::Lock };
    let rng = context.stream(&format!("etcd lock {number}"));
    let mut client = Client { store: Store { context: &context, name: STORE }, seen: &seen, method, rng };
    while context.goes_on() {
        pause(&mut client.rng, 50..600).await;
        client.revoke_stranded().await;
        let grant = pb::LeaseGrantRequest { ttl: TTL_S, id: 0 };
        if let Some(lease) = client.store.ask::<pb::LeaseResponse>(&mut client.rng, Method::LeaseGrant, &grant).await {
            client.take_turn(lease.id).await;
        }
    }
}

impl Client<'_> {
    /// Asks for the lock, and cancels the call at once or after a while.
    async fn lock(&mut self, lease: i64, ms_max: u64) -> Result<(), Ended> {
        let ms_max = if self.rng.random_bool(0.3) { 8 } else { ms_max };
        let patience = Duration::from_micros(self.rng.random_range(0..ms_max * 1_000));
        let asked = pb::CampaignRequest { name: NAME.into(), lease, value: "leader".into() };
        self.store.elect(&mut self.rng, self.method, &asked, patience).await
    }

    async fn take_turn(&mut self, lease: i64) {
        let context = self.store.context;
        if let Err(ended) = self.lock(lease, 4_000).await {
            context.world.count("etcd-locks/cancelled");
            if self.rng.random_bool(0.5) {
                return self.seen.left.lock().push((lease, ended));
            }
            // The removal of the first call's key is still under way. If both calls fail, either may have won.
            if self.lock(lease, 4_000).await.is_err() {
                return self.revoke(lease).await;
            }
        }
        context.world.count("etcd-locks/taken");
        for _ in 0..self.rng.random_range(0..4) {
            let _any = self.lock(lease, 8).await;
        }
        pause(&mut self.rng, 50..400).await;
        self.store.check_held(&mut self.rng, &NAME.into(), lease).await;
        self.revoke(lease).await;
    }

    async fn revoke(&mut self, id: i64) {
        while self.store.context.goes_on() && !self.store.revoke(&mut self.rng, id).await {
            pause(&mut self.rng, 50..300).await;
        }
    }

    /// Revokes the leases of the calls whose nodes have stopped, as if these leases had expired.
    async fn revoke_stranded(&mut self) {
        let world = &self.store.context.world;
        let stranded: Vec<_> = self.seen.left.lock().extract_if(.., |(_, ended)| !ended.has_its_node(world)).collect();
        for (lease, _) in stranded {
            self.revoke(lease).await;
        }
    }
}

/// Checks that no key is left of a call that has ended without the lock.
pub(in crate::features) async fn check(context: &Context, seen: &Seen) {
    let store = Store { context, name: STORE };
    let look = async || {
        let rng = &mut context.stream("etcd lock check");
        let found = store
            .ask::<pb::RangeResponse>(rng, Method::Range, &candidates(NAME.as_bytes()))
            .await
            .ok_or("no answer")?;
        let has_key = |lease: i64| found.kvs.iter().any(|kv| kv.key == key_of(lease));
        match seen.left.lock().iter().find(|(lease, ended)| ended.has_its_node(&context.world) && has_key(*lease)) {
            Some((lease, ended)) => Err(format!("the lease {lease:x} has a key after {ended:?}")),
            None => Ok(()),
        }
    };
    context.demand("the key of a failed call of etcd's lock goes", look).await;
}
