//! `meridian etcd import` from a real etcd.

use super::{
    Running, command, run,
    setup::{Setup, free_address},
    wait_until,
};
use crate::processes::advice::command_in;
use serde_json::json;
use std::fs;

fn puts(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(|number| format!("put k{number:05} v{number}"))
}

#[test]
#[ignore = "needs etcd"]
fn an_encrypted_etcd_keeps_its_revisions_and_leases() {
    let setup = Setup::new();
    for made in ["new certs 127.0.79.1", "user certs root", "user certs nobody", "new other 127.0.79.1"] {
        run(setup.dir.path(), &format!("meridian cert {made}")).unwrap();
    }
    fs::write(setup.dir.path().join("password"), "secret\n").unwrap();
    let url = format!("https://{}", free_address("127.0.79.1"));
    // The tokens expire while the import waits for `--idle`.
    let flags = "--cert-file certs/node/tls.crt --key-file certs/node/tls.key --client-cert-auth \
                 --trusted-ca-file certs/node/ca.crt --auth-token jwt,priv-key=password,sign-method=HS256,ttl=2s \
                 --max-txn-ops 10000";
    let as_root = "--cacert certs/node/ca.crt --cert certs/users/root/tls.crt --key certs/users/root/tls.key";
    let etcd = setup.etcd_with(flags, &url, as_root);
    setup.transact(&etcd, puts(5_000));
    let lease = setup.grant(&etcd, 600);
    let without_keys = setup.grant(&etcd, 900);
    for words in ["user add root:secret", "user grant-role root root", "auth enable", "put k00001 again", "del k00002"]
    {
        setup.etcdctl(&etcd.flags, words).unwrap();
    }
    setup.etcdctl(&etcd.flags, &format!("put leased yes --lease {lease}")).unwrap();

    let nobody = "--source-cert certs/users/nobody/tls.crt --source-key certs/users/nobody/tls.key";
    let source = format!("https://127.0.79.1:1,{url} {nobody} --source-cacert certs/node/ca.crt");
    setup.refused(&format!("etcd import {source}"), "a user who may read all keys");
    setup.refused(&format!("etcd import {url} {nobody} --source-cacert other/node/ca.crt"), "invalid peer certificate");
    setup.refused(
        &format!("etcd import {source} --source-user root --source-password-file txn"),
        "authentication failed",
    );
    let result =
        setup.import(&format!("{source} --source-user root --source-password-file password --idle 3s --public"));
    assert_eq!(json!([result["keys"], result["leases"], result["revision"]]), json!([5_000, 2, 5]));
    assert!(!result.to_string().contains("secret"));
    assert_eq!(setup.content(&setup.store), setup.content(&etcd.flags));

    let ours = |words: &str| setup.etcdctl(&setup.store, words);
    assert!(ours(&format!("lease timetolive {without_keys}")).unwrap().contains("granted with TTL(900s)"));
    ours(&format!("lease revoke {lease}")).unwrap();
    let (_watch, events) =
        Running::start(command(setup.dir.path(), &format!("etcdctl {} watch leased --rev 6", setup.store)));
    assert_eq!(events.take(2).collect::<Vec<_>>(), ["DELETE", "leased"]);
    assert!(ours("watch leased --rev 5").unwrap_err().contains("compacted"));
    assert!(ours("get leased --rev 4").unwrap_err().contains("compacted"));
}

