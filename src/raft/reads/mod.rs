//! Linearizable reads: [`read_index`] gets a log position that includes every acknowledged write, and
//! [`leadership_check`] makes sure that the leader which gives it still leads. The checks of all groups
//! are [`noted`] and travel together ([`shared_checks`]), and on long links their rounds [`overlap`].

pub(crate) mod leadership_check;
pub(crate) mod noted;
mod overlap;
pub(crate) mod read_index;
pub(crate) mod shared_checks;
