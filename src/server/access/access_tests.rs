use super::*;
use bytes::Bytes;
use meridian_placement::access::{Grant, User};
use meridian_proto::v1::{self, batch_item};
use proptest::prelude::*;

fn account(grants: Vec<Grant>) -> Account {
    Account { name: "shop".to_owned(), user: User { grants, ..User::default() } }
}

#[test]
fn a_token_counts_as_used_when_the_node_knows_its_user() {
    let proof = || Proof::Token("5f3a".into(), [0; 32]);
    let sender = |rights| Sender { proof: proof(), rights, ..Sender::default() };
    assert_eq!(sender(Rights::Unknown).known_token(), None, "the node is starting");
    let known = sender(Rights::Of(Arc::new(account(Vec::new()))));
    assert_eq!(known.known_token().map(|id| &**id), Some("5f3a"));
}

#[test]
fn rights_that_are_wider_or_the_same_include_the_old_ones() {
    let of = |grants| Rights::Of(Arc::new(account(grants)));
    let grant = |right, prefix: &'static str| Grant { prefix: prefix.into(), ..Grant::new(right, "orders") };
    let shop = of(vec![grant(Right::Read, "eu-"), grant(Right::Write, "us-")]);
    for (now, include) in [
        (Rights::Everything, true),
        (of(vec![grant(Right::Write, "us-"), grant(Right::Write, "e")]), true),
        (of(vec![Grant::new(Right::Write, ALL)]), true),
        (of(vec![grant(Right::Read, "eu-"), grant(Right::Read, "us-")]), false),
        (of(vec![grant(Right::Write, "us-")]), false),
        (of(Vec::new()), false),
        (Rights::Unknown, false),
    ] {
        assert_eq!(now.include(&shop), include, "{now:?}");
    }
    assert!(of(vec![Grant::new(Right::Admin, ALL)]).include(&Rights::Everything));
    assert!(!of(vec![Grant::new(Right::Write, ALL)]).include(&Rights::Everything), "the cluster was closed");
}

/// Keys of up to two letters.
fn universe() -> Vec<Bytes> {
    let letters = *b"abc";
    let longer = letters.iter().flat_map(|first| letters.iter().map(|second| Bytes::from(vec![*first, *second])));
    [Bytes::new()].into_iter().chain(letters.iter().map(|letter| Bytes::from(vec![*letter]))).chain(longer).collect()
}

fn key() -> impl Strategy<Value = Bytes> {
    prop::sample::select(universe())
}

fn bound() -> impl Strategy<Value = Option<v1::Bound>> {
    prop::option::of((key(), any::<bool>()).prop_map(|(key, inclusive)| v1::Bound { key, inclusive }))
}

fn range() -> impl Strategy<Value = Option<v1::KeyRange>> {
    prop::option::of((bound(), bound()).prop_map(|(lower, upper)| v1::KeyRange { lower, upper }))
}

fn item() -> impl Strategy<Value = v1::BatchItem> {
    (key(), 0..4).prop_map(|(key, kind)| {
        let op = match kind {
            0 => batch_item::Op::Put(v1::PutRequest { key, return_previous: true, ..Default::default() }),
            1 => batch_item::Op::Delete(v1::DeleteRequest { key, ..Default::default() }),
            2 => batch_item::Op::CompareAndSet(v1::CompareAndSetRequest { key, ..Default::default() }),
            _ => batch_item::Op::Increment(v1::IncrementRequest { key, ..Default::default() }),
        };
        v1::BatchItem { op: Some(op) }
    })
}

/// Any request for rows of the keyspace `x`, with the keys that it names.
fn op() -> impl Strategy<Value = Op> {
    let keyspace = || "x".to_owned();
    prop_oneof![
        key().prop_map(move |key| Op::Get(v1::GetRequest { keyspace: keyspace(), key, ..Default::default() })),
        prop::collection::vec(key(), 0..4).prop_map(move |keys| Op::BatchGet(v1::BatchGetRequest {
            keyspace: keyspace(),
            keys,
            ..Default::default()
        })),
        prop::collection::vec(item(), 0..4).prop_map(move |items| Op::Write(v1::BatchRequest {
            keyspace: keyspace(),
            items,
            ..Default::default()
        })),
        (range(), key(), any::<i32>()).prop_map(move |(range, prefix, order)| {
            Op::Scan(v1::ScanRequest { keyspace: keyspace(), range, prefix, order, ..Default::default() })
        }),
        (range(), key()).prop_map(move |(range, prefix)| {
            Op::Count(v1::CountRequest { keyspace: keyspace(), range, prefix, ..Default::default() })
        }),
        (range(), key()).prop_map(move |(range, prefix)| {
            Op::DeleteRange(v1::DeleteRangeRequest { keyspace: keyspace(), range, prefix, ..Default::default() })
        }),
        key().prop_map(move |key| Op::Put(v1::PutRequest { keyspace: keyspace(), key, ..Default::default() })),
        key().prop_map(move |key| Op::Increment(v1::IncrementRequest {
            keyspace: keyspace(),
            key,
            ..Default::default()
        })),
    ]
}

