//! The client library: reads and writes rows of a Meridian cluster, and manages it.
//!
//! ```no_run
//! use futures_util::TryStreamExt as _;
//! use meridian::client::{Client, Consistency, Error};
//!
//! #[tokio::main(flavor = "current_thread")]
//! async fn main() -> Result<(), Error> {
//!     let client = Client::connect(["127.0.0.1:7170"]).await?;
//!     let users = client.keyspace("default");
//!
//!     // Create a row, unless there is one.
//!     users.put("anna", "1").if_absent().await?;
//!
//!     // Read it from any replica, even if that replica lags behind.
//!     let anna = users.get("anna").consistency(Consistency::Eventual).await?;
//!     println!("{anna:?}");
//!
//!     // Read the last ten rows of a range, page by page.
//!     let mut rows = users.scan("a".."m").reverse().limit(10).rows();
//!     while let Some(row) = rows.try_next().await? {
//!         println!("{:?} = {:?}", row.key, row.value);
//!     }
//!     Ok(())
//! }
//! ```
//!
//! A program that needs only this library turns the default features of the crate off. Then it does not compile the
//! server:
//!
//! ```toml
//! meridian = { path = "../meridian", default-features = false }
//! ```
//!
//! The feature `json` adds `to_json` and `Row::json`, for values that `serde` encodes.
//!
//! This library is also a crate of its own, `meridian-kv-client`. With that dependency, write `meridian_client` where
//! the examples have `meridian::client`.
//!
//! # What to use
//!
//! | type | for |
//! |---|---|
//! | [`Client`] | the connection to a cluster: one for each process |
//! | [`Keyspace`] | operations on the rows of one keyspace |
//! | [`Transaction`] | several reads and writes as one, made by [`Client::transaction`] |
//! | [`Watch`], [`Events`] | following the changes of rows |
//! | [`Mirror`] | a copy of some rows in memory that stays up to date |
//! | [`Consistency`], [`Session`] | how fresh reads must be |
//! | [`Snapshot`], [`Time`] | reading rows as they were at one moment |
//! | [`Expected`] | the condition of a write |
//! | [`Error`] | why an operation failed, and whether a write was applied |
//! | [`keys::key`], [`keys::parts`] | keys that sort as their parts do |
//! | [`testing::TestCluster`] | a cluster for tests |
//! | [`Admin`] | creating keyspaces, and managing nodes and partitions |
//!
//! # Retries
//!
//! The client repeats requests by itself when a node is lost, a leader changes or a partition moves, until the
//! deadline. It numbers its writes, so that a repeated write is applied once. When it gives up, the error says whether
//! the write was applied; see [`Error::outcome`].
//!
//! Invariants:
//! * the error of a write says "not applied" only if the write was not applied and will not be;
//! * a write is sent again only in the same session and with the same number;
//! * nothing is sent after the deadline of its call, or after its future was dropped, except to clean up a lock or a lease;
//! * nothing here panics, and every wait has a limit.

// Hidden modules and names are for the server, which uses the same router, and for the tools. They may change in any release.
mod admin;
#[doc(hidden)]
pub mod channel;
mod connection;
#[doc(hidden)]
pub mod consistency;
mod coordination;
mod error;
#[cfg(debug_assertions)]
#[doc(hidden)]
pub mod fuzz;
pub mod keys;
mod keyspace;
mod mirror;
#[doc(hidden)]
pub mod pipeline;
mod progress;
#[doc(hidden)]
pub mod query;
mod reads;
mod remote;
#[doc(hidden)]
pub mod router;
#[doc(hidden)]
pub mod routing;
mod session;
mod snapshot;
pub mod testing;
mod time;
#[doc(hidden)]
pub mod token;
mod transaction;
#[doc(hidden)]
pub mod user_token;
mod watch;
mod writes;

pub use admin::Admin;
pub use connection::{Builder, Client, DEADLINE_DEFAULT};
pub use consistency::Consistency;
pub use coordination::lease::{Expiry, Lease};
#[doc(hidden)]
pub use coordination::lock::holder_of;
pub use coordination::lock::{Guard, Lock};
#[doc(hidden)]
pub use coordination::lock_row;
pub use error::Error;
#[cfg(feature = "json")]
pub use keys::json::to_json;
pub use keys::{IntegerKeys, IntoBytes, IntoKey, IntoRange, KeyType, RawKeys, Row};
pub use keyspace::Keyspace;
pub use mirror::Mirror;
pub use reads::{Count, Get, GetMany, Page, Running, Scan};
#[doc(hidden)]
pub use remote::unary::NODES_BEHIND_HEADER;
#[doc(hidden)]
pub use router::{Caller, Question, Router};
#[doc(hidden)]
pub use routing::Routing;
pub use session::Session;
pub use snapshot::{PastKeyspace, Snapshot};
#[doc(hidden)]
pub use time::BootInstant;
pub use time::Time;
pub use transaction::Transaction;
#[doc(hidden)]
pub use transaction::reads as transaction_reads;
pub use watch::{Event, Events, Watch};
pub use writes::{
    Batch, BatchWritten, CompareAndSet, Delete, DeleteRange, Expected, Increment, Put, SingleWrite, Write, Written,
};

pub use meridian_base::error::{ErrorKind, Outcome};

/// Compiles the programs in `docs/use/rust.md` as documentation tests.
#[cfg(doctest)]
#[doc = include_str!("../../docs/use/rust.md")]
struct DocumentedPrograms;

/// The same for `docs/use/transactions.md`.
#[cfg(doctest)]
#[doc = include_str!("../../docs/use/transactions.md")]
struct DocumentedTransactions;

/// The same for `docs/use/leases.md`.
#[cfg(doctest)]
#[doc = include_str!("../../docs/use/leases.md")]
struct DocumentedLeases;
