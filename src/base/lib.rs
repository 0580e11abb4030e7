//! The types that all layers of Meridian share. Nothing here sees a clock, a task, a socket or a file.

pub mod codec;
pub mod effort;
pub mod error;
pub mod feature;
pub mod grouping;
pub mod invariant;
pub mod key;
pub mod plant;
pub mod points;
pub mod version;
pub mod words;
