//! Recovery of partitions that have lost their quorum for good, after an operator has accepted the loss of data.

use crate::support::{Cluster, equal_digests, eventually, get, increment, kind_of, level, put, refusal};
use meridian::{
    client::ErrorKind,
    key::{PartitionId, ReplicaId},
    proto::v1::{self, Consistency as Level},
};
use std::collections::BTreeSet;

/// Rows that all replicas have.
const EARLY: usize = 20;
/// Rows that the survivor may lack.
const LATE: usize = 50;

fn recover(partition: u64, accept_data_loss: bool, from: u64) -> v1::RecoverPartitionRequest {
    v1::RecoverPartitionRequest { partition, accept_data_loss, from }
}

/// The decision about the recovery that `partition why` shows.
async fn audit(cluster: &Cluster, partition: u64) -> v1::Decision {
    eventually("a record of what was done", async || {
        let mut admin = cluster.admin(*cluster.running().last()?).await;
        let told = admin.explain_partition(v1::ExplainPartitionRequest { partition }).await.ok()?.into_inner();
        told.decisions.into_iter().find(|decision| decision.what.contains("without a quorum"))
    })
    .await
}

/// Kills the leader of the only partition and one follower. Returns their indices and that of the remaining member.
async fn kill_quorum(cluster: &mut Cluster) -> (Vec<usize>, usize) {
    let partition = cluster.led("rows").await;
    let (leader, mut others): (Vec<u64>, Vec<u64>) =
        partition.replicas.iter().map(|replica| replica.node).partition(|node| *node == partition.leader);
    let left = cluster.index_of(others.pop().unwrap());
    let lost: Vec<usize> = leader.into_iter().chain(others).map(|id| cluster.index_of(id)).collect();
    for index in &lost {
        cluster.dev.kill(*index);
    }
    (lost, left)
}

/// Asks what a recovery would do, until the quorum counts as lost. Checks that nothing changes.
async fn rehearse(cluster: &Cluster, partition: u64) -> v1::RecoverPartitionReply {
    let before = cluster.partitions("rows").await;
    let said = eventually("no quorum", async || {
        let mut admin = cluster.admin(cluster.running()[0]).await;
        Some(admin.recover_partition(recover(partition, false, 0)).await.ok()?.into_inner())
    })
    .await;
    assert!(!said.recovered);
    let now = cluster.partitions("rows").await;
    assert_eq!((&now[0].replicas, now[0].epoch), (&before[0].replicas, before[0].epoch), "nothing was changed");
    said
}

/// Checks that every level works again, that the late rows are a prefix of those written, and that a repeated write is
/// not applied again.
async fn holds_what_was_left(cluster: &Cluster, counted: &v1::IncrementRequest, first: &v1::WriteReply) {
    let old = first.info.clone().unwrap();
    for index in cluster.running() {
        let mut kv = cluster.kv(index).await;
        for n in 0..EARLY {
            let row = kv.get(get("rows", &format!("early{n:02}"), None)).await.unwrap().into_inner().row;
            assert_eq!(row.unwrap().value, "kept");
        }
        let again = kv.increment(counted.clone()).await.unwrap().into_inner();
        let now = again.info.unwrap();
        assert_eq!((now.replayed, again.number, again.version), (true, Some(5), first.version));
        assert!(now.log_index > old.log_index, "{now:?}");
        let options = v1::ReadOptions { session_token: old.session_token.clone(), ..level(Level::Session).unwrap() };
        let seen = kv.get(get("rows", "n", Some(options))).await.unwrap().into_inner();
        assert_eq!(seen.row.unwrap().value, "5");
    }
    let mut kv = cluster.kv(cluster.running()[0]).await;
    let mut there = Vec::new();
    for n in 0..LATE {
        let reply = kv.get(get("rows", &format!("late{n:02}"), None)).await.unwrap().into_inner();
        there.push(reply.row.is_some());
    }
    assert!(there.is_sorted_by(|one, next| one >= next), "a prefix of what was written: {there:?}");
    println!("{} of {LATE} late rows are there", there.iter().filter(|is| **is).count());
    let new = kv.put(put("rows", "early00", "new")).await.unwrap().into_inner();
    assert!(new.applied && new.version > first.version);
}

