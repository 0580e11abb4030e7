//! The batches of `meridian etcd import`.

use super::*;
use meridian_base::key::hex;
use meridian_etcd::{Action as Etcd, Fault, Import, Imported, LeaseRange, Reply as EtcdReply, Revoke, pb};
use prost::Message as _;

fn key_of(key: &'static str, [create_revision, mod_revision, version]: [i64; 3], lease: i64) -> pb::KeyValue {
    pb::KeyValue { key: key.into(), create_revision, mod_revision, version, value: "v".into(), lease }
}

fn deletion(key: &'static str) -> pb::KeyValue {
    pb::KeyValue { key: key.into(), ..Default::default() }
}

fn leases(first: i64, last: i64, ttls: &[(i64, u64)]) -> Import {
    Import { leases: Some(LeaseRange { first, last, ttls: ttls.iter().copied().collect() }), ..Import::default() }
}

fn keys(keys: &[pb::KeyValue], revision: i64) -> Import {
    Import { keys: keys.to_vec(), revision, ..Import::default() }
}

fn execute(log: &mut Log, action: Etcd) -> EtcdReply {
    let Ok(Effect::Etcd(reply)) = log.op(Op::Etcd(Box::new(action.into()))) else { panic!("no reply of etcd's API") };
    reply.unwrap()
}

fn send(log: &mut Log, import: Import) -> Imported {
    let EtcdReply::Imported(state) = execute(log, Etcd::Import(import)) else { panic!("no reply to an import") };
    state
}

/// Applies a batch with the current fencing token.
fn import(log: &mut Log, batch: Import) {
    let fencing_token = Some(send(log, Import::default()).fencing_token);
    assert!(send(log, Import { fencing_token, ..batch }).is_applied);
}

fn listed(log: &Log, revision: i64) -> Result<Vec<pb::KeyValue>, Fault> {
    let view = log.store.etcd().unwrap();
    let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), revision, ..Default::default() };
    let mut read = view.range(&all)?;
    while !read.step(view)? {}
    let EtcdReply::Range(reply) = read.finish() else { panic!("no range") };
    Ok(reply.kvs)
}

fn put(log: &mut Log, key: &'static str) {
    execute(log, Etcd::Put(pb::PutRequest { key: key.into(), value: "v".into(), ..Default::default() }));
}

#[test]
fn imported_keys_keep_their_numbers_and_the_store_goes_on_behind_them() {
    let mut log = Log::all();
    let [a, b] = [key_of("a", [3, 40, 7], 0), key_of("b", [9, 9, 1], 0)];
    import(&mut log, keys(&[a.clone(), b], 0));
    assert_eq!(log.store.etcd().unwrap().revision(), 40, "no key is newer than its store");
    import(&mut log, keys(&[deletion("b"), deletion("c")], 50));
    put(&mut log, "a");
    assert_eq!(listed(&log, 0), Ok(vec![key_of("a", [3, 51, 8], 0)]));
    assert_eq!(listed(&log, 50), Ok(vec![a]));
    assert_eq!(listed(&log, 49), Err(Fault::COMPACTED));
    let view = log.store.etcd().unwrap();
    let all = EventFilter { span: Span::all(), puts: true, deletions: true, with_previous: false };
    let (events, next) = view.events(&all, 51, &mut EventBudget { changes: 100, bytes: 1_000 });
    assert_eq!((events.len(), next), (1, 52));
}

#[test]
fn a_watch_begins_only_behind_the_imported_revision() {
    for first in [vec![], vec![key_of("a", [2, 2, 1], 0)]] {
        let mut log = Log::all();
        import(&mut log, keys(&first, 0));
        log.now_ms += 1_000;
        import(&mut log, keys(&[], 50));
        assert_eq!(log.store.etcd().unwrap().first_watchable(), 51, "revision 50 had events in the source");
    }
}

