//! Moves leaderships between nodes, and announces them.

pub(crate) mod hand_over;
pub(crate) mod leaders;
pub(crate) mod rank;
mod schedule;
pub(crate) mod voters;
