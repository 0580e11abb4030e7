//! What operators see of a node that takes long to read its log.

use super::{
    super::storage::host::{page, run, shows},
    fleet::{Fleet, PATIENCE, eventually},
};
use rustix::fs::{CWD, FileType, Mode, mknodat};
use std::fs;

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_node_that_reads_its_log_says_so_everywhere_and_is_not_replaced() {
    let mut fleet = Fleet::start(3, &[]).await;
    fleet.ok(&["kv", "put", "key", "value"]);
    shows("this node is ready", || fleet.log_of(2)).await;
    fleet.kill([2]);
    // The start reads this file right after the log. Nobody writes to the pipe, so it stays at that stage.
    let path = fleet.data(2).join("log/owner.json");
    let owner = fs::read(&path).unwrap();
    fs::remove_file(&path).unwrap();
    mknodat(CWD, &path, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).unwrap();
    fleet.start_node(2);

    let said = |line: &str| run(&fleet, line).unwrap_or_else(|refusal| refusal);
    shows("reading its log: ", || fleet.log_of(2)).await;
    shows("meridian-done-bytes: ", || page(&fleet, 2, "/readyz")).await;
    shows("200 OK", || page(&fleet, 2, "/livez")).await;
    eventually(PATIENCE, "the metric counts the log", || async {
        let metrics = page(&fleet, 2, "/metrics");
        let done = metrics.lines().find_map(|line| line.strip_prefix("meridian_loading_bytes{part=\"done\"} "));
        done.is_some_and(|bytes| bytes != "0").then_some(()).ok_or_else(|| format!("{done:?}"))
    })
    .await;
    shows("reading its log: ", || said("cluster doctor")).await;
    shows("starting", || said("node list -o table")).await;
    shows(r#""stage":"log""#, || said("cluster status -o json")).await;
    shows("is being started", || said(&format!("node replace {} --dry-run", fleet.address(2)))).await;

    assert!(fleet.terminate(2).await.success());
    shows("out of contact", || run(&fleet, "cluster doctor").unwrap_or_else(|refusal| refusal)).await;
    fs::remove_file(&path).unwrap();
    fs::write(&path, owner).unwrap();
    fleet.start_node(2);
    fleet.healthy().await;
}
