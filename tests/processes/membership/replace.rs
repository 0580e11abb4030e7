//! Nodes that lost their disk, copied data directories, and several `init` commands at the same time.

use super::{
    fleet::{Fleet, PATIENCE, eventually, meridian, refused},
    identity::ids,
};
use crate::processes::advice::command_in;
use futures_util::{StreamExt as _, future::join_all, stream};
use meridian::{
    feature::Level,
    proto::internal::{ReplicaLog, ResumeRequest, internode_client::InternodeClient},
};
use rustix::process::{Pid, WaitOptions, waitpid};
use std::{
    fs,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};
use tokio::net::{TcpListener, TcpStream};
use tonic::transport::Channel;

/// A process that ends with the test.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ended_already = self.0.kill();
        let _ended_already = self.0.wait();
    }
}

/// Copies a folder, with its files before its folders.
pub(crate) fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    let mut entries: Vec<_> = fs::read_dir(from).unwrap().map(|entry| entry.unwrap()).collect();
    entries.retain(|entry| entry.path().extension().is_none_or(|extension| extension != "tmp"));
    entries.sort_by_key(|entry| entry.path().is_dir());
    for entry in entries {
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.is_dir() {
            copy(&from, &to);
        } else {
            fs::copy(&from, &to).unwrap();
        }
    }
}

/// Copies the data directory of a running node at one moment. Otherwise its files could disagree, and count as damaged.
fn copied(fleet: &Fleet, index: usize) -> PathBuf {
    let to = fleet.data(index).with_extension("copy");
    fleet.pause(index);
    let pid = Pid::from_raw(fleet.process(index).cast_signed());
    waitpid(pid, WaitOptions::UNTRACED).unwrap();
    copy(&fleet.data(index), &to);
    fleet.resume(index);
    to
}

/// Starts a node of the fleet from another data directory, at an address that no other node has.
fn elsewhere(fleet: &Fleet, data: &Path) -> Command {
    let mut command = meridian();
    let (address, join) = (fleet.address(fleet.addresses().len()), fleet.addresses().join(","));
    command.args(["start", "--listen", &address, "--join", &join, "--data"]).arg(data);
    command
}

fn assert_refused((code, stderr): (Option<i32>, String), parts: &[&str]) {
    assert_eq!(code, Some(1), "{stderr}");
    for part in parts {
        assert!(stderr.contains(part), "{part} in {stderr}");
    }
}

#[tokio::test]
async fn a_copy_of_a_running_node_is_refused_and_the_original_keeps_running() {
    let mut fleet = Fleet::start(3, &[]).await;
    let before = ids(&fleet).await;
    let copy = copied(&fleet, 2);
    assert_refused(refused(elsewhere(&fleet, &copy)).await, &["IDENTITY_MISMATCH", "runs already", "is a copy"]);
    assert_eq!(ids(&fleet).await, before, "its address stays");
    // The original is needed for a quorum now.
    fleet.kill([1]);
    fleet.client().await.keyspace("default").put("k", "v").await.unwrap();
}

#[tokio::test]
async fn a_copy_of_a_cluster_of_one_node_is_refused_by_the_node_itself() {
    let fleet = Fleet::start(1, &[]).await;
    let mut command = meridian();
    command.args(["start", "--listen", "127.0.0.1:0", "--http", "127.0.0.1:0", "--data"]).arg(copied(&fleet, 0));
    assert_refused(refused(command).await, &["IDENTITY_MISMATCH", "runs already", "answers at its address"]);
    fleet.client().await.keyspace("default").put("k", "v").await.unwrap();
}

