//! A store leaves: for a real etcd, or for a store with small revisions. Limits come along on the way in.

use super::{
    Running, command, run,
    setup::{Setup, free_address},
    wait_until,
};
use serde_json::json;
use std::{fs, io::Write as _, net::TcpStream};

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
fn the_snapshot_of_a_protected_store_asks_for_logins() {
    let dir = tempfile::tempdir().unwrap();
    let host = "127.0.114.5";
    run(dir.path(), &format!("meridian cert new certs 127.0.0.1 {host}")).unwrap();
    for user in ["root", "app", "reader", "tenant", "stranger"] {
        run(dir.path(), &format!("meridian cert user certs {user}")).unwrap();
    }
    let files = |folder: &str| format!("--cacert certs/node/ca.crt --cert {folder}/tls.crt --key {folder}/tls.key");
    let setup = Setup::with(dir, "--tls certs/node");
    let store = format!("{} {}", setup.store.split(',').next().unwrap().replace(' ', " https://"), files("certs/node"));
    setup.meridian("keyspace create _etcd.other --tls certs/node").unwrap();
    for words in ["app --write _etcd/app/", "tenant --etcd-store other"] {
        setup.meridian(&format!("user add {words} --tls certs/node")).unwrap();
    }
    let role = ["role add view", "role grant-permission view read secret", "user add reader:old"];
    for words in role.into_iter().chain(["user grant-role reader view", "put secret 1", "snapshot save saved.db"]) {
        setup.etcdctl(&store, words).unwrap();
    }

    setup.etcdutl("snapshot restore saved.db --data-dir back").unwrap();
    let url = format!("https://{}", free_address(host));
    let flags = "--data-dir back --cert-file certs/node/tls.crt --key-file certs/node/tls.key --client-cert-auth \
                 --trusted-ca-file certs/node/ca.crt";
    let _back = setup.etcd_with(flags, &url, &files("certs/users/root"));
    let call = |user: &str, words: &str| {
        setup.etcdctl(&format!("--endpoints {url} {}", files(&format!("certs/users/{user}"))), words)
    };
    assert_eq!(call("root", "user list").unwrap(), "app\nreader\nroot\n");
    assert_eq!(call("reader", "get secret").unwrap(), "secret\n1\n");
    call("app", "put app/k 1").unwrap();
    for (user, words) in [("stranger", "get secret"), ("app", "get secret"), ("reader", "put secret 2")] {
        assert!(call(user, words).unwrap_err().contains("permission denied"), "{user}: {words}");
    }

    // No password works until root sets one.
    assert!(call("stranger", "--user reader:old get secret").unwrap_err().contains("authentication failed"));
    fs::write(setup.dir.path().join("password"), "new\n").unwrap();
    let line =
        format!("etcdctl --endpoints {url} {} user passwd reader --interactive=false", files("certs/users/root"));
    let password = fs::File::open(setup.dir.path().join("password")).unwrap();
    assert!(command(setup.dir.path(), &line).stdin(password).output().unwrap().status.success());
    assert_eq!(call("stranger", "--user reader:new get secret").unwrap(), "secret\n1\n");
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
