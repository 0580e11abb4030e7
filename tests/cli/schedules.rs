//! What the cluster knows of its backups, and who may tell it.

use super::{Cluster, backups::refuses};
use serde_json::{Value, json};
use std::fs;

fn status(cluster: &Cluster, options: &str) -> Value {
    cluster.json(&format!("cluster status{options}"))
}

#[test]
fn the_cluster_shows_its_newest_backup_and_warns_of_a_schedule_that_fails() {
    let cluster = Cluster::start();
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().to_str().unwrap();
    let [reader, tenant] = [("reader", "*"), ("tenant", "shop")].map(|(name, keyspace)| {
        fs::write(format!("{dir}/{name}"), cluster.ok(&format!("user add {name} --read {keyspace}"))).unwrap();
        format!(" --token-file {dir}/{name}")
    });
    cluster.ok("keyspace create shop");
    cluster.ok(&format!("backup create {dir}/own --schedule 1h{tenant}"));
    cluster.ok(&format!("backup create {dir}/some --keyspace shop"));
    assert_eq!(status(&cluster, "")["newest_backup"], Value::Null, "these lack a keyspace");

    let create = format!("backup create {dir}/all --schedule 6h{reader}");
    let warns = |options| status(&cluster, options)["warnings"].to_string().contains(&format!("{dir}/all fails"));
    fs::write(format!("{dir}/all"), "no folder").unwrap();
    assert_ne!(cluster.code(&create).0, 0);
    assert!(warns("") && !warns(&tenant));
    assert_eq!(status(&cluster, &tenant)["backup_targets"], json!([]));
    refuses(&cluster, &format!("backup schedule --off{tenant}"), 1, "every keyspace");
    refuses(&cluster, &format!("keyspace accept-loss shop{reader}"), 1, "admin");
    cluster.ok(&format!("backup schedule {dir}/all/ --off"));
    assert!(!warns(""));

    assert_ne!(cluster.code(&create).0, 0);
    fs::remove_file(format!("{dir}/all")).unwrap();
    let made = cluster.json(&create);
    assert!(!warns(""));
    assert_eq!(status(&cluster, "")["newest_backup"], made["time"]);
    assert!(cluster.ok("cluster doctor").contains(&format!("newest backup: {}", made["time"].as_str().unwrap())));
}