#[tokio::test]
async fn a_directory_may_move_but_only_one_copy_of_it_is_used() {
    let mut fleet = Fleet::start(3, &[]).await;
    let backup = copied(&fleet, 2);
    fleet.terminate(2).await;
    fleet.start_node(2);
    fleet.healthy().await;
    fleet.terminate(2).await;
    // An old copy in place of the original.
    let outdated = ["IDENTITY_MISMATCH", "another copy of this data directory"];
    assert_refused(refused(elsewhere(&fleet, &backup)).await, &outdated);
    // The latest data, at another address.
    let moved = fleet.data(2).with_extension("moved");
    copy(&fleet.data(2), &moved);
    let _moved = Running(elsewhere(&fleet, &moved).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    let address = fleet.address(3);
    let arrived = eventually(PATIENCE, "the moved node", || async {
        let nodes = ids(&fleet).await;
        let found = nodes.iter().any(|(at, _, alive)| *at == address && *alive) && nodes.len() == 3;
        if found { Ok(()) } else { Err(format!("{nodes:?}")) }
    });
    arrived.await;
    // The original comes back.
    assert_refused(refused(fleet.command(2)).await, &outdated);
}

#[tokio::test]
async fn an_old_copy_that_lacks_acknowledged_entries_is_refused() {
    let mut fleet = Fleet::start(3, &[]).await;
    fleet.ok(&["keyspace", "create", "spread", "--layout", "hashed", "--partitions", "8"]);
    fleet.healthy().await;
    let copy = copied(&fleet, 2);
    // The other two nodes lead most of the partitions, and the third one acknowledges the writes to them.
    let rows = fleet.client().await.keyspace("spread");
    for key in 0..64 {
        rows.put(format!("k{key}"), "v").await.unwrap();
    }
    crate::processes::storage::rescue::replicated(&fleet).await;
    fleet.terminate(2).await;
    fs::rename(fleet.data(2), fleet.data(2).with_extension("aside")).unwrap();
    fs::rename(copy, fleet.data(2)).unwrap();
    let mut command = elsewhere(&fleet, &fleet.data(2));
    command.args(["--advertise", &fleet.address(2)]);
    let refusal = refused(command).await;
    assert_refused(refusal.clone(), &["IDENTITY_MISMATCH", "old copy, or its disk has lost data"]);

    fleet.follow(&command_in(&refusal.1, "node replace"));
    fs::remove_dir_all(fleet.data(2)).unwrap();
    fleet.start_all();
    fleet.healthy().await;
    assert_eq!(rows.count(..).deadline(PATIENCE).await.unwrap(), 64);
}

/// The length of the whole log is unknown to a node that has just started, or if the process runs 0.8.
#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_leader_refuses_a_replica_that_lacks_entries_which_it_has_acknowledged() {
    let mut fleet = Fleet::start(3, &[]).await;
    fleet.ok(&["node", "drain", &fleet.address(2)]);
    fleet.ok(&["kv", "put", "k", "v"]);
    crate::processes::storage::rescue::replicated(&fleet).await;
    let client = fleet.client().await;
    let map = client.admin().map();
    fleet.terminate(2).await;

    let node = map.nodes().values().find(|node| node.address == fleet.address(2)).unwrap();
    let partition = map.partitions_of(map.keyspace_by_name("default").unwrap().id).next().unwrap();
    let replica = partition.replica_on(node.id).unwrap().id.0;
    let resume = ResumeRequest {
        cluster_id: client.cluster_id().unwrap(),
        uuid: node.uuid.clone(),
        node: node.id.0,
        feature_level: Level::LATEST.number(),
        logs: vec![ReplicaLog { partition: partition.id.0, replica, last_index: 0, term: 0 }],
        ..Default::default()
    };

    let mut refusals = Vec::new();
    for index in 0..2 {
        let channel = Channel::from_shared(format!("http://{}", fleet.address(index))).unwrap().connect_lazy();
        refusals.extend(InternodeClient::new(channel).resume(resume.clone()).await.err());
    }
    assert!(matches!(&refusals[..], [one] if one.message().contains("has acknowledged the log")), "{refusals:?}");
}

