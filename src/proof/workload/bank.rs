//! Accounts in one partition. Clients transfer money between them with atomic batches, and scan all of them. The sum of
//! all balances must be the same in every scan.
//!
//! A scan requests all accounts in one page. The page shows a single state of the partition, at every consistency
//! level.

use super::client::Client;
use crate::{
    history::Kind,
    operation::{Op, Scan, Swap},
};
use parking_lot::Mutex;
use rand::RngExt as _;
use std::collections::BTreeMap;

/// The balance of every account at the start.
pub(super) const INITIAL_BALANCE: i64 = 100;
/// Maximum number of accounts: they must fit into one page.
const ACCOUNTS_MAX: u32 = 40;
/// The share of operations that are scans. The others are transfers.
const SCAN_SHARE: f64 = 0.5;

/// The accounts.
#[derive(Debug)]
pub(super) struct Bank {
    accounts: Vec<String>,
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
        Self { accounts, known: Mutex::default() }
    }

    pub(super) fn accounts(&self) -> &[String] {
        &self.accounts
    }

    pub(super) async fn step(&self, client: &mut Client) {
        if client.rng.random_bool(SCAN_SHARE) || self.known.lock().len() < self.accounts.len() {
            self.scan(client).await;
        } else {
            self.transfer(client).await;
        }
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
        let swap =
            |key: &String, old: i64, new: i64| Swap { key: key.clone(), old: old.to_string(), new: new.to_string() };
        let mut swaps = [swap(from, from_balance, from_balance - amount), swap(to, to_balance, to_balance + amount)];
        if client.rng.random_bool(0.5) {
            swaps.reverse();
        }
        let event = client.invoke(&Op::Batch(swaps.to_vec())).await;
        let mut known = self.known.lock();
        if event.kind == Kind::Ok {
            known.extend([(from.clone(), from_balance - amount), (to.clone(), to_balance + amount)]);
        } else {
            // Another transfer may have changed the balances. The next operation scans them again.
            known.clear();
        }
    }
}
