//! Does the upkeep that entries with a quota have left over: it compacts blocks, and forgets old changes.
//!
//! Neither changes the replicated state, so each replica tidies at its own pace.

use super::Store;
use crate::table::History;

impl Store {
    /// Whether [`Store::tidy`] has work.
    #[must_use]
    pub fn needs_tidying(&self) -> bool {
        self.has_needless_changes() || self.state.table.has_sparse_blocks()
    }

    /// Forgets one quota of changes, or else compacts one block.
    pub fn tidy(&mut self) {
        if self.has_needless_changes() {
            self.state.table.begin_step();
            self.state.trim_history(self.state.last_version);
            self.state.table.end_step();
        } else {
            self.state.table.compact_next_block();
        }
    }

    fn has_needless_changes(&self) -> bool {
        self.state.table.history().is_some_and(History::has_needless)
    }
}