#[test]
#[ignore = "needs etcd"]
fn an_import_follows_through_interruptions_and_compactions() {
    let setup = Setup::new();
    let address = free_address("127.0.79.2");
    let etcd = setup.etcd("data", "one", &address);
    setup.transact(&etcd, puts(1_000));
    let following = setup.begin_import(&format!("{address} --follow"));
    following.wait_for("is current");
    assert!(setup.etcdctl(&setup.store, "get k00001").unwrap_err().contains("its import has not finished"));
    let doctor = setup.meridian("cluster doctor").unwrap();
    let finish = command_in(&doctor, "etcd import");
    let lease = setup.grant(&etcd, 600);
    setup.etcdctl(&etcd.flags, &format!("put leased yes --lease {lease}")).unwrap();
    setup.etcdctl(&etcd.flags, "del k000 --prefix").unwrap();
    setup.wait_for(901, 1);
    setup.etcdctl(&etcd.flags, &format!("lease revoke {lease}")).unwrap();
    setup.wait_for(900, 0);

    // At another address, the etcd changes and compacts where the import cannot see it.
    drop(etcd);
    let etcd = setup.etcd("data", "one", &free_address("127.0.79.3"));
    for words in ["del k001 --prefix", "put k00200 changed", "put new 1", "compact 8"] {
        setup.etcdctl(&etcd.flags, words).unwrap();
    }
    drop(etcd);
    let etcd = setup.etcd("data", "one", &address);
    following.wait_for("comparing all keys");
    setup.wait_for(801, 0);

    drop(following);
    for words in ["del k00999", "put k00201 changed", "put a 1", "compact 11"] {
        setup.etcdctl(&etcd.flags, words).unwrap();
    }
    let finished = setup.import(&format!("{} --idle 0s", &finish["meridian etcd import".len()..]));
    assert_eq!(finished["written"], 3, "only the differences are written");
    assert_eq!(setup.content(&setup.store), setup.content(&etcd.flags));
}

#[test]
#[ignore = "needs etcd"]
fn leases_expire_only_after_the_import() {
    let setup = Setup::new();
    let address = free_address("127.0.79.4");
    let etcd = setup.etcd("data", "one", &address);
    let following = setup.begin_import(&format!("{address} --follow"));
    following.wait_for("is current");
    let lease = setup.grant(&etcd, 5);
    let renew = format!("etcdctl {} lease keep-alive {lease}", etcd.flags);
    let (_holder, _renewals) = Running::start(command(setup.dir.path(), &renew));
    setup.etcdctl(&etcd.flags, &format!("put leased yes --lease {lease}")).unwrap();
    setup.wait_for(1, 1);
    drop(following);
    // By the cluster's own clock, more than the TTL of the lease passes.
    setup.meridian("kv put timer 1 --ttl 7s").unwrap();
    wait_until("the timer has expired", || setup.meridian("kv count").unwrap() == "0\n");
    assert_eq!(setup.counts(), json!([1, 1]));
    assert_eq!(setup.import(&format!("{address} --idle 0s"))["leases"], 1);
    setup.wait_for(0, 0);
}

#[test]
#[ignore = "needs etcd"]
fn an_import_refuses_what_would_lose_keys() {
    let setup = Setup::new();
    let address = free_address("127.0.79.5");
    let etcd = setup.etcd("data", "one", &address);
    setup.transact(&etcd, puts(10));
    setup.etcdctl(&setup.store, "put mine 1").unwrap();
    setup.refused(&format!("etcd import {address}"), "the store _etcd is in use");
    assert_eq!(setup.etcdctl(&setup.store, "get mine").unwrap(), "mine\n1\n");

    let import = format!("{address} --store t1");
    let waiting = setup.begin_import(&format!("{import} --idle 1h"));
    assert_eq!(waiting.write_until_it_ends(&etcd), Some(4));
    waiting.wait_for("not safe to switch: the etcd still changes; a client has just written \"busy\"");

    setup.meridian("keyspace quota _etcd.t1 --rows 5").unwrap();
    let following = setup.begin_import(&format!("{import} --follow"));
    assert_eq!(following.write_until_it_ends(&etcd), Some(5));
    following.wait_for("raise the quota with `meridian keyspace quota _etcd.t1`");
    setup.meridian("keyspace quota _etcd.t1 --rows none").unwrap();

    for (cluster, host, why) in [("two", "127.0.79.6", "from another etcd"), ("one", "127.0.79.7", "has gone back")] {
        let other = free_address(host);
        let _empty = setup.etcd(host, cluster, &other);
        setup.refused(&format!("etcd import {other} --store t1 --idle 0s"), why);
    }

    setup.etcdctl(&etcd.flags, &format!("put long{} 1", "g".repeat(70_000))).unwrap();
    setup.refused(&format!("etcd import {import} --idle 0s"), "longggg");
    let result = setup.import(&format!("{import} --idle 0s --skip-oversized"));
    assert_eq!(result["keys"], 11);
    assert!(result["not_copied"].to_string().contains("longggg"), "{result}");
    setup.refused(&format!("etcd import {import}"), "the store _etcd.t1 is in use");

    setup.meridian("keyspace drop _etcd.t1").unwrap();
    let again = setup.import(&format!("{import} --idle 0s --skip-oversized"));
    assert!(again["revision"].as_i64() > result["revision"].as_i64(), "the revision of a name never falls: {again}");
    assert!(again["warnings"].to_string().contains("had a higher revision"), "{again}");
}

