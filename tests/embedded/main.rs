//! Tests of whole clusters over real gRPC, as users of the client library or of another language see them.
//!
//! Every test starts its own cluster in this process, on its own loopback ports. A test that measures time runs alone
//! ([`support::alone`]); the others run at the same time ([`support::shared`]).

#![expect(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

mod acceptance;
mod access;
mod across;
mod answers;
mod balance;
mod bundles;
mod console;
mod detours;
mod dropped;
mod edges;
mod encryption;
mod etcd;
mod examples;
mod failures;
mod healing;
mod health;
mod hot_rows;
mod items;
mod leases;
mod locks;
mod operator;
mod ordered;
mod overload;
mod past;
mod pki;
mod quotas;
mod ranges;
mod reach;
mod reads;
mod recovery;
mod repeated;
mod replicas;
mod sessions;
mod sizing;
mod splits;
mod strangers;
mod support;
mod surface;
mod thin_clients;
mod transactions;
mod upgrades;
mod watch;
