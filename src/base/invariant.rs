//! Assertions of invariants: `hard_invariant!` in every build, and `invariant!` for tests and the search with new seeds.

use std::{fmt, panic::Location, sync::OnceLock};

/// If this variable is set, a planted bug does not silence `hard_invariant!`. So a test can see a node stop.
pub const LOUD_VARIABLE: &str = "MERIDIAN_PLANT_BREAKS_INVARIANTS";

static STOP: OnceLock<fn(&str) -> !> = OnceLock::new();

/// Asserts an invariant of Raft or of the log in every build, with a message that states it. A broken one calls the function
/// of [`stop_with`](crate::invariant::stop_with), or panics if there is none.
///
/// The condition must take constant time. No request and no damaged file may make it false: those get errors. It must depend
/// on the state of one node, because a check of replicated data would stop all replicas at once.
#[macro_export]
macro_rules! hard_invariant {
    ($holds:expr, $($statement:tt)+) => {{
        let holds: bool = $holds;
        if !holds {
            $crate::invariant::broken(format_args!($($statement)+));
        }
    }};
}

/// Sets the function that ends the process when a `hard_invariant!` is broken. It gets the message. The first call counts.
pub fn stop_with(stop: fn(&str) -> !) {
    let _set_before = STOP.set(stop);
}

/// Reports a broken `hard_invariant!`. It returns only while a bug is planted.
#[cold]
#[doc(hidden)]
#[track_caller]
pub fn broken(statement: fmt::Arguments<'_>) {
    if crate::plant::is_any_planted() && std::env::var_os(LOUD_VARIABLE).is_none() {
        return;
    }
    if let Some(stop) = STOP.get() {
        stop(&format!("broken invariant: {statement} (at {})", Location::caller()));
    }
    panic!("broken invariant: {statement}");
}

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

    #[test]
    fn a_broken_hard_invariant_panics_where_no_process_ends_for_it() {
        let check = |index: u64| std::panic::catch_unwind(|| hard_invariant!(index > 1, "index {index} rises"));
        assert!(check(2).is_ok());
        assert_eq!(*check(1).unwrap_err().downcast::<String>().unwrap(), "broken invariant: index 1 rises");
    }
}
