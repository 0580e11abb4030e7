//! Ways out when a cluster cannot go on: `meridian cluster recover`, and `meridian backup create --data`.

use super::fleet::{Fleet, PATIENCE, eventually, meridian, patient_client, refused};
use crate::processes::advice::command_in;
use meridian::{
    client::ErrorKind,
    proto::{
        internal::{DigestsRequest, internode_client::InternodeClient},
        v1,
    },
};
use serde_json::Value;
use std::{collections::BTreeSet, fs, process::Output, time::Duration};

const ROWS: u64 = 200;

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&[output.stdout.as_slice(), &output.stderr].concat()).into_owned()
}

/// Three nodes with a hashed keyspace, a split one, a row that ends, and a user. Returns the user's token.
async fn filled() -> (Fleet, String) {
    let fleet = Fleet::start(3, &[]).await;
    fleet.ok(&["keyspace", "create", "hashed", "--layout", "hashed", "--partitions", "4"]);
    let client = fleet.client().await;
    for keyspace in ["default", "hashed"].map(|name| client.keyspace(name)) {
        let puts = (0..ROWS).map(|n| keyspace.put(format!("{n:03}"), n.to_string()).deadline(PATIENCE).into_future());
        futures_util::future::try_join_all(puts).await.unwrap();
    }
    fleet.ok(&["partition", "split", "p1"]);
    client.keyspace("default").put("000", "ends").ttl(Duration::from_secs(3_600)).await.unwrap();
    let token = fleet.ok(&["user", "add", "shop", "--read", "hashed"]);
    (fleet, String::from_utf8(token).unwrap().trim().to_owned())
}

/// Waits until every replica has applied what its leader has.
pub(crate) async fn replicated(fleet: &Fleet) {
    fleet.healthy().await;
    eventually(PATIENCE, "equal replicas", || async {
        let mut all = Vec::new();
        for address in fleet.addresses() {
            let mut node = InternodeClient::connect(format!("http://{address}")).await.unwrap();
            let found = node.digests(DigestsRequest {}).await.unwrap().into_inner().replicas;
            all.push(found.iter().map(|one| (one.partition, one.digest)).collect::<BTreeSet<_>>());
        }
        if all.iter().all(|one| *one == all[0]) { Ok(()) } else { Err(format!("{all:?}")) }
    })
    .await;
}