/// The keys that a request reads or writes, found by trying all.
fn touched(op: &Op) -> Vec<Bytes> {
    let in_range = |range: &Option<v1::KeyRange>, prefix: &Bytes| {
        let range = range.clone().unwrap_or_default();
        let above = |key: &Bytes, bound: &v1::Bound| *key > bound.key || (bound.inclusive && *key == bound.key);
        let below = |key: &Bytes, bound: &v1::Bound| *key < bound.key || (bound.inclusive && *key == bound.key);
        let is_in = |key: &Bytes| {
            range.lower.as_ref().is_none_or(|bound| above(key, bound))
                && range.upper.as_ref().is_none_or(|bound| below(key, bound))
        };
        universe().into_iter().filter(|key| key.starts_with(prefix) && is_in(key)).collect()
    };
    match op {
        Op::Get(get) => vec![get.key.clone()],
        Op::BatchGet(get) => get.keys.clone(),
        Op::Put(put) => vec![put.key.clone()],
        Op::Increment(increment) => vec![increment.key.clone()],
        Op::Write(batch) => {
            let key = |item: &v1::BatchItem| match item.op.clone().unwrap() {
                batch_item::Op::Put(put) => put.key,
                batch_item::Op::Delete(delete) => delete.key,
                batch_item::Op::CompareAndSet(cas) => cas.key,
                batch_item::Op::Increment(increment) => increment.key,
            };
            batch.items.iter().map(key).collect()
        }
        Op::Scan(scan) => in_range(&scan.range, &scan.prefix),
        Op::Count(count) => in_range(&count.range, &count.prefix),
        Op::DeleteRange(delete) => in_range(&delete.range, &delete.prefix),
        other => panic!("not made here: {other:?}"),
    }
}

proptest! {
    #[test]
    fn all_that_an_allowed_request_touches_lies_within_the_grants(
        grants in prop::collection::vec((1..4_i32, prop::sample::select(vec!["x", "y", ALL]), key()), 0..4),
        op in op(),
        is_routed in any::<bool>(),
    ) {
        let grants = grants.into_iter().map(|(right, keyspace, prefix)| Grant { right, keyspace: keyspace.to_owned(), prefix, end: None });
        let shop = account(grants.collect());
        let needed = if is_write(Some(&op)) { Right::Write } else { Right::Read } as i32;
        let lies_within = touched(&op).iter().all(|key| {
            let covers = |grant: &Grant| grant.right >= needed && grant.keyspace != "y" && key.starts_with(&grant.prefix);
            shop.user.grants.iter().any(covers)
        });
        let is_allowed = lacks(&shop, &op, is_routed).is_none();
        prop_assert!(lies_within || !is_allowed, "{:?}", shop);
        let names_keys = !matches!(op, Op::Scan(_) | Op::Count(_) | Op::DeleteRange(_));
        prop_assert!(!names_keys || is_allowed == (lies_within && shop.user.sees("x")), "{:?}", shop);
    }
}

#[test]
fn a_transaction_deletes_only_ranges_that_its_user_may_write() {
    let shop = account(vec![Grant { prefix: "a/".into(), ..Grant::new(Right::Write, "x") }]);
    let lacks_for = |prefix: &'static str| {
        let delete_range =
            Some(Box::new(v1::DeleteRangeRequest { prefix: prefix.into(), all: true, ..Default::default() }));
        let writes = vec![v1::KeyedItem { keyspace: "x".to_owned(), item: None, delete_range }];
        let request = v1::TransactRequest { writes, ..Default::default() };
        lacks(&shop, &Op::Transact(op::Transact { request, ..Default::default() }), false).is_some()
    };
    assert_eq!(["a/b", "a", "b", ""].map(lacks_for), [false, true, true, true]);
}

#[test]
fn a_transaction_gives_no_right_on_other_keys_and_keyspaces() {
    let shop = account(vec![Grant::new(Right::Write, "x")]);
    let put = || v1::PutRequest { key: "a".into(), ..Default::default() };
    let item = || v1::BatchItem { op: Some(batch_item::Op::Put(put())) };
    let writes = vec![v1::KeyedItem { keyspace: "x".to_owned(), item: Some(item()), delete_range: None }];
    let request = v1::TransactRequest { writes, ..Default::default() };
    let transact = |keyspace: &str| {
        Op::Transact(op::Transact { keyspace: keyspace.to_owned(), request: request.clone(), answer_bytes_max: 0 })
    };
    assert_eq!((lacks(&shop, &transact("x"), true), lacks(&shop, &transact(""), false)), (None, None));
    assert_eq!(lacks(&shop, &transact("y"), true), Some((Right::Write, "y")), "the partition belongs to y");
    let other = account(vec![Grant::new(Right::Write, "y")]);
    assert_eq!(lacks(&other, &transact("y"), true), Some((Right::Write, "x")), "the row belongs to x");
    let reader = account(vec![Grant::new(Right::Read, ALL)]);
    assert_eq!(lacks(&reader, &transact(""), false), Some((Right::Write, "x")));
    for keyspace in ["y", "_leases"] {
        let empty = Op::Verify(op::Verify { keyspace: keyspace.to_owned(), ..Default::default() });
        assert_eq!(lacks(&shop, &empty, true), Some((Right::Read, keyspace)));
    }
}

#[test]
fn a_refusal_names_what_the_user_may_do() {
    let error =
        denied(&account(vec![Grant::new(Right::Read, "orders")]), "needs the right write on all these keys of orders");
    assert_eq!(error.kind(), ErrorKind::PermissionDenied);
    assert!(error.message.ends_with("the user shop may: read orders"), "{error}");
    assert!(denied(&account(vec![]), "x").message.ends_with("may: nothing"));
    let many = (0..9).map(|n| Grant::new(Right::Read, &format!("k{n}"))).collect();
    assert!(denied(&account(many), "x").message.ends_with("read k4; and 4 more"));
}
