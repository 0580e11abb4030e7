//! Simulations of whole clusters in one thread.
//!
//! Network, disks, clocks, random numbers and tasks are simulated. The nodes run the code of production. In half of the
//! random plans, that includes the server's gRPC port and the Rust client. Time is virtual, so a run does not wait for
//! anything. The result depends only on the seed: the same seed gives the same run.
//!
//! | file | what it has |
//! |---|---|
//! | `world` | the simulated machines, the nodes on them, and the network |
//! | `plan` | a random run as data: the cluster, the workloads, and which faults come when |
//! | `dense` | short plans with faults at the named points of splits, merges, moves and recoveries |
//! | `faults` | the kinds of faults, and the code that causes and ends them |
//! | `run` | runs a plan, and checks all promises |
//! | `features` | TTLs, quotas, recoveries, etcd's store, ordered watches and mirrors in a run: their clients and checkers |
//! | `room` | small disks and histories in these plans, with their checks |
//! | `invariants`, `stable`, `verdict` | the checks: at any moment, after the faults, and of the answers to clients |
//! | `damage` | changes rows, and has the scenarios of checks and repairs |
//! | `missed_changes` | the scenarios of a node that has missed a split, a merge or a new keyspace |
//! | `backups` | makes backups and follows changes meanwhile, and compares them with the cluster |
//! | `shrink`, `artifacts` | make a failing plan smaller, and store it |
//! | `suite`, `command`, `coverage` | the tests of `cargo test`, the commands below, and what the runs have covered |
//! | `planted` | checks that deliberate bugs are detected |
//! | `etcd` | random requests of etcd's API with faults, and the model that checks the replies |
//! | `scenarios` | scenarios written by hand, among them a cluster of up to 1,000 nodes |
//! | `client`, `gateways` | how simulated clients reach the cluster |
//!
//! `cargo test --test sim` runs the scenarios, some seeds twice, all plans that once found a bug, and fixed seeds. `cargo
//! test --test sim -- help` describes the commands for single runs and for searches. Set `SIM_LOG=info`, or any other
//! `tracing` filter, to see the log of the nodes.

#![allow(clippy::unwrap_used, reason = "a test stops at what it did not expect")]

mod artifacts;
mod backups;
mod client;
mod command;
mod coverage;
mod damage;
mod dense;
mod ended;
mod etcd;
mod faults;
mod features;
mod gateways;
mod invariants;
mod missed_changes;
mod moments;
mod plan;
#[cfg(debug_assertions)]
mod planted;
mod room;
mod run;
mod scenarios;
mod shrink;
mod stable;
mod suite;
mod trace;
mod verdict;
mod world;

/// Lists the scenarios of a module. If one is not listed, the compiler reports it as dead code.
macro_rules! list_scenarios {
    ($($name:ident),* $(,)?) => {
        pub(crate) const SCENARIOS: &[(&str, fn())] =
            &[$((concat!(module_path!(), "::", stringify!($name)), $name)),*];
    };
}
pub(crate) use list_scenarios as scenarios;

/// The allocator of the binary. That of the system gets slow with the heap of a thousand nodes.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    #[cfg(debug_assertions)]
    meridian_base::plant::set_from_env().unwrap();
    match command::asked() {
        Some(command) => command.run(),
        None => libtest_mimic::run(&libtest_mimic::Arguments::from_args(), suite::trials()).exit_code(),
    }
}