/// Connects each client of a proxy to an address, after the other nodes have had time to answer.
async fn pass_on_late(proxy: &TcpListener, address: &str) {
    let clients = stream::repeat(()).then(async |()| proxy.accept().await.unwrap().0);
    let pass_on = async |mut client: TcpStream| {
        tokio::time::sleep(Duration::from_millis(300)).await;
        let mut node = TcpStream::connect(address).await.unwrap();
        let _closed = tokio::io::copy_bidirectional(&mut client, &mut node).await;
    };
    clients.for_each_concurrent(None, pass_on).await;
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn an_old_copy_is_refused_although_the_leader_answers_last() {
    let mut fleet = Fleet::start(3, &[]).await;
    fleet.ok(&["node", "drain", &fleet.address(2)]);
    let copy = copied(&fleet, 2);
    fleet.ok(&["kv", "put", "k", "v"]);
    crate::processes::storage::rescue::replicated(&fleet).await;
    fleet.terminate(2).await;

    let partition: serde_json::Value = serde_json::from_slice(&fleet.ok(&["partition", "list", "-o", "json"])).unwrap();
    let (address, ..) = ids(&fleet).await.into_iter().find(|(_, id, _)| partition["leader"] == *id).unwrap();
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut command = elsewhere(&fleet, &copy);
    command.args(["--advertise", &fleet.address(2), "--dial", &format!("{address}={}", proxy.local_addr().unwrap())]);

    let refusal = tokio::select! {
        refusal = refused(command) => refusal,
        () = pass_on_late(&proxy, &address) => unreachable!("the proxy goes on"),
    };
    assert_refused(refusal, &["IDENTITY_MISMATCH", "old copy, or its disk has lost data"]);
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn an_old_copy_is_refused_although_no_node_answers_in_time() {
    let mut fleet = Fleet::start(3, &[]).await;
    let copy = copied(&fleet, 2);
    fleet.ok(&["kv", "put", "k", "v"]);
    crate::processes::storage::rescue::replicated(&fleet).await;
    fleet.terminate(2).await;

    (0..2).for_each(|index| fleet.pause(index));
    let mut command = elsewhere(&fleet, &copy);
    command.args(["--advertise", &fleet.address(2)]);
    // The copy has stopped asking by then, and runs.
    let wakes = async {
        tokio::time::sleep(Duration::from_secs(5)).await;
        (0..2).for_each(|index| fleet.resume(index));
    };

    let (refusal, ()) = tokio::join!(refused(command), wakes);
    assert_refused(refusal, &["IDENTITY_MISMATCH", "of a longer log"]);
    assert_eq!(fleet.client().await.keyspace("default").count(..).deadline(PATIENCE).await.unwrap(), 1);
}

#[tokio::test]
async fn inits_at_the_same_moment_form_one_cluster() {
    let fleet = Fleet::unformed(3, &[]).await;
    let clients = join_all(fleet.addresses().into_iter().map(|address| fleet.client_of(vec![address]))).await;
    let replies =
        join_all(clients.iter().map(async |client| client.admin().within(PATIENCE).init(3).await.unwrap())).await;
    assert_eq!(replies.iter().filter(|reply| reply.created).count(), 1, "{replies:?}");
    assert!(replies.iter().all(|reply| reply.cluster_id == replies[0].cluster_id), "{replies:?}");
    fleet.healthy().await;
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_node_that_lost_its_disk_is_replaced_at_its_address() {
    let mut fleet = Fleet::start(3, &[]).await;
    fleet.client().await.keyspace("default").put("k", "v").await.unwrap();
    let name = |nodes: &[(String, u64, bool)], index: usize| {
        let mut at = nodes.iter().filter(|(address, _, _)| *address == fleet.address(index));
        format!("n{}", at.next_back().unwrap().1)
    };
    let nodes = ids(&fleet).await;
    let [second, third] = [1, 2].map(|index| name(&nodes, index));
    let alive = fleet.run(&["node", "replace", &third]);
    let told = format!("{third} is alive at {}", fleet.address(2));
    assert!(String::from_utf8_lossy(&alive.stderr).contains(&told), "the operator sees which node that is: {alive:?}");
    // An operator may use either command. Both repair the cluster.
    for (index, words) in [(2, ["node", "replace", &third]), (1, ["node", "decommission", &second])] {
        fleet.kill([index]);
        let aside = fleet.data(index).with_extension("aside");
        fs::rename(fleet.data(index), &aside).unwrap();
        fleet.start_node(index);
        eventually(PATIENCE, "a process that waits", || async {
            let log = fleet.log_of(index);
            // The log also has the lines of the killed process, which name the node that was replaced before.
            if log.contains(&format!("meridian node replace {}", words[2])) { Ok(()) } else { Err(log) }
        })
        .await;
        fleet.ok(&words);
        fleet.healthy().await;
        assert_refused(refused(elsewhere(&fleet, &aside)).await, &["NODE_REMOVED"]);
    }
    assert_eq!(fleet.client().await.keyspace("default").get("k").await.unwrap().unwrap().value, "v");
}
