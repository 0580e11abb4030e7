//! A process whose disk hangs.

use super::fleet::{Fleet, PATIENCE, eventually};
use meridian::faults::{Disk, SimulatedFaults};

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn an_idle_node_notices_that_its_disk_hangs_and_sigterm_ends_it() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("faults.toml");
    SimulatedFaults::default().write(&path).unwrap();
    let mut fleet = Fleet::start(1, &["--set", &format!("drill.control={}", path.display())]).await;
    SimulatedFaults { disk: Disk::Stalled, ..SimulatedFaults::default() }.write(&path).unwrap();
    eventually(PATIENCE, "the doctor names the disk", || async {
        let said = String::from_utf8(fleet.run(&["cluster", "doctor"]).stdout).unwrap();
        said.contains("a sync has not returned").then_some(()).ok_or(said)
    })
    .await;
    assert_eq!(fleet.terminate(0).await.code(), Some(1));
}
