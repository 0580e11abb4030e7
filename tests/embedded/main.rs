//! Tests of whole clusters over real gRPC, as users of the client library or of another language see them.
//!
//! Every test starts its own cluster in this process, on its own loopback ports. A test that measures time runs alone
//! ([`support::alone`]); the others run at the same time ([`support::shared`]).

#![expect(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

mod acceptance;
mod cluster;
mod etcd;
mod examples;
mod pki;
mod ports;
mod rows;
mod support;
