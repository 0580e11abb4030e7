use super::*;
use proptest::prelude::*;

fn grant(right: Right, keyspace: &str, prefix: &'static str) -> Grant {
    Grant { prefix: prefix.into(), ..Grant::new(right, keyspace) }
}

fn user(grants: Vec<Grant>) -> User {
    User { grants, ..User::default() }
}

fn token(id: &str, sha256: u8, expires_ms: u64) -> Token {
    Token { id: id.to_owned(), sha256: vec![sha256; 32].into(), expires_ms }
}

fn range(start: &'static str, end: Option<&'static str>) -> Keys<'static> {
    Keys::Range(Span::new(start.into(), end.map(Into::into)))
}

#[test]
fn a_right_includes_those_before_it() {
    let key = Keys::One(b"k");
    for (right, may) in [
        (Right::Nothing, [false; 3]),
        (Right::Read, [true, false, false]),
        (Right::Write, [true, true, false]),
        (Right::Admin, [true; 3]),
    ] {
        let shop = user(vec![grant(right, "orders", "")]);
        assert_eq!([Right::Read, Right::Write, Right::Admin].map(|right| shop.may(right, "orders", &key)), may);
        assert_eq!((shop.sees("orders"), shop.administers("orders")), (may[0], may[2]));
        assert!(!shop.may(Right::Read, "other", &key) && !shop.sees("other") && !shop.may_everything());
        let all = user(vec![grant(right, ALL, "")]);
        assert_eq!([Right::Read, Right::Write, Right::Admin].map(|right| all.may(right, "orders", &key)), may);
        assert_eq!(all.may_everything(), may[2]);
    }
    let unknown = Grant { right: 9, ..Grant::new(Right::Admin, ALL) };
    assert!(!user(vec![unknown]).sees("orders"), "a right of a later release allows nothing");
}

#[test]
fn a_range_must_lie_within_the_grants() {
    let shop = user(vec![grant(Right::Read, "catalog", "eu-"), grant(Right::Write, "catalog", "eu.")]);
    for (keys, may) in [
        (Keys::One(b"eu-1"), true),
        (Keys::One(b"eu"), false),
        (range("eu-", Some("eu.")), true),
        (range("eu-1", Some("eu-2")), true),
        (range("eu-", None), false),
        (range("", None), false),
        (range("", Some("eu-2")), false),
        // Both grants together cover it, and neither does alone.
        (range("eu-", Some("eu/")), true),
        (range("eu-", Some("eu0")), false),
        (range("b", Some("a")), true),
    ] {
        assert_eq!(shop.may(Right::Read, "catalog", &keys), may, "{keys:?}");
    }
    assert!(!shop.may(Right::Write, "catalog", &range("eu-", Some("eu/"))), "only one of them allows writing");
    assert!(!shop.may(Right::Read, "orders", &range("b", Some("a"))), "an empty range of another keyspace");
    assert_eq!(shop.grants[0].to_string(), "read catalog, keys that begin with \"eu-\"");
}

#[test]
fn a_token_needs_its_secret_and_expires() {
    let shop = User { tokens: vec![token("a1", 7, 0), token("b2", 8, 500)], ..User::default() };
    let users = Users::default().with("shop".to_owned(), Some(shop), 5);
    let found = |id, sha256: u8, now_ms| {
        users.authenticate(id, &[sha256; 32], now_ms).map(|(account, expires_ms)| (&*account.name, expires_ms))
    };
    assert_eq!((found("a1", 7, u64::MAX), found("b2", 8, 499)), (Ok(("shop", 0)), Ok(("shop", 500))));
    assert_eq!(found("b2", 8, 500), Err(TokenFault::Expired));
    for (id, sha256) in [("a1", 8), ("b2", 7), ("c3", 7), ("", 7)] {
        assert_eq!(found(id, sha256, 0), Err(TokenFault::Unknown));
    }
    assert_eq!(users.authenticate("a1", &[], 0), Err(TokenFault::Unknown));
    let without = users.with("shop".to_owned(), None, 6);
    assert_eq!(without.authenticate("a1", &[7; 32], 0), Err(TokenFault::Unknown));
    assert_eq!((without.accounts().count(), without.version()), (0, 6));
}

#[test]
fn a_cluster_is_open_until_the_anonymous_user_is_limited() {
    let anonymous = |grants| Users::default().with(ANONYMOUS.to_owned(), Some(user(grants)), 2);
    assert!(Users::default().is_open() && anonymous(vec![grant(Right::Admin, ALL, "")]).is_open());
    assert!(!anonymous(vec![]).is_open() && !anonymous(vec![grant(Right::Write, ALL, "")]).is_open());
    let other = Users::default().with("shop".to_owned(), Some(User::default()), 2);
    assert!(other.is_open());
}

/// Short keys of few letters, so that many of them begin alike.
fn key() -> impl Strategy<Value = Vec<u8>> {
    proptest::collection::vec(prop_oneof![Just(0_u8), Just(b'a'), Just(b'b'), Just(255_u8)], 0..4)
}

fn any_grant() -> impl Strategy<Value = Grant> {
    let right = prop_oneof![Just(Right::Read), Just(Right::Write), Just(Right::Admin)];
    (right, prop_oneof![Just("x"), Just("y"), Just(ALL)], key())
        .prop_map(|(right, keyspace, prefix)| Grant { prefix: prefix.into(), ..Grant::new(right, keyspace) })
}

proptest! {
    /// Every key of an allowed range is allowed by the plainest reading of some grant.
    #[test]
    fn all_keys_of_an_allowed_range_lie_within_the_grants(
        grants in proptest::collection::vec(any_grant(), 0..4),
        start in key(),
        end in proptest::option::of(key()),
        keys in proptest::collection::vec(key(), 20),
    ) {
        let someone = user(grants);
        let span = Span::new(start.into(), end.map(Into::into));
        for (right, keyspace) in [(Right::Read, "x"), (Right::Write, "x"), (Right::Write, "y")] {
            let is_allowed = someone.may(right, keyspace, &Keys::Range(span.clone()));
            for key in &keys {
                let plain = someone.grants.iter().any(|grant| {
                    grant.right >= right as i32
                        && [ALL, keyspace].contains(&&*grant.keyspace)
                        && key.get(..grant.prefix.len()) == Some(&*grant.prefix)
                });
                prop_assert_eq!(someone.may(right, keyspace, &Keys::One(key)), plain);
                prop_assert!(plain || !is_allowed || !span.contains(key), "{:?} {:?} {:?}", someone, span, key);
            }
        }
    }

    /// Somebody who has a grant that includes another one may do all that the other one allows.
    #[test]
    fn a_grant_includes_only_what_it_allows(one in any_grant(), other in any_grant(), key in key()) {
        let (holder, of_other) = (user(vec![one]), user(vec![other.clone()]));
        prop_assert!(of_other.includes(&other));
        for (right, keyspace) in [(Right::Read, "x"), (Right::Write, "y"), (Right::Admin, "x")] {
            let may = |user: &User| user.may(right, keyspace, &Keys::One(&key));
            prop_assert!(!holder.includes(&other) || !may(&of_other) || may(&holder), "{:?} {:?}", holder, other);
        }
    }
}
