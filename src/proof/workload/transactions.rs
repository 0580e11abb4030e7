//! Lists in many partitions. A transaction reads some of them, and appends an element to others. Each element is written once,
//! so a list shows the order of all transactions that have appended to it.

use super::client::Client;
use crate::{
    history::Event,
    operation::{Op, Transaction},
};
use parking_lot::Mutex;
use rand::{RngExt as _, rngs::StdRng, seq::IndexedRandom as _};
use std::collections::BTreeSet;

/// After this number of appends, a list is replaced by a new one. Histories contain each list that was read.
const APPENDS_MAX: u32 = 60;
/// Most lists of one transaction.
const LISTS_MAX: usize = 4;
/// The share of transactions that only read.
const READ_SHARE: f64 = 0.3;

/// The lists in use: for each, how many elements it may have, and how many lists it has replaced.
#[derive(Debug)]
pub(super) struct Lists(Mutex<Vec<(u32, u32)>>);

impl Lists {
    pub(super) fn new(count: u32) -> Self {
        Self(Mutex::new(vec![(0, 0); count.clamp(2, 256) as usize]))
    }

    pub(super) async fn step(&self, client: &mut Client) {
        let read = self.draw(&mut client.rng);
        let count = if client.rng.random_bool(READ_SHARE) { 0 } else { client.rng.random_range(1..=read.len().min(2)) };
        let chosen: Vec<String> = read.sample(&mut client.rng, count).cloned().collect();
        let append = chosen.into_iter().map(|key| (key, client.fresh_value())).collect();
        client.invoke(&Op::Transaction(Transaction { read, append })).await;
    }

    /// The keys of some lists, in random order.
    fn draw(&self, rng: &mut StdRng) -> Vec<String> {
        let mut lists = self.0.lock();
        let slots: Vec<usize> = (0..lists.len()).collect();
        let count = rng.random_range(1..=LISTS_MAX.min(lists.len()));
        let chosen: Vec<usize> = slots.sample(rng, count).copied().collect();
        let all = lists.len();
        let key = |slot: usize| {
            let (appends, generation) = &mut lists[slot];
            if *appends == APPENDS_MAX {
                (*appends, *generation) = (0, *generation + 1);
            }
            *appends += 1;
            format!("{:02x}/txn.{generation}", slot * 256 / all)
        };
        chosen.into_iter().map(key).collect()
    }
}

/// The lists that a transaction names.
pub(super) fn keys_of(event: &Event) -> BTreeSet<String> {
    let parts = event.value.as_array().filter(|_| event.f == "txn").into_iter().flatten();
    parts.filter_map(|part| part.get(1)?.as_str().map(str::to_owned)).collect()
}
