//! Planned restarts, and nodes that hang.

use super::fleet::{Fleet, meridian};
use meridian::{client::Client, proto::v1};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn clients_avoid_a_node_that_hangs() {
    let fleet = Fleet::start(3, &[]).await;
    // The node that will hang is the first endpoint of this client, and sends it the map.
    let before = fleet.client().await;
    before.keyspace("default").put("k", "v").await.unwrap();
    fleet.pause(0);
    // Neither a new client nor the old one waits until its deadline, whatever it calls.
    let after = Client::connect(fleet.addresses()).await.unwrap();
    for client in [&after, &before] {
        assert_eq!(client.keyspace("default").get("k").await.unwrap().unwrap().value, "v");
        assert_eq!(client.admin().status().await.unwrap().nodes.len(), 3);
    }
    let request = v1::CreateKeyspaceRequest { name: "later".into(), replicas: 3, ..Default::default() };
    after.admin().create_keyspace(request).await.unwrap();
    // The old client must get the new map from another node.
    before.keyspace("later").put("k", "v").await.unwrap();
    assert_eq!(String::from_utf8(fleet.ok(&["kv", "get", "k", "-o", "plain"])).unwrap(), "v\n");
    fleet.resume(0);
    fleet.healthy().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_endpoint_fails_at_once_and_says_why() {
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = closed.local_addr().unwrap().to_string();
    let output = meridian().args(["--deadline", "1h", "--endpoints", &address, "kv", "get", "k"]).output().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(5), "{stderr}");
    assert!(stderr.contains(&format!("{address}: connection refused")), "{stderr}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn keyspace_commands_without_a_driver_fail_with_advice_that_fits() {
    let mut fleet = Fleet::start(3, &[]).await;
    fleet.kill([0, 1]);
    for command in ["create", "drop"] {
        let output = fleet.run(&["keyspace", command, "late", "--deadline", "2s"]);
        let stderr = String::from_utf8(output.stderr).unwrap();
        // The command may have reached the last node while that still led the driver. Then its outcome is unknown.
        assert!(matches!(output.status.code(), Some(5 | 6)), "{stderr}");
        assert!(stderr.contains("next: see `meridian") && !stderr.contains("read the key"), "{stderr}");
    }
}
