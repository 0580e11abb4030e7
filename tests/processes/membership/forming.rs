//! A cluster is formed only where there is none, and nodes with rows stay in their own cluster.

use super::{
    fleet::{Fleet, PATIENCE, eventually},
    identity::ids,
};
use meridian::node::config::HTTP_PORT_OFFSET;
use std::{fs, net::SocketAddr, process::Command};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

/// What `/readyz` says about a node of the fleet.
async fn readiness(fleet: &Fleet, index: usize) -> String {
    let listen: SocketAddr = fleet.address(index).parse().unwrap();
    let mut stream = TcpStream::connect((listen.ip(), listen.port() + HTTP_PORT_OFFSET)).await.unwrap();
    stream.write_all(b"GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer
}

/// The first node has lost its disk while all nodes were down, and `init` runs again.
#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn init_forms_no_second_cluster_beside_one_that_is_down() {
    let mut fleet = Fleet::start(3, &[]).await;
    fleet.client().await.keyspace("default").put("precious", "row").await.unwrap();
    fleet.kill_all();
    fs::remove_dir_all(fleet.data(0)).unwrap();
    fleet.start_node(0);
    let refused = fleet.run(&["init", "--replicas", "3"]);
    let text = String::from_utf8_lossy(&refused.stderr);
    assert_eq!(refused.status.code(), Some(1), "{text}");
    for part in ["no cluster was formed", &fleet.address(1), &fleet.address(2), "connection refused"] {
        assert!(text.contains(part), "{part} in {text}");
    }
    let waits = format!("cannot join through {}: connection refused", fleet.address(1));
    let ready = eventually(PATIENCE, "the reason in the probe and in the log", || async {
        let ready = readiness(&fleet, 0).await;
        if ready.contains(&waits) && fleet.log_of(0).contains(&waits) { Ok(ready) } else { Err(ready) }
    })
    .await;
    assert!(!ready.contains("meridian init"), "{ready}");

    fleet.start_all();
    let rows = fleet.client_of(vec![fleet.address(1)]).await.keyspace("default");
    assert_eq!(rows.get("precious").await.unwrap().unwrap().value, "row");
    eventually(PATIENCE, "the advice to replace the node", || async {
        let log = fleet.log_of(0);
        if log.contains("meridian node replace") { Ok(()) } else { Err(log) }
    })
    .await;
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn the_cluster_is_whole_when_init_returns() {
    let fleet = Fleet::unformed(3, &[]).await;
    fleet.ok(&["init", "--replicas", "3"]);
    let status = fleet.client_of(vec![fleet.address(0)]).await.admin().status().await.unwrap();
    assert!(status.healthy && status.nodes.len() == 3, "{status:?}");
}

/// For example, the name of a former node was given to a test cluster, or `join` is wrong.
#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn nodes_with_rows_stay_in_their_cluster_whatever_a_stranger_says() {
    let stranger = Fleet::start(1, &[]).await;
    let mut fleet = Fleet::start(2, &[]).await;
    fleet.client().await.keyspace("default").put("k", "v").await.unwrap();
    fleet.kill_all();
    // The first one finds only the stranger.
    fleet.start_joining(0, &stranger.address(0));
    let theirs = format!("the process at {} belongs to another cluster", stranger.address(0));
    eventually(PATIENCE, "a line about the stranger", || async {
        let log = fleet.log_of(0);
        if log.contains(&theirs) { Ok(()) } else { Err(log) }
    })
    .await;
    let wrong = fleet.address(9);
    fleet.start_joining(1, &format!("{},{wrong}", stranger.address(0)));
    fleet.healthy().await;
    eventually(PATIENCE, "a line about the wrong address", || async {
        let log = fleet.log_of(1);
        if log.contains(&format!("no node of this cluster has the address {wrong}")) { Ok(()) } else { Err(log) }
    })
    .await;
    assert_eq!(fleet.client().await.keyspace("default").get("k").await.unwrap().unwrap().value, "v");
    assert_eq!(ids(&stranger).await.len(), 1);
}

/// The members know a new node before it knows them. That lasts only a moment, so a node without its data stands in for it.
#[tokio::test]
async fn members_do_not_repeat_the_advice_of_a_node_that_has_not_joined() {
    let mut fleet = Fleet::start(3, &[]).await;
    fleet.kill([2]);
    fs::remove_dir_all(fleet.data(2)).unwrap();
    let known = fleet.log_of(0).len();
    fleet.start_alone(2, &[]);

    let log = eventually(PATIENCE, "a line about that node", || async {
        let log = fleet.log_of(0).split_off(known);
        if log.contains("a node has not finished joining yet") { Ok(log) } else { Err(log) }
    })
    .await;
    assert!(!log.contains("meridian init"), "{log}");
}

/// On a busy machine, one node can start long after the others.
#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn the_test_bed_waits_for_a_node_that_starts_late() {
    let mut fleet = Fleet::spawn(3, &[]).await;
    fleet.kill([2]);
    // `init` waits five seconds for a silent node.
    fleet.start_through(2, Command::new("sh").args(["-c", r#"sleep 8; exec "$@""#, "sh"]));
    fleet.form().await;
}
