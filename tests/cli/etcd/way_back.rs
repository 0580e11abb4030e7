//! A store leaves: for a real etcd, or for a store with small revisions. Limits come along on the way in.

use super::{
    Running, command,
    setup::{Setup, free_address},
    wait_until,
};
use serde_json::json;
use std::{io::Write as _, net::TcpStream};

#[test]
#[ignore = "needs etcd"]
fn etcd_restores_a_snapshot_with_its_revisions_and_leases() {
    let setup = Setup::new();
    let ours = |words: &str| setup.etcdctl(&setup.store, words).unwrap();
    let address = free_address("127.0.114.1");
    let source = setup.etcd("source", "one", &address);
    setup.transact(&source, (0..3_000).map(|number| format!("put k{number} {number:0200}")));
    let lease = setup.grant(&source, 900);
    setup.import(&format!("http://{address} --idle 0s"));
    drop(source);

    let first = setup.store.split(',').next().unwrap().replace(' ', " http://");
    setup.etcdctl(&first, "endpoint status").unwrap();
    for (name, last, empty_revisions) in
        [("put", format!("put k7 again --lease {lease}"), 0), ("deleted", "del k8".into(), 1)]
    {
        ours(&last);
        let (revision, keys) = setup.content(&setup.store);
        setup.etcdctl(&first, &format!("snapshot save {name}.db")).unwrap();
        setup.etcdutl(&format!("snapshot status {name}.db")).unwrap();
        setup.etcdutl(&format!("snapshot restore {name}.db --data-dir {name}")).unwrap();

        let back = setup.etcd(name, "two", &address);
        let theirs = |words: &str| setup.etcdctl(&back.flags, words);
        assert!(setup.content(&back.flags) == (revision + empty_revisions, keys));
        assert!(theirs(&format!("get k7 --rev {}", revision - 1)).unwrap_err().contains("compacted"));
        assert!(theirs(&format!("lease timetolive {lease}")).unwrap().contains("TTL(900s)"));
        theirs(&format!("lease revoke {lease}")).unwrap();
        assert_eq!(theirs("get k7").unwrap(), "");

        // etcd can change the pages of the file.
        assert_eq!(theirs("del k1 --prefix").unwrap(), "1111\n");
        let (revision, keys) = setup.content(&back.flags);
        theirs(&format!("compact --physical {revision}")).unwrap();
        theirs("defrag").unwrap();
        assert!(setup.content(&back.flags).1 == keys);
    }
}

#[test]
#[ignore = "needs etcd"]
fn the_import_names_the_settings_for_raised_limits() {
    let setup = Setup::new();
    let url = format!("http://{}", free_address("127.0.114.2"));
    let etcd = setup.etcd_with("--data-dir etcd --max-txn-ops 200000 --max-request-bytes 6000000", &url, "");
    // etcdctl sends at most 2 MiB.
    let put = json!({ "key": "aw==", "value": "A".repeat(6_000_000) }).to_string();
    let mut stream = TcpStream::connect(url.trim_start_matches("http://")).unwrap();
    write!(stream, "POST /v3/kv/put HTTP/1.0\r\ncontent-length: {}\r\n\r\n{put}", put.len()).unwrap();
    assert!(std::io::read_to_string(stream).unwrap().contains("200 OK"));

    let result = setup.import(&format!("{url} --idle 0s --skip-oversized"));
    let commands = [0, 1].map(|index| &result["missing"][index]["commands"][0]);
    assert_eq!(
        commands,
        ["MERIDIAN_ETCD_TXN_OPS_MAX=100000 meridian start", "MERIDIAN_ETCD_REQUEST_BYTES_MAX=6000000 meridian start"]
    );
    assert_eq!(json!([result["safe_to_switch"], result["keys"]]), json!([false, 0]));

    let raised = Setup::of_node(
        "127.0.114.2",
        "--etcd-listen PORT --set etcd.txn_ops_max=100000 --set etcd.request_bytes_max=6000000",
    );
    let result = raised.import(&format!("{url} --idle 0s"));
    assert!(result["safe_to_switch"] == true && result["warnings"].to_string().contains("--max-txn-ops"), "{result}");
    assert!(raised.content(&raised.store) == setup.content(&etcd.flags));
}

#[test]
#[ignore = "needs etcdctl"]
fn the_doctor_names_a_large_revision_until_its_store_has_taken_the_way_down() {
    let small = free_address("127.0.114.4");
    let setup = Setup::of_node("127.0.114.3", &format!("--etcd-listen PORT,{small}=small"));
    let is_named =
        || setup.meridian("cluster doctor -o json").ok().map(|found| found.contains("15 or more digits: _etcd."));
    setup.meridian("etcd advance --revision 220918608722000").unwrap();
    setup.etcdctl(&setup.store, "put /route one").unwrap();
    wait_until("the doctor warns", || is_named() == Some(true));

    setup.meridian("keyspace create _etcd.small").unwrap();
    let mirror = Running::start(command(setup.dir.path(), &format!("etcdctl {} make-mirror {small}", setup.store)));
    wait_until("the key is copied", || setup.content(&format!("--endpoints {small}")).1[0]["mod_revision"] == 2);
    drop(mirror);
    setup.meridian("keyspace drop _etcd").unwrap();
    wait_until("the warning ends", || is_named() == Some(false));
}
