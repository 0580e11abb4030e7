//! Moves leaderships between nodes, and announces them.

pub(crate) mod evacuation;
#[cfg(test)]
mod evacuation_tests;
mod fitness;
pub(crate) mod hand_over;
pub(crate) mod leaders;
pub(crate) mod preferred_leader;
