//! Tests of whole clusters over real gRPC, as users of the client library or of another language see them.
//!
//! Every test starts its own cluster in this process. Most tests run in [virtual time](meridian::env::VirtualTime): their
//! nodes store everything in memory, connections are pipes, and the clock advances only when all tasks wait. So the load of the
//! machine changes nothing, and limits on time are exact.
//!
//! A test that needs data directories, threads or another program stands in a module `real_clock`. It uses loopback ports, and
//! asserts no duration.

#![expect(clippy::result_large_err, reason = "tests look at the errors of the API as they arrive")]

mod acceptance;
mod age;
mod cluster;
mod etcd;
mod examples;
mod pki;
mod ports;
mod rows;
mod support;
