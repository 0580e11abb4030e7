//! Leases, each with one row. Clients renew the leases of all clients, and read the rows. After some renewals a lease is
//! given up, and its row must go away.

use super::client::Client;
use crate::{
    history::{Kind, Mode, ReadMode},
    operation::Op,
};
use parking_lot::Mutex;
use rand::RngExt as _;
use std::time::Duration;
use tokio::time::Instant;

/// Durations of leases, in milliseconds. Clocks in the tests can be wrong by more than a second.
const TTL_MS: std::ops::RangeInclusive<u64> = 4_000..=8_000;
/// A lease is given up after at most this many renewals.
const RENEWALS_MAX: u32 = 6;

/// The leases that are renewed.
#[derive(Debug, Default)]
pub(super) struct Leases {
    live: Mutex<Vec<Held>>,
}

#[derive(Clone, Debug)]
struct Held {
    key: String,
    id: u64,
    ttl_ms: u64,
    renew_at: Instant,
    renewals_left: u32,
}

impl Leases {
    pub(super) async fn step(&self, client: &mut Client) {
        let (count, due) = {
            let mut live = self.live.lock();
            let now = Instant::now();
            let due = live.iter().position(|held| held.renew_at <= now).map(|at| live.swap_remove(at));
            (live.len(), due)
        };
        match due {
            Some(held) => self.renew(client, held).await,
            None if count < client.settings().keys as usize => self.grant(client).await,
            None => self.read(client).await,
        }
    }

    async fn grant(&self, client: &mut Client) {
        let value = client.fresh_value();
        let key = format!("{:02x}/{}", client.rng.random_range(0..256), value.replace(':', "."));
        let ttl_ms = client.rng.random_range(TTL_MS);
        let granted = client.lease(&key, 0, ttl_ms).await;
        let Some(id) = granted.value["id"].as_str().and_then(|id| id.parse().ok()) else { return };
        let tied = client.invoke(&Op::Tie { key: key.clone(), value, lease: id, ttl_ms }).await;
        if tied.kind == Kind::Ok {
            let renewals_left = client.rng.random_range(0..=RENEWALS_MAX);
            self.keep(Held { key, id, ttl_ms, renew_at: Instant::now(), renewals_left });
        }
    }

    async fn renew(&self, client: &mut Client, held: Held) {
        let renewed = client.lease(&held.key, held.id, held.ttl_ms).await;
        let has_ended = renewed.kind == Kind::Ok && renewed.value["ttl_ms"] == 0;
        if !has_ended && held.renewals_left > 0 {
            self.keep(Held { renewals_left: held.renewals_left - 1, ..held });
        }
    }

    fn keep(&self, held: Held) {
        let renew_at = Instant::now() + Duration::from_millis(held.ttl_ms / 3);
        self.live.lock().push(Held { renew_at, ..held });
    }

    async fn read(&self, client: &mut Client) {
        let key = {
            let live = self.live.lock();
            let Some(last) = live.len().checked_sub(1) else { return };
            live[client.rng.random_range(0..=last)].key.clone()
        };
        let mode = ReadMode { mode: Mode::Linearizable, bound_ms: None };
        client.invoke(&Op::Read { key, mode }).await;
    }
}
