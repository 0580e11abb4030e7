//! Keyspaces whose snapshots are large enough to wait for memory. Those of the workloads are so small that they pass the line.

use super::{ask_any, create_keyspace, put};
use crate::world::World;
use futures_util::future::join_all;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const KEYSPACES: [&str; 4] = ["large1", "large2", "large3", "large4"];
const ROW_BYTES: usize = 40 << 10;
const PAUSE: Duration = Duration::from_millis(250);

/// Overwrites one row in each keyspace while the faults last, so that an absent node needs snapshots of all.
pub(super) async fn overwrite(world: World, chaos_ms: u64) {
    let until = Instant::now() + Duration::from_millis(chaos_ms);
    let clients = KEYSPACES.map(async |keyspace| {
        create_keyspace(&world, keyspace).await;
        while Instant::now() < until {
            let value = vec![world.draw(256) as u8; ROW_BYTES];
            let _perhaps = ask_any(&world, put(keyspace, "k", value.into())).await;
            sleep(PAUSE).await;
        }
    });
    join_all(clients).await;
}
