//! Whole groups, with an in-memory network and log, in paused time.

mod distances;
mod failover;
mod faults;
mod groups;
mod lifecycle;
mod openraft_gaps;
mod seeds;
mod sleep;
mod slow;
mod suite;
mod timings;
mod transfers;
mod world;