/// Checks that the lost replicas are replaced, and that the lost nodes delete theirs when they return.
async fn gives_up(cluster: &mut Cluster, before: &v1::Partition, lost: &[usize]) {
    equal_digests(cluster, before.id, 3).await;
    for index in lost {
        cluster.dev.restart(*index).await.unwrap();
    }
    let old: BTreeSet<ReplicaId> = before.replicas.iter().map(|replica| ReplicaId(replica.replica)).collect();
    eventually("no old replica anywhere", async || {
        let now = cluster.partitions("rows").await.remove(0);
        let old_named = now.replicas.iter().any(|replica| old.contains(&ReplicaId(replica.replica)));
        let gone = |index: usize| {
            let node = cluster.dev.node(index)?.node()?;
            let held = node.partition(PartitionId(before.id)).map(|held| held.group().replica().id);
            // Its map must be newer than the recovery. Then it keeps the replicas that it has now.
            let knows = node.routing().map().partition(PartitionId(before.id))?.epoch.members > before.epoch?.members;
            (knows && held.is_none_or(|held| !old.contains(&held))).then_some(())
        };
        let all_gone = (0..5).all(|index| gone(index).is_some());
        (all_gone && !old_named && now.replicas.len() == 3).then_some(())
    })
    .await;
    equal_digests(cluster, before.id, 3).await;
    let mut kv = cluster.kv(lost[0]).await;
    let row = kv.get(get("rows", "early00", None)).await.unwrap().into_inner().row;
    assert_eq!(row.unwrap().value, "new", "also through a node that was away");
}

mod real_clock {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
    async fn a_partition_without_a_quorum_is_recovered_from_the_remaining_replica() {
        let mut cluster = Cluster::on_disk(5, 3).await;
        cluster.create_split("rows", &[], 3).await;
        let before = cluster.led("rows").await;
        let (id, mut kv) = (before.id, cluster.kv(cluster.index_of(before.leader)).await);
        for n in 0..EARLY {
            kv.put(put("rows", &format!("early{n:02}"), "kept")).await.unwrap();
        }
        let v1::OpenSessionReply { client_id, opened, .. } =
            kv.open_session(v1::OpenSessionRequest {}).await.unwrap().into_inner();
        let session = Some(v1::WriteSession { client_id, opened, sequence: 1, acknowledged_below: 1 });
        let counted = v1::IncrementRequest { session, ..increment("rows", "n", 5) };
        let first = kv.increment(counted.clone()).await.unwrap().into_inner();
        equal_digests(&cluster, id, 3).await;
        let refused = refusal(cluster.admin(0).await.recover_partition(recover(id, true, 0)).await);
        assert_eq!(refused.kind(), ErrorKind::InvalidField);
        assert!(refused.message.contains("are in contact"), "{}", refused.message);
        for n in 0..LATE {
            kv.put(put("rows", &format!("late{n:02}"), "perhaps")).await.unwrap();
        }
        let (lost, left) = kill_quorum(&mut cluster).await;
        let at_once = cluster.admin(left).await.recover_partition(recover(id, false, 0)).await;
        assert!(!at_once.as_ref().is_err_and(|refused| refused.message().contains("are in contact")), "{at_once:?}");
        let mut kv = cluster.kv(left).await;
        eventually("no write", async || {
            (kind_of(kv.put(put("rows", "early00", "new")).await) == ErrorKind::NoQuorum).then_some(())
        })
        .await;
        let survivor = cluster.id_of(left);
        let said = rehearse(&cluster, id).await;
        assert_eq!(said.survivor, survivor);
        assert_eq!(said.replicas.iter().filter(|replica| replica.runs).count(), 1, "{said:?}");
        assert!(said.losses.iter().any(|loss| loss.contains("are lost")), "{said:?}");
        let mut admin = cluster.admin(left).await;
        eventually("the advice to recover", async || {
            let problems = admin.diagnose(v1::DiagnoseRequest::default()).await.unwrap().into_inner().problems;
            problems.into_iter().find(|problem| problem.contains("partition recover"))
        })
        .await;
        for (partition, from, why) in
            [(99, 0, "no partition"), (0, 0, "placement driver"), (id, cluster.id_of(lost[0]), "no replica of it runs")]
        {
            let refused = refusal(admin.recover_partition(recover(partition, true, from)).await);
            assert!(refused.message.contains(why), "{}", refused.message);
        }

        let done = admin.recover_partition(recover(id, true, 0)).await.unwrap().into_inner();
        assert_eq!((done.recovered, done.survivor), (true, survivor));
        // A client that has lost this answer asks another node.
        for index in cluster.running() {
            let again = cluster.admin(index).await.recover_partition(recover(id, true, 0)).await.unwrap().into_inner();
            assert_eq!((again.recovered, again.survivor), (true, survivor), "at node {index}");
        }
        holds_what_was_left(&cluster, &counted, &first).await;
        let decision = audit(&cluster, id).await;
        assert!(decision.what.contains(&format!("n{survivor} alone")), "{decision:?}");
        gives_up(&mut cluster, &before, &lost).await;
        for index in 0..5 {
            cluster.dev.kill(index);
        }
        for index in 0..5 {
            cluster.dev.restart(index).await.unwrap();
        }
        assert_eq!(audit(&cluster, id).await, decision, "it is kept for good");
        cluster.dev.stop().await;
    }
}
