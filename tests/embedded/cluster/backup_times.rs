//! Backups of a cluster whose time goes back.

use crate::support::{Cluster, PATIENCE, virtual_time};
use futures_util::future::BoxFuture;
use meridian::{
    backup::{self, Connected, CreateOptions, Progress, RestoreOptions, Shape, Target, Timeline, Wanted},
    error::Error,
    key::version_at,
    proto::op::{Answer, Op},
};

const DAY_MS: u64 = 24 * 3_600_000;

/// Tells a time that is a day ahead.
struct Ahead<'a>(&'a Connected);

impl backup::Cluster for Ahead<'_> {
    fn execute(&self, op: Op) -> BoxFuture<'_, Result<Answer, Error>> {
        Box::pin(async move {
            let mut answer = self.0.execute(op).await?;
            if let Answer::OpenSession(session) = &mut answer {
                session.opened += version_at(DAY_MS);
            }
            Ok(answer)
        })
    }

    fn describe(&self) -> BoxFuture<'_, Result<(String, Vec<Shape>), Error>> {
        self.0.describe()
    }

    fn nodes(&self) -> Option<backup::Nodes> {
        self.0.nodes()
    }
}

#[tokio::test(start_paused = true)]
async fn the_last_backup_is_restored_although_an_earlier_one_was_made_with_a_clock_ahead() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await;
    let connected = Connected { client: client.clone(), deadline: PATIENCE, patience: PATIENCE };
    let target = Target::in_memory();
    let progress = Progress::default();

    client.keyspace("default").put("stock", "old").await.unwrap();
    backup::create(&Ahead(&connected), &target, &CreateOptions::default(), &progress).await.unwrap();
    client.keyspace("default").put("stock", "new").await.unwrap();
    backup::create(&connected, &target, &CreateOptions::default(), &progress).await.unwrap();

    let latest = Timeline::read(&target).await.unwrap().choose(&target, Wanted::default()).await.unwrap().manifest;
    let beside = RestoreOptions { rename: Some("restored".into()), ..RestoreOptions::default() };
    backup::restore(&connected, &target, &latest, &beside, &progress).await.unwrap();
    assert_eq!(client.keyspace("restored").get("stock").await.unwrap().unwrap().value, "new");
}
