//! When `meridian etcd import` says that the clients can switch, and what it says otherwise.

use super::{
    Running, command, run,
    setup::{Setup, free_address},
};
use serde_json::{Value, json};

/// The kinds of what is missing.
fn missing(result: &Value) -> Vec<&str> {
    let kinds: Vec<_> = result["missing"].as_array().unwrap().iter().map(|one| one["kind"].as_str().unwrap()).collect();
    assert_eq!(result["safe_to_switch"], kinds.is_empty(), "{result}");
    kinds
}

#[test]
#[ignore = "needs etcd"]
fn a_store_is_safe_only_if_somebody_reaches_all_its_keys() {
    let setup = Setup::new();
    let address = free_address("127.0.79.11");
    let etcd = setup.etcd_with("--data-dir data", &format!("http://{address}"), "");
    setup.transact(&etcd, ["put /a/1 one", "put /b/1 two"].map(str::to_owned));
    let import = |store: &str| format!("{address} --store {store} --idle 0s");

    // A script may import first, and make its users afterwards.
    let said = setup.meridian(&format!("etcd import {}", import("t1"))).unwrap_err();
    assert!(said.contains("do not switch yet") && !said.contains("safe to switch"), "{said}");
    for read in ["get /a/1", "member list"] {
        let refusal = setup.etcdctl(&format!("{} --command-timeout 2s", setup.store), read);
        assert!(refusal.is_err(), "{read} has made an empty default store");
    }
    assert_eq!(setup.meridian("etcd list -o plain").unwrap(), "_etcd.t1\n");
    let add = said.lines().find_map(|line| line.trim().strip_prefix("meridian user add USER")).unwrap();
    let token = setup.meridian(&format!("user add kube {add}")).unwrap();
    assert_eq!(setup.etcdctl(&format!("{} --user kube:{token}", setup.store), "get /a/1").unwrap(), "/a/1\none\n");
    assert_eq!(setup.meridian("etcd access --store t1 -o plain").unwrap(), "kube\n");
    assert_eq!(setup.etcdctl(&setup.store, "get /a/1").unwrap(), "", "now a read makes the default store");

    for (store, grant, kinds) in [("t2", "--write _etcd.t2//a/", vec!["no_right"]), ("t3", "", vec![])] {
        setup.meridian(&format!("keyspace create _etcd.{store}")).unwrap();
        setup.meridian(&format!("user add {store} --etcd-store {store} {grant}")).unwrap();
        let result = setup.import(&import(store));
        assert_eq!(missing(&result), kinds);
        let user = result["access"]["users"].as_array().unwrap().iter().find(|user| user["name"] == store).unwrap();
        let counts =
            [&user["endpoints"], &result["access"]["nodes_unknown"]].map(|list| list.as_array().unwrap().len());
        assert!(counts[0] > 1 && counts[0] + counts[1] == 3, "other nodes tell their ports: {result}");
    }
    let said = setup.meridian(&format!("etcd import {}", import("_etcd"))).unwrap();
    assert!(said.contains("\nsafe to switch") && said.contains("admin on all keys"), "{said}");
}

#[test]
#[ignore = "needs etcd"]
fn a_client_of_the_default_store_keeps_its_name() {
    let setup = Setup::with(tempfile::tempdir().unwrap(), "--nodes 1");
    let address = free_address("127.0.79.12");
    let etcd = setup.etcd_with("--data-dir data", &format!("http://{address}"), "");
    for user in ["neighbour", "other"] {
        setup.etcdctl(&etcd.flags, &format!("user add {user}:secret")).unwrap();
    }
    let following = setup.begin_import(&format!("{address} --store t1 --follow"));
    following.wait_for("is current");
    let neighbour = format!("{} --user neighbour:any", setup.store);
    setup.etcdctl(&neighbour, "put mine 1").unwrap();
    drop(following);
    let result = setup.import(&format!("{address} --store t1 --idle 0s"));
    assert_eq!(result["users"], json!({}));
    assert!(result["not_copied"].to_string().contains("would be refused once a named store has a user"), "{result}");
    assert_eq!(setup.etcdctl(&neighbour, "get mine").unwrap(), "mine\n1\n");

    setup.meridian("user add neighbour --write _etcd").unwrap();
    let result = setup.import(&format!("{address} --store t2 --idle 0s"));
    assert_eq!(result["users"], json!({ "other": "other" }));
    assert!(
        result["changes_for_others"][0].as_str().unwrap().contains("the names other now get this store"),
        "{result}"
    );
    assert_eq!(setup.etcdctl(&neighbour, "get mine").unwrap(), "mine\n1\n");
}

