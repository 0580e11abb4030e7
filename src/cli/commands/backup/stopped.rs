//! The source of `meridian backup create --data`: the data directories of stopped nodes. Also that of `--from-memory`.

use crate::{failure::Failure, output::print_message};
use futures_util::future::{BoxFuture, ready};
use meridian_backup::{Cluster, Missing, Part, SavedQuota, Shape};
use meridian_base::error::{Error, ErrorKind};
use meridian_client::Admin;
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use meridian_server::stopped::StoppedRows;
use std::{collections::BTreeMap, path::PathBuf};

/// Data directories, which answer as a cluster would.
pub(super) struct Directories(StoppedRows);

impl Directories {
    /// Reads the directories, and checks that they have all rows of these keyspaces, unless the user skips the others.
    pub(super) async fn read(paths: &[PathBuf], keyspaces: &[String], skips: bool) -> Result<Self, Failure> {
        let rows = StoppedRows::read(paths).await.map_err(|error| match error.kind() {
            ErrorKind::InvalidField => Failure::Usage(format!("error: --data: {}", error.message)),
            _ => Failure::Other(anyhow::Error::msg(error.message)),
        })?;
        check_whole(&rows, keyspaces, skips, "add --data for the directories of other nodes, or")?;
        let nodes = rows.map().nodes().values().filter(|node| node.standing.is_present()).count();
        if paths.len() < nodes {
            let read = paths.len();
            print_message(&format!(
                "note: {read} of {nodes} data directories were read; the others may have later writes"
            ));
        }
        Ok(Self(rows))
    }

    /// As [`Self::read`], from the memory of running nodes.
    pub(super) async fn from_memory(admin: &Admin, keyspaces: &[String], skips: bool) -> Result<Self, Failure> {
        let rows = StoppedRows::from_memory(admin).await?;
        check_whole(&rows, keyspaces, skips, "try again when all nodes answer, or add")?;
        Ok(Self(rows))
    }
}

/// Fails if rows are missing, or warns if the user `skips` them.
fn check_whole(rows: &StoppedRows, keyspaces: &[String], skips: bool, advice: &str) -> Result<(), Failure> {
    let missing = rows.missing(keyspaces);
    if !missing.is_empty() && !skips {
        let next = format!("{advice} --skip-unavailable to copy what is there");
        let missing = missing.join("\n  ");
        return Err(
            anyhow::anyhow!("no backup was made, because rows are missing:\n  {missing}\n  next: {next}").into()
        );
    }
    missing.iter().for_each(|line| print_message(&format!("warning: {line}")));
    Ok(())
}

impl Cluster for Directories {
    fn execute(&self, op: Op) -> BoxFuture<'_, Result<Answer, Error>> {
        Box::pin(ready(self.0.execute(&op)))
    }

    fn users(&self) -> BoxFuture<'_, Result<v1::ListUsersReply, Error>> {
        Box::pin(ready(Ok(self.0.users())))
    }

    fn absent(&self) -> BoxFuture<'_, Result<Vec<Missing>, Error>> {
        let map = self.0.map();
        let mut absent = Missing::all_absent_in(map);
        for (id, span) in &self.0.losses {
            let keyspace = &map.keyspaces()[id];
            if !keyspace.is_internal() {
                absent.push(Missing::absent(map, &keyspace.name, &Part::new(keyspace.layout, span.clone())));
            }
        }
        Box::pin(ready(Ok(absent)))
    }

    fn quotas(&self) -> BoxFuture<'_, Result<Vec<SavedQuota>, Error>> {
        Box::pin(ready(Ok(SavedQuota::all_in(self.0.map()))))
    }

    fn etcd_revisions(&self) -> BoxFuture<'_, BTreeMap<String, u64>> {
        Box::pin(ready(self.0.etcd_revisions.clone()))
    }

    /// The id differs from that of the running cluster. Its incremental backups must not build on this one, whose partitions
    /// may each lack their last writes.
    fn describe(&self) -> BoxFuture<'_, Result<(String, Vec<Shape>), Error>> {
        let shapes = self.0.keyspaces().into_iter().map(|keyspace| Shape::of(keyspace, self.0.map())).collect();
        Box::pin(ready(Ok((format!("{} (data directories)", self.0.map().cluster_id()), shapes))))
    }
}
