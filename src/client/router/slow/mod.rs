//! Tells slow nodes and links from dead ones.
//!
//! | file | what it does |
//! |---|---|
//! | `reminder` | wakes a request that has waited for a while |
//! | `open_attempts` | waits for a slow attempt, and decides when to ask another node as well |
//! | `lost` | limits the requests that wait for a partition without a quorum |
//! | `pings` | asks nodes whether they are alive, and who leads |
//! | `round_trips` | measures how far nodes are |
//! | `window` | limits the pieces of a transfer that are in flight |

pub(super) mod lost;
pub(super) mod open_attempts;
pub(super) mod pings;
pub mod reminder;
pub(super) mod round_trips;
pub(super) mod window;
