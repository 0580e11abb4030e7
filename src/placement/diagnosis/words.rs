//! Numbers, nodes and partitions as text for users.

use meridian_base::key::{DRIVER, NodeId, PartitionId};
use meridian_base::words::counted;
pub(super) use meridian_base::words::verb;

/// Most partitions or nodes that are named in one line.
const NAMED_MAX: usize = 10;

fn list<T: ToString>(all: &[T], last: &str) -> String {
    let named: Vec<String> = all.iter().take(NAMED_MAX).map(T::to_string).collect();
    match named.split_last() {
        Some((end, begin)) if all.len() <= NAMED_MAX && !begin.is_empty() => format!("{}{last}{end}", begin.join(", ")),
        _ if all.len() > NAMED_MAX => format!("{}, …", named.join(", ")),
        _ => named.join(", "),
    }
}

/// `n1, n2, n3`.
pub(super) fn nodes(all: &[NodeId]) -> String {
    list(all, ", ")
}

/// `n1, n2 or n3`.
pub(super) fn one_of(all: &[NodeId]) -> String {
    list(all, " or ")
}

/// `n1, n2 and n3`.
pub(super) fn all_of(all: &[NodeId]) -> String {
    list(all, " and ")
}

/// `p1, p2`, or `the placement driver`.
pub(super) fn partitions(all: &[PartitionId]) -> String {
    let name = |id: &PartitionId| if *id == DRIVER { "the placement driver".to_owned() } else { id.to_string() };
    list(&all.iter().map(name).collect::<Vec<_>>(), ", ")
}

/// `1 partition`, `2 partitions`.
pub(super) fn count(number: usize) -> String {
    counted(number, "partition")
}

/// A time in the largest unit of which it has at least two: `800 ms`, `90 s`, `5 min`, `3 days`.
#[must_use]
pub fn time(ms: u64) -> String {
    let units = [(86_400_000, "days"), (3_600_000, "h"), (60_000, "min"), (1_000, "s")];
    let unit = units.into_iter().find(|(unit, _)| ms >= 2 * unit);
    unit.map_or_else(|| format!("{ms} ms"), |(unit, name)| format!("{} {name}", ms.saturating_add(unit / 2) / unit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_shortened_and_end_with_a_word() {
        let ids = |count: u64| (1..=count).map(NodeId).collect::<Vec<_>>();
        assert_eq!([one_of(&ids(1)), one_of(&ids(2)), all_of(&ids(3))], ["n1", "n1 or n2", "n1, n2 and n3"]);
        assert!(one_of(&ids(11)).ends_with("n10, …"));
        assert_eq!(partitions(&[DRIVER, PartitionId(7)]), "the placement driver, p7");
    }

    #[test]
    fn times_have_a_unit_that_fits() {
        let times = [800, 90_000, 300_000, 7_200_000, 259_200_000].map(time);
        assert_eq!(times, ["800 ms", "90 s", "5 min", "2 h", "3 days"]);
    }
}
