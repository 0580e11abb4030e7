//! What the tests measure, and how much more of it an old cluster may have than a young one.

use std::collections::BTreeMap;

/// Something that must not grow with age.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Quantity {
    /// Bytes of rows, remembered answers and histories, as the nodes count them.
    Counted,
    /// Bytes that the process has allocated and not freed.
    Heap,
    /// Bytes of anonymous resident memory.
    Resident,
    /// Bytes of logs and snapshots. They are one quantity, because a row moves from the log into a snapshot.
    Stored,
    /// Bytes of the encoded map.
    Map,
    /// Time series in `/metrics`.
    Series,
}

/// An amount of some quantities. The others are 0.
#[derive(Clone, Default, Debug)]
pub(super) struct Measure(BTreeMap<Quantity, u64>);

impl Measure {
    pub(super) fn add(&mut self, quantity: Quantity, amount: u64) {
        *self.0.entry(quantity).or_default() += amount;
    }

    pub(super) fn get(&self, quantity: Quantity) -> u64 {
        self.0.get(&quantity).copied().unwrap_or(0)
    }

    /// Describes each quantity that is above its [`limit`]. `slack` is the part that does not depend on the rows.
    pub(super) fn excess_over(&self, young: &Self, slack: &Self) -> Vec<String> {
        let describe = |(quantity, old): (&Quantity, &u64)| {
            let young = young.get(*quantity);
            let most = limit(young, slack.get(*quantity));
            (*old > most).then(|| format!("{quantity:?} has grown from {young} to {old}, and may be {most}"))
        };
        self.0.iter().filter_map(describe).collect()
    }
}

/// The most that counts as equal to `young`.
pub(super) const fn limit(young: u64, slack: u64) -> u64 {
    young + young / 5 + slack
}

/// The number of series in a page of metrics. The buckets of a histogram count as one. Long steps are left out: their series
/// are lines of the source code, and which of them appear depends on the load of the machine.
pub(super) fn series_in(page: &str) -> u64 {
    let is_counted = |line: &&str| !line.contains("_bucket{") && !line.starts_with("meridian_long_steps_total{");
    page.lines().filter(|line| line.starts_with("meridian_")).filter(is_counted).count() as u64
}
