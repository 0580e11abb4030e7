//! Nodes start with the data of a feature level below 8. `released` compares the rows of each release afterwards.

use super::{
    fleet::{Fleet, PATIENCE, eventually, meridian, refused},
    replace::copy,
};
use crate::{
    processes::storage::host::{page, run, shows},
    released::release,
};
use meridian::{
    feature::Level,
    node::{identity::DataDir, stopped::Stopped},
    placement::Map,
    proto::internal::HelloReply,
    transport::tcp::GREETING,
};
use prost::Message as _;
use serde_json::Value;
use std::{convert::Infallible, fs, io};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};

/// Three stopped nodes with the recorded data of a release.
pub(crate) struct Recorded {
    pub(crate) fleet: Fleet,
    /// The value of `--dial` that leads from the addresses in the map to those of the fleet.
    dial: String,
}

impl Recorded {
    pub(crate) async fn of(name: &str) -> Self {
        let mut fleet = Fleet::spawn(3, &[]).await;
        fleet.kill_all();
        for index in 0..3 {
            let _not_created_yet = fs::remove_dir_all(fleet.data(index));
            copy(&release(name).join(format!("data/node{}", index + 1)), &fleet.data(index));
        }

        let map = saved_map(&fleet, 0);
        let moved = map.nodes().values().zip(fleet.addresses()).map(|(node, now)| format!("{}={now}", node.address));
        Self { dial: Vec::from_iter(moved).join(","), fleet }
    }

    pub(crate) fn start(&mut self, index: usize, flags: &[&str]) {
        self.fleet.start_alone(index, &[&["--dial", &self.dial], flags].concat());
    }

    /// Waits until a node has saved a map with the oldest level at which nodes serve.
    async fn is_raised(&self, index: usize) {
        eventually(PATIENCE, "the raised level", || async {
            let level = saved_map(&self.fleet, index).feature_level();
            (level == Level::OLDEST).then_some(()).ok_or_else(|| level.to_string())
        })
        .await;
    }
}

fn saved_map(fleet: &Fleet, index: usize) -> Map {
    Map::decode(&fs::read(fleet.data(index).join("map.bin")).unwrap()).unwrap()
}

/// Greets as a node whose release knows this level, and checks that it gets no frame. The first release names no level.
async fn answer_as_old_node(listener: TcpListener, feature_level: u32) -> Infallible {
    let greet = async |mut stream: TcpStream| -> io::Result<()> {
        let mut greeting = [0; GREETING.len()];
        stream.read_exact(&mut greeting).await?;
        if greeting != GREETING {
            return Ok(());
        }
        let mut hello = vec![0; stream.read_u32().await? as usize];
        stream.read_exact(&mut hello).await?;

        let reply = HelloReply { feature_level }.encode_to_vec();
        stream.write_u32(reply.len() as u32).await?;
        stream.write_all(&reply).await?;
        assert_eq!(stream.read(&mut [0]).await?, 0, "a frame was sent to the old node");
        Ok(())
    };
    loop {
        let _closed_early = greet(listener.accept().await.unwrap().0).await;
    }
}

#[tokio::test]
async fn a_node_ends_beside_a_release_before_0_8_and_names_both_ways() {
    for (name, told) in [("0.7", 7), ("0.1", 0)] {
        let mut recorded = Recorded::of(name).await;
        let fleet = &recorded.fleet;
        let before = saved_map(fleet, 0);
        let old_node = answer_as_old_node(TcpListener::bind(fleet.address(2)).await.unwrap(), told);
        let mut start = meridian();
        start.args(["start", "--listen", &fleet.address(0), "--dial", &recorded.dial, "--data"]).arg(fleet.data(0));

        // With the second node, the placement driver has a quorum. It ends for the same reason, or finds no leader.
        recorded.start(1, &[]);
        let (code, said) = tokio::select! {
            ended = refused(start) => ended,
            never = old_node => match never {},
        };
        assert_eq!(code, Some(1), "{said}");
        for part in
            ["VERSION_MISMATCH", "before 0.8: n3 (", "upgrade all nodes to 0.8 first", "stop all nodes and start"]
        {
            assert!(said.contains(part), "{part} in {said}");
        }

        // This applies all entries of the driver's logs, also those that were only proposed.
        recorded.fleet.kill_all();
        let [first, second] = [0, 1].map(|index| DataDir::open_existing(&recorded.fleet.data(index)).unwrap());
        let after = Stopped::read(&[&first, &second]).await.unwrap().map;
        assert_eq!((after.version(), after.feature_level()), (before.version(), before.feature_level()));
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_node_says_why_it_waits_until_a_quorum_raises_the_level() {
    const WHY: &str =
        "raises the feature level of its cluster from 7 to 8. That needs a quorum of the placement driver";
    let mut recorded = Recorded::of("0.7").await;
    recorded.start(0, &[]);
    let fleet = &recorded.fleet;
    shows(WHY, || fleet.log_of(0)).await;
    shows(WHY, || page(fleet, 0, "/readyz")).await;
    assert!(page(fleet, 0, "/livez").contains("200 OK"));
    for command in ["cluster doctor", "kv put held 1", "keyspace create held"] {
        shows(WHY, || run(fleet, &format!("{command} --deadline 1s")).unwrap_err()).await;
    }

    recorded.start(1, &[]);
    recorded.is_raised(0).await;
    shows("200 OK", || page(&recorded.fleet, 0, "/readyz")).await;
    recorded.fleet.ok(&["kv", "put", "raised", "1"]);

    // The map of the third node is only stale.
    recorded.start(2, &[]);
    recorded.is_raised(2).await;
    shows("200 OK", || page(&recorded.fleet, 2, "/readyz")).await;
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn the_last_node_of_an_old_cluster_recovers_it_at_level_8() {
    let mut recorded = Recorded::of("0.7").await;
    recorded.start(0, &[]);
    let fleet = &recorded.fleet;
    let recover = async |flag: &str| -> Value {
        let line = format!("cluster recover {flag} -o json");
        let said = eventually(PATIENCE, &line, || async { run(fleet, &line) }).await;
        serde_json::Deserializer::from_str(&said).into_iter().next().unwrap().unwrap()
    };

    let planned = recover("--dry-run").await;
    let kept = planned["keyspaces"].as_array().unwrap();
    let names = kept.iter().find(|kept| kept["keyspace"] == "names").unwrap();
    assert!(names["whole"] == true && names["rows"].as_u64() > Some(0), "{planned}");

    let done = recover("--accept-data-loss").await;
    assert_eq!((&done["recovered"], &done["keyspaces"]), (&Value::Bool(true), &planned["keyspaces"]));
    recorded.is_raised(0).await;
    fleet.ok(&["kv", "put", "recovered", "1"]);
}

#[tokio::test]
async fn init_refuses_a_level_below_8() {
    let fleet = Fleet::unformed(1, &[]).await;
    let said = run(&fleet, "init --replicas 1 --feature-level 7").unwrap_err();
    assert!(said.contains("cannot form a cluster below feature level 8"), "{said}");
    fleet.ok(&["init", "--replicas", "1", "--feature-level", "8"]);
}
