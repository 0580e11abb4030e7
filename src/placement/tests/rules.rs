//! Each rule has a log, which gives the state that release 0.8 has made of it, and gives another result if the rule is flipped.

#[path = "old_logs.rs"]
mod old_logs;

use super::*;
use std::cell::Cell;

/// Copies one field of the second rules into the first.
type Flip = fn(&mut Rules, Rules);

thread_local! {
    /// The flip that this test makes, and the rules from which it takes the field.
    static FLIP: Cell<Option<(Flip, Rules)>> = const { Cell::new(None) };
}

pub(super) fn flipped(mut rules: Rules) -> Rules {
    if let Some((flip, other)) = FLIP.get() {
        flip(&mut rules, other);
    }
    rules
}

fn at(level: u32) -> Rules {
    Rules::of(Level::from_number(level))
}

/// Replays a log at the last level without its rule, and at the first one with it.
fn check(since: u32, [before, after]: [&str; 2], log: fn(&mut old_logs::Log), flip: Flip) {
    for (level, recorded, other) in [(since - 1, before, since), (since, after, since - 1)] {
        assert_eq!(old_logs::digest(level, log), recorded, "at level {level}");

        FLIP.set(Some((flip, at(other))));
        let wrong = old_logs::digest(level, log);
        FLIP.set(None);
        assert_ne!(wrong, recorded, "the log does not notice the rule of level {other} at level {level}");
    }
}

macro_rules! recorded {
    ($($rule:ident: $since:literal, $before:literal, $after:literal;)*) => {
        $(
            #[test]
            fn $rule() {
                check($since, [$before, $after], old_logs::$rule, |rules, other| rules.$rule = other.$rule);
            }
        )*

        /// Does not compile if a rule has no log.
        #[test]
        fn a_rule_changes_only_at_the_level_of_its_log() {
            let first = at(1);
            let latest = Rules::of(Level::LATEST);
            for level in 1..=Level::LATEST.number() {
                let expected = Rules { $($rule: if level < $since { first.$rule } else { latest.$rule }),* };
                assert_eq!(at(level), expected);
            }
        }
    };
}

// The rule, its level, and the digests of its log before and at that level. Never record them again.
recorded! {
    may_require_tls: 2, "a8d63c0851c33707", "65adcb37a673e3ee";
    may_create_leases: 2, "54e7989b7440af8c", "e0087c6930f44a51";
    may_name_default_store: 3, "17d1e711b15999b1", "3c0dc3b246e0114a";
    may_name_other_stores: 4, "c6f443f77d131506", "2e25cd0468149a0c";
    user_may_begin_with_digit: 4, "537e9ecc257234e8", "c58afeeb2a2f9beb";
    keyspaces_max: 4, "2212517f6509b1ab", "690e2c82877f10d9";
    users_max: 4, "769acfad2af67f76", "5e293d8d3b0ce8db";
    roles_max: 4, "dbfbaf627d38dd23", "3c23496314ef7d39";
    quotas_max: 4, "46fb628b59a16d90", "2b9a128356652447";
    places_among_partners: 4, "1d55f45a02ab1962", "69e0bbc40a320fc8";
    shrinking_may_choose_others: 4, "88f98c8365c042e5", "0aa301ca99c28311";
    nodes_may_share_address: 5, "ab7478fcb9fbdfd3", "00f55ea6f00e88a0";
    permissions_max: 5, "4689a1a4ff9f80ac", "21e35191aa5a27d7";
    remembers_revoked_names: 5, "200335c6f94c1dc3", "683f722808154bb9";
    may_remove_any_missing_role: 5, "9636e7fefb650f71", "4f0a916d6298f303";
    root_may_name_store: 5, "eb177ee00b16f382", "5ef00e3d13ae32e3";
    notes_recoveries: 5, "f69492dc983500d6", "dd1d76c4f0721004";
}

/// The logs end soon after the old limits.
#[test]
fn the_present_limits_are_part_of_the_format() {
    let Rules { keyspaces_max, users_max, roles_max, quotas_max, .. } = Rules::of(Level::LATEST);
    assert_eq!([keyspaces_max, users_max, roles_max, quotas_max], [4_096, 4_000, 4_000, 8_192]);
}