#[test]
fn an_import_never_lowers_the_revision() {
    let mut log = Log::all();
    execute(&mut log, Etcd::Advance(1_000));
    import(&mut log, keys(&[key_of("a", [3, 40, 7], 0)], 50));
    assert_eq!(listed(&log, 1_000), Ok(vec![key_of("a", [3, 40, 7], 0)]));
    assert_eq!(log.store.etcd().unwrap().revision(), 1_000);
}

#[test]
fn a_delayed_batch_undoes_no_later_write() {
    let later: [fn(&mut Log); 3] = [
        |log| import(log, keys(&[deletion("a")], 0)),
        |log| import(log, leases(1, 9, &[(7, 60)])),
        |log| put(log, "a"),
    ];
    for write in later {
        let mut log = Log::all();
        import(&mut log, keys(&[key_of("a", [2, 2, 1], 0)], 9));
        let fencing_token = Some(send(&mut log, Import::default()).fencing_token);
        write(&mut log);
        let before = listed(&log, 0);
        assert!(!send(&mut log, Import { fencing_token, ..keys(&[key_of("a", [2, 5, 2], 0)], 9) }).is_applied);
        assert_eq!(listed(&log, 0), before);
    }
}

#[test]
fn leases_are_replaced_within_their_range_and_own_their_keys() {
    let mut log = Log::all();
    import(&mut log, leases(i64::MIN, i64::MAX, &[(-4, 5), (7, 60), (8, 60), (20, 9)]));
    import(&mut log, keys(&[key_of("a", [2, 2, 1], 7), key_of("b", [3, 3, 1], 8)], 0));
    log.now_ms += 1_000;
    import(&mut log, leases(1, 19, &[(7, 60)]));
    let ends = log.store.etcd().unwrap().leases().map(|(id, lease)| (id, lease.ends_ms - START_MS));
    assert_eq!(ends.collect::<Vec<_>>(), [(-4, 5_000), (20, 9_000), (7, 61_000)]);
    execute(&mut log, Etcd::Revoke(Revoke { id: 7, ends_ms: 0 }));
    assert_eq!(listed(&log, 0), Ok(vec![key_of("b", [3, 3, 1], 8)]));
}

#[test]
fn batches_that_would_damage_the_store_are_refused() {
    let valid = key_of("b", [2, 3, 1], 0);
    assert_eq!(keys(&[deletion("a"), valid.clone()], 9).check(100), Ok(()));
    for wrong in [
        keys(&[valid.clone(), valid.clone()], 0),
        keys(&[valid.clone(), deletion("a")], 0),
        keys(&[deletion("")], 0),
        keys(&[key_of("a", [4, 3, 1], 0)], 0),
        keys(&[key_of("a", [0, 3, 1], 0)], 0),
        keys(&[key_of("a", [2, 3, -1], 0)], 0),
        keys(&[key_of("a", [2, 100, 1], 0)], 0),
        keys(&[pb::KeyValue { value: vec![0; meridian_etcd::ROW_BYTES_MAX].into(), ..valid }], 0),
        leases(9, 1, &[]),
        leases(1, 9, &[(10, 5)]),
        leases(-1, 9, &[(0, 5)]),
        leases(1, 9, &[(1, 0)]),
    ] {
        assert!(wrong.check(100).is_err(), "{:?}", wrong.leases);
    }
}

#[test]
fn the_bytes_of_a_batch_and_of_its_fencing_token_never_change() {
    let mut log = Log::all();
    let batch =
        Import { keys: vec![key_of("a", [2, 3, 4], 7), deletion("b")], revision: 5, ..leases(1, 9, &[(7, 60)]) };
    let command = meridian_etcd::Command::from(Etcd::Import(Import { fencing_token: Some(1), ..batch.clone() }));
    assert_eq!(
        hex(&command.encode_to_vec()),
        "522c090100000000000000120e0a016110021803200\
         42a0176300712030a01621a0a080110091a040807103c2005"
    );
    // The token decides whether an entry is applied, so all releases must compute the same.
    import(&mut log, batch);
    assert_eq!(send(&mut log, Import::default()).fencing_token, 3_609_242_587_168_904_446);
}