async fn has_all_rows(fleet: &Fleet) {
    let client = fleet.client().await;
    for keyspace in ["default", "hashed"].map(|name| client.keyspace(name)) {
        assert_eq!(keyspace.count(..).deadline(PATIENCE).await.unwrap(), ROWS);
        assert_eq!(keyspace.get("199").await.unwrap().unwrap().value, "199");
    }
    let ends: Value = serde_json::from_slice(&fleet.ok(&["kv", "get", "000", "-o", "json"])).unwrap();
    assert!(ends["expires"].is_string(), "{ends}");
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_cluster_continues_from_the_one_node_that_is_left() {
    let (mut fleet, token) = filled().await;
    replicated(&fleet).await;
    let refused = fleet.run(&["cluster", "recover", "--accept-data-loss"]);
    assert!(!refused.status.success(), "{}", text(&refused));
    fleet.kill([0, 2]);
    // The survivor has not missed them yet.
    fleet.ok(&["cluster", "recover", "--dry-run"]);
    fs::remove_dir_all(fleet.data(0)).unwrap();
    eventually(PATIENCE, "advice that leads out", || async {
        let said = text(&fleet.run(&["cluster", "doctor", "-o", "plain"]));
        if said.lines().next().unwrap_or_default().contains("meridian cluster recover") { Ok(()) } else { Err(said) }
    })
    .await;
    let plan: Value = serde_json::from_slice(&fleet.ok(&["cluster", "recover", "--dry-run", "-o", "json"])).unwrap();
    assert_eq!(
        (&plan["recovered"], &plan["users"], &plan["keyspaces"][1]["rows"]),
        (&false.into(), &1.into(), &ROWS.into())
    );
    assert_eq!(fleet.run(&["cluster", "recover"]).status.code(), Some(2), "nothing happens without the flag");
    assert!(!fleet.run(&["kv", "put", "k", "v"]).status.success());

    let done = fleet.follow_recovery(&fleet.advice("no_quorum", "cluster recover").await);
    assert!(done.contains("the cluster runs again"), "{done}");
    let json = |words: [&str; 4]| serde_json::from_slice::<Value>(&fleet.ok(&words)).unwrap();
    assert_eq!(json(["keyspace", "show", "hashed", "-ojson"])["failures_tolerated_eventual"], 0);
    let status = json(["cluster", "status", "-o", "json"]);
    assert!(status["starting"] == false && status["problems"].to_string().contains("Add nodes"), "{status}");
    let client = fleet.client().await;
    has_all_rows(&fleet).await;
    client.keyspace("hashed").put("001", "after").await.unwrap();
    let shop = patient_client(fleet.addresses()).token(token).connect().await.unwrap();
    assert_eq!(shop.keyspace("hashed").get("001").await.unwrap().unwrap().value, "after");
    assert_eq!(shop.keyspace("hashed").delete("001").await.unwrap_err().kind(), ErrorKind::PermissionDenied);

    // A lost node that comes back with its data must not disturb the others.
    let (code, said) = super::fleet::refused(fleet.command(2)).await;
    assert!(code == Some(1) && said.contains("removed"), "{code:?}: {said}");
    fs::remove_dir_all(fleet.data(2)).unwrap();
    fleet.start_all();
    replicated(&fleet).await;
    fleet.kill([1]);
    let client = fleet.client().await;
    has_all_rows(&fleet).await;
    assert_eq!(client.keyspace("hashed").get("001").await.unwrap().unwrap().value, "after");
    let create = v1::CreateKeyspaceRequest { name: "new".into(), replicas: 1, ..Default::default() };
    client.admin().within(PATIENCE).create_keyspace(create).await.unwrap();
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn the_directory_of_a_killed_node_becomes_a_backup() {
    let (mut fleet, token) = filled().await;
    replicated(&fleet).await;
    let target = tempfile::tempdir().unwrap();
    let (folder, data) = (target.path().to_str().unwrap(), fleet.data(1));
    let create = || meridian().args(["backup", "create", folder, "--users", "--data"]).arg(&data).output().unwrap();
    let refused = create();
    assert!(!refused.status.success() && text(&refused).contains("in use"), "{}", text(&refused));
    fleet.kill_all();
    let made = create();
    assert!(made.status.success() && text(&made).contains("1 of 3 data directories"), "{}", text(&made));
    fleet.start_all();
    fleet.healthy().await;
    drop(fleet);

    let fleet = Fleet::start(1, &[]).await;
    fleet.ok(&["backup", "restore", folder, "--users"]);
    has_all_rows(&fleet).await;
    let shop = patient_client(fleet.addresses()).token(token).connect().await.unwrap();
    assert!(shop.keyspace("hashed").get("001").await.unwrap().is_some());
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn copies_of_different_times_make_one_backup_and_no_cluster() {
    let (mut fleet, _) = filled().await;
    let folder = tempfile::tempdir().unwrap();
    let copies = [0, 1, 2].map(|index| folder.path().join(index.to_string()));
    let rows = fleet.client().await.keyspace("default");
    for (index, copy) in copies.iter().enumerate() {
        for _ in 0..40 {
            rows.put("100", index.to_string()).deadline(PATIENCE).await.unwrap();
        }
        replicated(&fleet).await;
        fleet.pause(index);
        let copied = std::process::Command::new("cp").arg("-aT").arg(fleet.data(index)).arg(copy).status().unwrap();
        assert!(copied.success());
        fleet.resume(index);
    }
    fleet.kill_all();

    let target = folder.path().join("backup");
    let directories = copies.iter().map(|copy| format!("--data={}", copy.display()));
    let made = meridian().args(["backup", "create", "--users"]).arg(&target).args(directories).output().unwrap();
    assert!(made.status.success(), "{}", text(&made));

    // The two older copies go on without the writes of the newest.
    for (index, copy) in copies.iter().enumerate() {
        fs::remove_dir_all(fleet.data(index)).unwrap();
        fs::rename(copy, fleet.data(index)).unwrap();
    }
    (0..2).for_each(|index| fleet.start_node(index));
    fleet.client().await.keyspace("default").put("100", "later").deadline(PATIENCE).await.unwrap();
    let (code, said) = refused(fleet.command(2)).await;
    assert!(code == Some(1) && said.contains("older copies") && !said.contains("invariant"), "{said}");
    let newest = folder.path().join("newest");
    fleet.follow(&command_in(&said, "backup create").replace("TARGET", newest.to_str().unwrap()));
    fleet.follow(&command_in(&said, "node replace"));
    fleet.start_all();
    fleet.healthy().await;
    fleet.ok(&["backup", "restore", newest.to_str().unwrap(), "--keyspace", "default", "--as", "saved"]);
    assert_eq!(fleet.ok(&["kv", "get", "100", "--raw", "--keyspace", "saved"]), b"2");
    drop(fleet);

    let fleet = Fleet::start(1, &[]).await;
    fleet.ok(&["backup", "restore", target.to_str().unwrap(), "--users"]);
    has_all_rows(&fleet).await;
    assert_eq!(fleet.ok(&["kv", "get", "100", "--raw"]), b"2");
}
