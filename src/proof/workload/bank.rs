//! Clients transfer money between accounts with atomic batches, and read all of them. The sum of all balances must be the
//! same each time.
//!
//! If the accounts lie in one partition, a scan requests all of them in one page. The page shows a single state of the
//! partition, at every consistency level. If they are spread over partitions, clients also read snapshots.
//!
//! Each account also has a row in an index, whose key depends on its balance, as in a leaderboard. A transfer moves these
//! rows, and their number stays the same. So a count that adds up pieces of different moments misses a row or has it twice.

use super::{client::Client, moments, past};
use crate::{
    history::Kind,
    operation::{INDEX_VALUE, Op, Scan, Swap},
};
use meridian_base::key::token;
use parking_lot::Mutex;
use rand::{RngExt as _, seq::IteratorRandom as _};
use std::collections::BTreeMap;

/// The balance of every account at the start.
const INITIAL_BALANCE: i64 = 100;
/// Maximum number of accounts: they must fit into one page.
const ACCOUNTS_MAX: u32 = 40;
/// The share of operations that are scans. The others are transfers.
const SCAN_SHARE: f64 = 0.5;
/// The share of operations that read a snapshot, if the accounts are spread.
const SNAPSHOT_SHARE: f64 = 0.15;
/// The share of operations that read all rows in one of the other ways, if the accounts are spread.
const MOMENT_SHARE: f64 = 0.15;
/// The share of operations that count rows. The other shares are parts of the rest.
const COUNT_SHARE: f64 = 0.15;

/// The accounts.
#[derive(Debug)]
pub(super) struct Bank {
    accounts: Vec<String>,
    /// Whether they lie in several partitions.
    is_spread: bool,
    /// The last known balances. A transfer expects them as the old values.
    known: Mutex<BTreeMap<String, i64>>,
}

/// The range of keys that contains all accounts.
pub(super) fn range() -> (String, String) {
    ("bank/".to_owned(), "bank0".to_owned())
}

impl Bank {
    pub(super) fn new(accounts: u32) -> Self {
        let accounts = (0..accounts.clamp(2, ACCOUNTS_MAX)).map(|n| format!("bank/{n:02}")).collect();
        Self { accounts, is_spread: false, known: Mutex::default() }
    }

    pub(super) fn spread(accounts: u32) -> Self {
        let count = accounts.clamp(2, ACCOUNTS_MAX);
        let accounts = (0..count).map(|n| format!("{:02x}/account", n * 256 / count)).collect();
        Self { accounts, is_spread: true, known: Mutex::default() }
    }

    /// The writes of the accounts and of their index at the start.
    pub(super) fn initial_writes(&self) -> impl Iterator<Item = Op> {
        self.accounts.iter().flat_map(|account| {
            let balance = Op::Write { key: account.clone(), value: INITIAL_BALANCE.to_string() };
            let index = Op::Write { key: self.index_key(account, INITIAL_BALANCE), value: INDEX_VALUE.to_owned() };
            [balance, index]
        })
    }

    /// All keys of the index begin with this. If the accounts are spread, the index lies among them.
    const fn index_prefix(&self) -> &'static str {
        if self.is_spread { "" } else { "index/" }
    }

    /// The key of an account in the index. It begins with a hash, so that each transfer moves it far.
    fn index_key(&self, account: &str, balance: i64) -> String {
        let name = format!("{account}={balance}");
        format!("{}{:02x}/{name}", self.index_prefix(), token(name.as_bytes()) % 256)
    }

    pub(super) async fn step(&self, client: &mut Client) {
        if client.rng.random_bool(COUNT_SHARE) {
            let at_snapshot = self.is_spread && client.rng.random_bool(0.5);
            past::count(client, self.index_prefix(), at_snapshot).await;
        } else if self.is_spread {
            let unknown = self.accounts.iter().filter(|account| !self.known.lock().contains_key(*account));
            match unknown.choose(&mut client.rng) {
                _ if client.rng.random_bool(SNAPSHOT_SHARE) => past::read_snapshot(client).await,
                _ if client.rng.random_bool(MOMENT_SHARE) => moments::read(client, &self.accounts).await,
                Some(account) if client.rng.random_bool(SCAN_SHARE) => self.read(client, account).await,
                _ => self.transfer(client).await,
            }
        } else if client.rng.random_bool(SCAN_SHARE) || self.known.lock().len() < self.accounts.len() {
            self.scan(client).await;
        } else {
            self.transfer(client).await;
        }
    }

    async fn read(&self, client: &mut Client, account: &str) {
        let read = Op::Read { key: account.to_owned(), mode: client.draw_level() };
        let balance = client.invoke(&read).await.value.as_str().and_then(|text| text.parse().ok());
        self.known.lock().extend(balance.map(|balance| (account.to_owned(), balance)));
    }

    async fn scan(&self, client: &mut Client) {
        let ((from, to), mode) = (range(), client.draw_level());
        let reverse = client.rng.random_bool(0.3);
        let scan = Scan { from, to, limit: None, page_rows: ACCOUNTS_MAX, reverse, mode };
        let event = client.invoke(&Op::Scan(scan)).await;
        let kvs = event.value.get("kvs").and_then(|kvs| kvs.as_array()).into_iter().flatten();
        let mut known = self.known.lock();
        for kv in kvs {
            if let (Some(account), Some(balance)) = (kv[0].as_str(), kv[1].as_str().and_then(|text| text.parse().ok()))
            {
                known.insert(account.to_owned(), balance);
            }
        }
    }

    async fn transfer(&self, client: &mut Client) {
        let from = client.rng.random_range(0..self.accounts.len());
        let to = (from + client.rng.random_range(1..self.accounts.len())) % self.accounts.len();
        let amount = client.rng.random_range(1..=10);
        let (from, to) = (&self.accounts[from], &self.accounts[to]);
        let (from_balance, to_balance) = {
            let known = self.known.lock();
            let (Some(from), Some(to)) = (known.get(from), known.get(to)) else { return };
            (*from, *to)
        };
        let swap = |key: &String, old: i64, new: i64| Swap {
            key: key.clone(),
            old: old.to_string(),
            new: new.to_string(),
            old_index: self.index_key(key, old),
            new_index: self.index_key(key, new),
        };
        let mut swaps = [swap(from, from_balance, from_balance - amount), swap(to, to_balance, to_balance + amount)];
        if client.rng.random_bool(0.5) {
            swaps.reverse();
        }
        let event = client.invoke(&Op::Batch(swaps.to_vec())).await;
        let mut known = self.known.lock();
        if event.kind == Kind::Ok {
            known.extend([(from.clone(), from_balance - amount), (to.clone(), to_balance + amount)]);
        } else {
            // Another transfer may have changed the balances. Later operations read them again.
            known.retain(|account, _| self.is_spread && account != from && account != to);
        }
    }
}