#[test]
#[ignore = "needs etcd"]
fn the_holder_of_a_lock_is_found_although_it_writes_nothing() {
    let setup = Setup::new();
    let address = free_address("127.0.79.13");
    let etcd = setup.etcd_with("--data-dir data", &format!("http://{address}"), "");
    let hold = |name: &str, ttl_s: u32| {
        let line = format!("etcdctl {} lock {name} --ttl {ttl_s}", etcd.flags);
        let (holder, mut lines) = Running::start(command(setup.dir.path(), &line));
        assert!(lines.next().unwrap().starts_with(name));
        (holder, lines)
    };
    // Its first renewal is due after 5 s, which is later than the end of `--idle`.
    let holder = hold("/leader", 15);
    setup.refused(&format!("etcd import {address} --idle 1s"), "which has the key \"/leader/");
    assert!(setup.meridian("cluster doctor").unwrap().contains("meridian etcd import"), "the store stays closed");
    drop(holder);
    assert_eq!(missing(&setup.import(&format!("{address} --idle 1s"))), [""; 0]);

    let _holder = hold("/slow", 3_600);
    setup.meridian("keyspace drop _etcd").unwrap();
    let result = setup.import(&format!("{address} --idle 1s"));
    assert_eq!(missing(&result), ["lock_holder"]);
}

#[test]
#[ignore = "needs etcd"]
fn keys_that_go_with_their_lease_during_the_last_step_are_counted() {
    let setup = Setup::new();
    let address = free_address("127.0.79.14");
    let etcd = setup.etcd_with("--data-dir data", &format!("http://{address}"), "");
    // The import waits half of this TTL for a holder.
    let lease = setup.grant(&etcd, 50);
    setup.etcdctl(&etcd.flags, &format!("put short yes --lease {lease}")).unwrap();
    let importing = setup.begin_import(&format!("{address} --idle 1s"));
    setup.wait_for(1, 1);
    setup.etcdctl(&etcd.flags, &format!("lease revoke {lease}")).unwrap();
    importing.wait_for("the store has lost 1 key with them, first \"short\"");
}

#[test]
#[ignore = "needs etcd and openssl"]
fn the_keys_of_a_self_signed_etcd_stay_protected() {
    let open = Setup::new();
    let host = "127.0.79.15";
    for name in ["etcd", "stranger"] {
        let subject = format!("-subj /CN={name} -addext subjectAltName=IP:{host}");
        let key = format!("-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout {name}.key");
        run(open.dir.path(), &format!("openssl req -x509 {key} {subject} -out {name}.crt")).unwrap();
    }
    let url = format!("https://{}", free_address(host));
    let [certificate, key, stranger] =
        ["etcd.crt", "etcd.key", "stranger.crt"].map(|name| open.dir.path().join(name).display().to_string());
    let files = format!("--cacert {certificate} --cert {certificate} --key {key}");
    let flags =
        format!("--cert-file {certificate} --key-file {key} --client-cert-auth --trusted-ca-file {certificate}");
    let etcd = open.etcd_with(&flags, &url, &files);
    open.etcdctl(&etcd.flags, "put secret 1").unwrap();
    let source = format!("{url} {} --idle 0s", files.replace("--", "--source-"));
    open.refused(&format!("etcd import {url} --source-cacert {stranger}"), "invalid peer certificate");
    for said in ["stopped with 0 keys", "meridian cluster encrypt", "meridian user revoke anonymous", "--public"] {
        open.refused(&format!("etcd import {source}"), said);
    }
    assert_eq!(missing(&open.import(&format!("{source} --public"))), [""; 0]);

    let dir = tempfile::tempdir().unwrap();
    run(dir.path(), "meridian cert new certs 127.0.0.1").unwrap();
    let closed = Setup::with(dir, "--tls certs/node");
    closed.meridian("user add kube --write _etcd --tls certs/node").unwrap();
    assert_eq!(missing(&closed.import(&format!("{source} --tls certs/node"))), [""; 0]);
    assert_eq!(missing(&closed.import(&format!("{source} --store t1 --tls certs/node"))), ["no_user"]);
}

#[test]
#[ignore = "needs etcd"]
fn an_etcd_with_automatic_certificates_is_imported() {
    let setup = Setup::new();
    let url = format!("https://{}", free_address("127.0.79.16"));
    let _etcd =
        setup.etcd_with("--auto-tls --data-dir data", &url, "--insecure-transport=false --insecure-skip-tls-verify");
    // Its key is on the curve P-521.
    let result = setup.import(&format!("{url} --source-cacert data/fixtures/client/cert.pem"));
    assert_eq!(missing(&result), [""; 0], "the etcd asks for no login, so no key becomes public");
}
