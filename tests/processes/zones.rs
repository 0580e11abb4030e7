//! `--leaders-in`, with a node in each of three zones.

use super::fleet::{Fleet, PATIENCE, eventually};
use serde_json::{Value, json};

const ZONES: [&str; 3] = ["east", "west", "north"];

fn start_in_zone(fleet: &mut Fleet, index: usize) {
    let others: Vec<String> =
        (0..ZONES.len()).filter(|other| *other != index).map(|other| fleet.address(other)).collect();
    fleet.start_alone(index, &["--zone", ZONES[index], "--join", &others.join(",")]);
}

async fn start() -> Fleet {
    let mut fleet = Fleet::start(ZONES.len(), &[]).await;
    fleet.kill_all();
    (0..ZONES.len()).for_each(|index| start_in_zone(&mut fleet, index));
    shows(&fleet, "node list", &ZONES).await;
    fleet.healthy().await;
    fleet
}

/// Runs a command line. Returns whether it has succeeded, and all that it has printed.
fn run(fleet: &Fleet, line: &str) -> (bool, String) {
    let output = fleet.run(&line.split(' ').collect::<Vec<_>>());
    (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

fn ok(fleet: &Fleet, line: &str) -> String {
    let (has_succeeded, printed) = run(fleet, line);
    assert!(has_succeeded, "{line}: {printed}");
    printed
}

/// Repeats a command until it prints all these texts.
async fn shows(fleet: &Fleet, line: &str, texts: &[&str]) {
    eventually(PATIENCE, line, || async {
        let (_, printed) = run(fleet, line);
        if texts.iter().all(|text| printed.contains(text)) { Ok(()) } else { Err(printed) }
    })
    .await;
}

/// Waits until all partitions of a keyspace are led in a zone. Returns the id of the first one.
async fn led_in(fleet: &Fleet, keyspace: &str, zone: &str) -> u64 {
    let admin = fleet.client().await.admin();
    eventually(PATIENCE, &format!("{keyspace} is led in {zone}"), || async {
        let nodes = admin.nodes().await.map_err(|error| error.to_string())?;
        let node = nodes.into_iter().filter_map(|status| status.node).find(|node| node.zone == zone).unwrap();
        let partitions = admin.keyspace(keyspace).await.map_err(|error| error.to_string())?.partitions;
        if partitions.iter().all(|one| one.leader == node.id) {
            Ok(partitions[0].id)
        } else {
            Err(format!("{partitions:?}"))
        }
    })
    .await
}

fn zones_of(fleet: &Fleet, keyspace: &str) -> Value {
    let shown: Value = serde_json::from_slice(&fleet.ok(&["keyspace", "show", keyspace, "-o", "json"])).unwrap();
    shown["leaders_in"].clone()
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn leaders_go_to_their_zone_and_return_after_its_loss() {
    let mut fleet = start().await;
    let (has_succeeded, printed) = run(&fleet, "keyspace create rows --leaders-in wset");
    assert!(!has_succeeded && printed.contains("the zones are: east, north, west"), "{printed}");
    ok(&fleet, "keyspace create rows --layout hashed --partitions 4 --leaders-in west,north");
    ok(&fleet, "keyspace create _etcd");
    ok(&fleet, "keyspace alter _etcd --leaders-in west");
    let partition = led_in(&fleet, "rows", "west").await;
    led_in(&fleet, "_etcd", "west").await;
    shows(&fleet, "keyspace list", &["LEADERS IN", "west,north"]).await;
    shows(&fleet, "keyspace show rows -o json", &["\"partitions_led_in_zone\":4"]).await;

    fleet.kill([1]);
    led_in(&fleet, "rows", "north").await;
    ok(&fleet, "kv put k v --keyspace rows");
    shows(&fleet, "cluster doctor", &["5 partitions are not led in the zone west"]).await;
    shows(&fleet, &format!("partition why p{partition}"), &["not led in west"]).await;
    start_in_zone(&mut fleet, 1);
    led_in(&fleet, "rows", "west").await;

    fleet.healthy().await;
    ok(&fleet, &format!("node drain {}", fleet.address(1)));
    led_in(&fleet, "rows", "north").await;
    ok(&fleet, "keyspace alter rows --leaders-anywhere");
    assert_eq!(zones_of(&fleet, "rows"), json!([]));
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_restore_keeps_the_zones_that_the_cluster_has() {
    let folder = tempfile::tempdir().unwrap();
    let target = folder.path().join("backups").display().to_string();
    let fleet = start().await;
    ok(&fleet, "keyspace create rows --leaders-in west,north");
    ok(&fleet, "kv put k v --keyspace rows");
    ok(&fleet, &format!("backup create {target}"));
    ok(&fleet, &format!("backup restore {target} --keyspace rows --as copy"));
    assert_eq!(zones_of(&fleet, "copy"), json!(["west", "north"]));
    drop(fleet);

    let other = Fleet::start(1, &["--zone", "north"]).await;
    let printed = ok(&other, &format!("backup restore {target}"));
    assert!(printed.contains("has them in north, because no node is in west yet"), "{printed}");
    assert_eq!(zones_of(&other, "rows"), json!(["north"]));
    assert_eq!(ok(&other, "kv get k --keyspace rows --raw"), "v");
}
