//! Tests from the outside: clients use a cluster, their operations are recorded, and checkers compare the record with
//! what the database promises.
//!
//! This is the method of Jepsen. A [`workload`] is a set of clients that read and write. A [`recorder::Recorder`]
//! writes down when each operation begins and how it ends: a *history*. Faults happen meanwhile, caused by a *nemesis*.
//! Afterwards the checkers in [`check`] search the history for a result that no correct store can give. Example:
//!
//! ```text
//! client 0  |--- write x = 1: ok ---|
//! client 1                             |--- read x: nothing ---|      a lost write: the read began after the write had ended
//! ```
//!
//! | module | purpose |
//! |---|---|
//! | [`workload`] | what clients do, and the client itself |
//! | [`gateway`] | where a client sends its requests: the client library or one node |
//! | [`recorder`], [`history`] | records a history; the file format `kvhist/1` |
//! | [`check`] | the checkers. They only read histories, so they also judge those of other tools |
//! | [`query`] | counts, offsets and groups, and the answers that they may give |
//! | [`report`] | the results of a run as `report.html` and `results.json` |
//!
//! The simulation (`tests/sim`) and `meridian drill` both use these modules. Each has a nemesis of
//! its own.

pub mod check;
pub mod gateway;
pub mod history;
mod operation;
pub mod query;
pub mod recorder;
pub mod report;
pub mod workload;