#[test]
#[ignore = "needs etcd"]
fn a_snapshot_file_is_imported_by_the_commands_of_its_message() {
    let setup = Setup::new();
    let etcd = setup.etcd("data", "one", &free_address("127.0.79.8"));
    setup.transact(&etcd, puts(10));
    setup.etcdctl(&etcd.flags, "snapshot save saved.db").unwrap();
    let message = setup.meridian("etcd import saved.db").unwrap_err();
    assert_eq!(setup.meridian("backup restore saved.db").unwrap_err(), message);
    let address = free_address("127.0.79.9");
    let message = message.replace("127.0.0.1:23790", &address).replace(":23800", ":0");
    let [_, restore, serve, import] = message.lines().collect::<Vec<_>>()[..] else { panic!("{message}") };
    setup.etcdutl(restore.split_once("etcdutl ").unwrap().1).unwrap();
    let _restored = setup.serve(serve, format!("--endpoints {address}"));

    // A store keeps a revision that is higher than that of the etcd.
    setup.meridian("etcd advance --revision 1000").unwrap();
    let result = setup.import(import.split('`').nth(1).unwrap().trim_start_matches("meridian etcd import"));
    assert!(result["warnings"][0].as_str().unwrap().contains("from 1000 instead of 2"), "{result}");
    assert_eq!(setup.content(&setup.store), (1_000, setup.content(&etcd.flags).1));
}

#[test]
#[ignore = "needs etcd"]
fn users_and_roles_keep_their_rights_and_take_over_no_other_user() {
    let setup = Setup::new();
    let address = free_address("127.0.79.10");
    let etcd = setup.etcd("data", "one", &address);
    for words in [
        "role add app",
        "role grant-permission app readwrite /app/ --prefix",
        "role grant-permission app read shared",
        "role grant-permission app write inbox",
        "user add system:etcd-client --no-password",
        "user add root:secret",
        "user add taken:secret",
        "user grant-role system:etcd-client app",
        "user grant-role root root",
        "user grant-role taken app",
    ] {
        setup.etcdctl(&etcd.flags, words).unwrap();
    }
    setup.meridian("keyspace create _etcd.other").unwrap();
    setup.meridian("user add taken --etcd-store other").unwrap();
    let listed = |name: &str| {
        let users = setup.meridian("user list -o json").unwrap();
        users.lines().find(|user| user.contains(&format!("\"{name}\""))).unwrap().to_owned()
    };
    let before = listed("taken");

    let result = setup.import(&format!("{address} --store t1 --idle 0s --rename-user root=t1-root"));
    assert_eq!(result["users"], json!({ "root": "t1-root", "system:etcd-client": "system-etcd-client" }));
    for named in ["passwords", "to only write", "the user taken of the store _etcd.other"] {
        assert!(result["not_copied"].to_string().contains(named), "{result}");
    }
    assert_eq!(listed("taken"), before);
    assert!(listed("system-etcd-client").contains("\"system:etcd-client\""), "its certificates go on working");
    let login = |name: &str| {
        format!("{} --user {name}:{}", setup.store, setup.meridian(&format!("user token {name}")).unwrap())
    };
    let client = login("system-etcd-client");
    for allowed in ["put /app/a 1", "get shared"] {
        setup.etcdctl(&client, allowed).unwrap();
    }
    for denied in ["put shared 1", "get inbox", "get /app0"] {
        assert!(setup.etcdctl(&client, denied).unwrap_err().contains("permission denied"), "{denied}");
    }
    assert_eq!(setup.etcdctl(&login("t1-root"), "get /app/a").unwrap(), "/app/a\n1\n");
    assert_eq!(setup.etcdctl(&setup.store, "get /app/a").unwrap(), "", "the default store has nothing of it");
}
