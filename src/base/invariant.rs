//! Assertions of invariants, for tests and for the search with new seeds.

/// Like [`debug_assert!`], with a message that states the invariant. Release builds do not evaluate the condition.
///
/// It is silent while a bug is [planted](crate::plant). Such a bug must reach the checkers of histories, because it is there
/// to test them.
#[macro_export]
macro_rules! invariant {
    ($holds:expr, $($statement:tt)+) => {
        debug_assert!($holds || $crate::plant::is_any_planted(), "broken invariant: {}", format_args!($($statement)+))
    };
}

#[cfg(test)]
#[cfg(debug_assertions)]
mod tests {
    use crate::plant::{self, Bug};

    #[test]
    fn a_broken_invariant_panics_unless_a_bug_is_planted() {
        let check = |index: u64| std::panic::catch_unwind(|| invariant!(index > 1, "index {index} rises"));
        assert!(check(2).is_ok());
        assert_eq!(*check(1).unwrap_err().downcast::<String>().unwrap(), "broken invariant: index 1 rises");
        plant::set(Some(Bug::VersionsGoBack));
        assert!(check(1).is_ok());
        plant::set(None);
    }
}
