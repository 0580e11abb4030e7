//! An address is no identity: nodes change theirs, some cannot be reached at theirs, and other clusters get them.

use super::{
    fleet::{Fleet, PATIENCE, eventually, meridian, patient_client},
    identity::ids,
};
use meridian::client::ErrorKind;
use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    process::Stdio,
};

async fn logged(fleet: &Fleet, index: usize, text: &str) {
    eventually(PATIENCE, text, || async {
        let log = fleet.log_of(index);
        if log.contains(text) { Ok(()) } else { Err(log) }
    })
    .await;
}

fn swap_data(fleet: &Fleet, one: usize, other: usize) {
    let aside = fleet.data(one).with_extension("aside");
    fs::rename(fleet.data(one), &aside).unwrap();
    fs::rename(fleet.data(other), fleet.data(one)).unwrap();
    fs::rename(aside, fleet.data(other)).unwrap();
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn two_nodes_swap_addresses_while_the_third_is_down() {
    let mut fleet = Fleet::start(3, &[]).await;
    let mut expected = ids(&fleet).await;
    let rows = fleet.client().await.keyspace("default");
    rows.put("before", "1").await.unwrap();
    fleet.kill_all();
    swap_data(&fleet, 1, 2);
    fleet.start_alone(1, &[]);
    fleet.start_alone(2, &[]);
    eventually(PATIENCE, "a write", || async { rows.put("after", "2").await.map_err(|error| error.to_string()) }).await;
    fleet.start_alone(0, &[]);
    fleet.healthy().await;
    (expected[1].1, expected[2].1) = (expected[2].1, expected[1].1);
    eventually(PATIENCE, "the new addresses", || async {
        let found = ids(&fleet).await;
        if found == expected { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await;
    assert_eq!(rows.get("before").await.unwrap().unwrap().value, "1");
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_node_that_cannot_be_called_back_is_not_admitted() {
    let mut fleet = Fleet::unformed(2, &[]).await;
    fleet.kill_all();
    let closed = fleet.address(9);
    fleet.start_alone(0, &[]);
    fleet.client().await.admin().within(PATIENCE).init(1).await.unwrap();
    fleet.start_alone(1, &["--join", &fleet.address(0), "--advertise", &closed]);
    for index in [0, 1] {
        logged(&fleet, index, &format!("cannot call the node back ({closed}: connection refused)")).await;
    }
    assert_eq!(ids(&fleet).await.len(), 1);
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_member_that_sends_but_cannot_be_reached_gets_no_replicas() {
    let mut fleet = Fleet::start(4, &[]).await;
    let (address, id, _) = ids(&fleet).await.remove(3);
    fleet.kill([3]);
    fleet.start_alone(3, &["--listen", &fleet.address(9), "--advertise", &address]);
    let admin = fleet.client().await.admin();
    eventually(PATIENCE, "a finding", || async {
        let said = String::from_utf8(fleet.run(&["cluster", "doctor"]).stdout).unwrap();
        if said.contains(&format!("no node reaches n{id} at {address}")) { Ok(()) } else { Err(said) }
    })
    .await;
    // The node that answers needs three seconds of pings for its own verdict, and begins again after a gap.
    eventually(PATIENCE, "a keyspace without the node", || async {
        fleet.run(&["keyspace", "drop", "new", "--now"]);
        fleet.run(&["keyspace", "create", "new", "--layout", "hashed", "--partitions", "8"]);
        let partitions = admin.partitions("new").await.map_err(|error| error.to_string())?.partitions;
        let nodes: Vec<u64> = partitions.iter().flat_map(|one| &one.replicas).map(|replica| replica.node).collect();
        if nodes.len() == 24 && !nodes.contains(&id) { Ok(()) } else { Err(format!("{nodes:?}")) }
    })
    .await;
}

#[tokio::test]
async fn commands_through_a_tunnel_leave_the_cluster_on_its_near_side_alone() {
    let mut fleet = Fleet::unformed(2, &[]).await;
    fleet.kill_all();
    let [laptop, tunnel] = [0, 1].map(|index| fleet.address(index));
    fleet.start_alone(0, &[]);
    fleet.start_alone(1, &["--advertise", &laptop]);
    fleet.listening().await;
    let run = |at: &str, line: &str| {
        let options = ["--endpoints", at, "--deadline", "30s", "-o", "plain"];
        let output = meridian().args(line.split(' ')).args(options).output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap().trim().to_owned()
    };
    for (at, who) in [(&laptop, "laptop"), (&tunnel, "server")] {
        run(at, "init --replicas 1");
        run(at, &format!("kv put who {who}"));
    }
    assert_eq!(run(&tunnel, "kv get who"), "server");
    run(&tunnel, "kv del --all");
    assert_eq!(run(&tunnel, "kv count"), "0");

    let server = fleet.client_of(vec![tunnel.clone()]).await.cluster_id().unwrap();
    let refused = run(&laptop, &format!("kv del --all --cluster-id {server}"));
    assert!(refused.contains("CLUSTER_MISMATCH"), "{refused}");
    let client = patient_client([&laptop, &tunnel]).cluster_id(&server).connect().await.unwrap();
    assert_eq!(client.admin().status().await.unwrap().cluster_id, server);
    assert_eq!(run(&laptop, "kv get who"), "laptop");
    let mixed = run(&format!("{tunnel},{laptop}"), "bench put --unary --seconds 1 --keyspace default");
    assert!(mixed.contains("CLUSTER_MISMATCH"), "{mixed}");
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_client_and_a_shell_do_not_follow_a_cluster_that_is_formed_anew() {
    let mut fleet = Fleet::start(1, &[]).await;
    let client = fleet.client().await;
    let mut shell = meridian();
    shell.args(["shell", "--endpoints", &fleet.address(0)]);
    let mut shell = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    writeln!(shell.stdin.as_ref().unwrap(), "put k old").unwrap();
    BufReader::new(shell.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap();
    fleet.kill_all();
    fs::remove_dir_all(fleet.data(0)).unwrap();
    fleet.start_all();
    fleet.client().await.admin().within(PATIENCE).init(1).await.unwrap();

    eventually(PATIENCE, "the reason", || async {
        let error = client.keyspace("default").put("k", "new").await.unwrap_err();
        if error.kind() == ErrorKind::ClusterMismatch { Ok(()) } else { Err(error.to_string()) }
    })
    .await;
    assert_eq!(client.admin().nodes().await.unwrap_err().kind(), ErrorKind::ClusterMismatch);
    writeln!(shell.stdin.as_ref().unwrap(), "put k new\nput k new").unwrap();
    let said = String::from_utf8(shell.wait_with_output().unwrap().stderr).unwrap();
    assert!(said.contains("line 3: error: CLUSTER_MISMATCH"), "{said}");
    assert_eq!(fleet.client().await.keyspace("default").get("k").await.unwrap(), None);
}
