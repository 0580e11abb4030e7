//! Restores of the store of etcd's API: its revisions afterwards, and rows above the limits of other keyspaces.

use super::{
    operations::watch_of,
    support::{Caller, range, start},
};
use crate::support::{Cluster, PATIENCE, eventually, virtual_time};
use futures_util::future::BoxFuture;
use meridian::{
    backup::{self, BackupError, Connected, CreateOptions, Manifest, Progress, RestoreOptions, Restored, Target},
    error::{Error, ErrorKind},
    etcd::{Method, pb},
    node::config::{Limits, NodeConfig},
    proto::{
        op::{Answer, Op},
        v1,
    },
};

pub(super) async fn connected(cluster: &Cluster) -> Connected {
    Connected { client: cluster.client().await, deadline: PATIENCE, patience: PATIENCE }
}

pub(super) struct Saved(Target, Manifest);

impl Saved {
    pub(super) async fn of(cluster: &Cluster) -> Self {
        let (target, progress) = (Target::in_memory(), Progress::default());
        let manifest = backup::create(&connected(cluster).await, &target, &CreateOptions::default(), &progress).await;
        Self(target, manifest.unwrap())
    }

    /// Restores `_etcd` under this name.
    pub(super) async fn restore(&self, cluster: &Cluster, name: &str, missing: bool) -> Result<Restored, BackupError> {
        let (keyspaces, rename) = (vec!["_etcd".into()], Some(name.into()));
        let options = RestoreOptions { keyspaces, rename, missing, ..RestoreOptions::default() };
        Ok(backup::restore(&connected(cluster).await, &self.0, &self.1, &options, &Progress::default())
            .await?
            .remove(0))
    }
}

async fn revision(caller: &Caller) -> i64 {
    caller.read(range("k", "")).await.unwrap().header.unwrap().revision
}

/// Checks that a watch can begin at the current revision. Returns the revision of the put that it has seen.
async fn watch_from_now(caller: &Caller) -> i64 {
    let mut watching = caller.watch(watch_of("k", "", revision(caller).await)).await.unwrap();
    assert!(watching.next().await.unwrap().created);
    let put = caller.put("k", "new", 0).await.unwrap();
    let seen = watching.next().await.unwrap();
    assert_eq!(seen.events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision).collect::<Vec<_>>(), [put]);
    put
}

#[tokio::test(start_paused = true)]
async fn each_restore_of_one_backup_has_higher_revisions_and_watches_begin_at_once() {
    let _time = virtual_time();
    let (cluster, callers) = start(1).await;
    let (caller, client) = (&callers[0], cluster.client().await);
    assert_eq!(client.admin().advance_etcd(500).await.unwrap(), 500);
    let without_rows = Saved::of(&cluster).await;
    let mut seen = watch_from_now(caller).await;
    let first = Saved::of(&cluster).await;
    let mut go_back = async |saved: &Saved, missing: bool| {
        client.admin().drop_keyspace_now("_etcd").await.unwrap();
        if missing {
            // As after an interruption, or when a client was faster than the restore.
            cluster.create_split("_etcd", &[], 1).await;
            caller.put("other", "", 0).await.unwrap();
        }
        saved.restore(&cluster, "_etcd", missing).await.unwrap();
        let mut stale = caller.watch(watch_of("k", "", seen + 1)).await.unwrap();
        assert!(stale.next().await.unwrap().created);
        let now = revision(caller).await;
        assert!(now > seen, "{now} after {seen}");
        assert_eq!(stale.next().await.unwrap().compact_revision, now);
        seen = watch_from_now(caller).await;
    };
    for (saved, missing) in [(&first, false), (&first, true), (&without_rows, false), (&first, false)] {
        go_back(saved, missing).await;
    }
    let second = Saved::of(&cluster).await;
    for missing in [false, true, false] {
        go_back(&second, missing).await;
    }
    assert_eq!(second.restore(&cluster, "_etcd", true).await.unwrap().written, 0);
    assert_eq!(revision(caller).await, seen, "a restore that writes nothing ends no watch");
    assert!(seen < i32::MAX.into(), "{seen} after seven drops");
}

#[tokio::test(start_paused = true)]
async fn the_revision_jumps_only_if_the_highest_one_is_unknown() {
    let _time = virtual_time();
    let (cluster, callers) = start(1).await;
    let lose_key = async |caller: &Caller| {
        let delete = pb::DeleteRangeRequest { key: "lost".into(), ..Default::default() };
        caller.put("other", "", 0).await.unwrap();
        caller.call::<pb::DeleteRangeResponse>(Method::DeleteRange, delete).await.unwrap().header.unwrap().revision
    };
    callers[0].put("lost", "", 0).await.unwrap();
    let saved = Saved::of(&cluster).await;
    let get_key_back = async |cluster: &Cluster, caller: &Caller| {
        let before = lose_key(caller).await;
        assert_eq!(saved.restore(cluster, "_etcd", true).await.unwrap().written, 1);
        assert_eq!(watch_from_now(caller).await, before + 3);
    };
    get_key_back(&cluster, &callers[0]).await;

    for (revision_jump, expected) in [(None, 50_000_000..10_i64.pow(14)), (Some(1_000), 1_002..1_010)] {
        let (fresh, callers) = start(1).await;
        let options = RestoreOptions { revision_jump, ..RestoreOptions::default() };
        backup::restore(&connected(&fresh).await, &saved.0, &saved.1, &options, &Progress::default()).await.unwrap();
        assert!(expected.contains(&revision(&callers[0]).await), "{revision_jump:?}");
        get_key_back(&fresh, &callers[0]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_cluster_passes_a_revision_that_was_ahead_of_the_clock_and_of_all_keys() {
    let _time = virtual_time();
    let (cluster, callers) = start(1).await;
    callers[0].put("k", "", 0).await.unwrap();
    let older = Saved::of(&cluster).await;

    for (ahead, warnings) in [(90_000_000_000_000, 0), (1 << 52, 1)] {
        cluster.client().await.admin().advance_etcd(ahead).await.unwrap();
        let options = CreateOptions::default();
        let progress = Progress::default();
        backup::create(&connected(&cluster).await, &older.0, &options, &progress).await.unwrap();

        for saved in [&older, &Saved::of(&cluster).await] {
            let (fresh, callers) = start(1).await;
            let restored = saved.restore(&fresh, "_etcd", false).await.unwrap();
            assert!(revision(&callers[0]).await.unsigned_abs() > ahead);
            assert_eq!(restored.warnings.len(), warnings, "{:?}", restored.warnings);
        }
    }
}

/// A cluster that tells a backup no revisions.
struct WithoutRevisions(Connected);

impl backup::Cluster for WithoutRevisions {
    fn execute(&self, op: Op) -> BoxFuture<'_, Result<Answer, Error>> {
        self.0.execute(op)
    }

    fn describe(&self) -> BoxFuture<'_, Result<(String, Vec<backup::Shape>), Error>> {
        self.0.describe()
    }

    fn nodes(&self) -> Option<backup::Nodes> {
        self.0.nodes()
    }
}

#[tokio::test(start_paused = true)]
async fn a_backup_that_learns_no_revision_is_restored_as_one_of_an_older_release() {
    const AHEAD: u64 = 90_000_000_000_000;
    let _time = virtual_time();
    let (cluster, callers) = start(1).await;
    callers[0].put("k", "", 0).await.unwrap();
    let saved = Saved::of(&cluster).await;

    cluster.client().await.admin().advance_etcd(AHEAD).await.unwrap();
    let silent = WithoutRevisions(connected(&cluster).await);
    backup::create(&silent, &saved.0, &CreateOptions::default(), &Progress::default()).await.unwrap();

    let (fresh, callers) = start(1).await;
    let restored = saved.restore(&fresh, "_etcd", false).await.unwrap();
    assert!(revision(&callers[0]).await.unsigned_abs() > AHEAD);
    assert_eq!(restored.warnings.len(), 1, "{:?}", restored.warnings);
}

#[tokio::test(start_paused = true)]
async fn a_store_that_was_ahead_of_the_clock_passes_its_revision_after_it_has_lost_all_replicas() {
    const AHEAD: u64 = 90_000_000_000_000;
    let _time = virtual_time();
    let (mut cluster, _callers) = start(3).await;
    cluster.create_split("_etcd.alone", &[], 1).await;
    let store = cluster.led("_etcd.alone").await;
    cluster.client().await.admin().advance_etcd_store("_etcd.alone", AHEAD).await.unwrap();
    tokio::time::sleep(std::time::Duration::from_secs(5)).await;
    let lost = cluster.index_of(store.leader);
    cluster.dev.kill(lost);

    // No replica tells a backup the revision.
    let saved = backup::Cluster::etcd_revisions(&connected(&cluster).await).await;
    assert!(saved["_etcd.alone"] >= AHEAD, "{saved:?}");

    let left = cluster.running()[0];
    let recover = v1::RecoverPartitionRequest { partition: store.id, accept_data_loss: true, from: 0 };
    eventually("a recovery", async || cluster.admin(left).await.recover_partition(recover).await.ok()).await;

    let map = cluster.dev.node(left).unwrap().node().unwrap().routing().map();
    let floor = map.policies().revision_floor("_etcd.alone", map.etcd_store("_etcd.alone").unwrap().keyspace);
    assert!((AHEAD..AHEAD + 2_000_000_000).contains(&floor), "{floor}");
}

#[tokio::test(start_paused = true)]
async fn a_copy_has_the_large_rows_of_the_store_or_names_them() {
    let _time = virtual_time();
    let (cluster, callers) = start(1).await;
    let long_key = "z".repeat(5_000);
    for (key, bytes) in [("a", 1), ("large", 1_200_000), ("m", 1), ("n", 1), ("o", 1), (&long_key, 1)] {
        callers[0].put(key, &"v".repeat(bytes), 0).await.unwrap();
    }
    let saved = Saved::of(&cluster).await;
    let limits = Limits { batch_items_max: 2, ..Limits::default() };
    let small = Cluster::start_with(1, 1, NodeConfig { limits, ..NodeConfig::default() }).await;
    assert_eq!(saved.restore(&small, "check-{}", false).await.unwrap().written, 6);
    // The copy can be backed up, too.
    Saved::of(&small).await;

    let Err(BackupError::Cluster(error)) = saved.restore(&small, "copy", false).await else { panic!("no refusal") };
    assert!(matches!(error.kind(), ErrorKind::KeyTooLarge | ErrorKind::ValueTooLarge), "{error}");
    for part in ["of copy and 1 more", "limits.key_bytes_max to 5000 and limits.value_bytes_max to 1200004", "-_etcd"] {
        assert!(error.message.contains(part), "{error}");
    }
    assert!(error.message.contains("large\" of") || error.message.contains("zzz"), "{error}");
    let client = small.client().await;
    let copy = client.keyspace("copy");
    assert!(copy.get("large").await.unwrap_err().message().contains("lacks rows"));
    let accept = v1::ReportRestoreRequest { keyspace: "copy".into(), accepts_loss: true, ..Default::default() };
    client.admin().report_restore(accept).await.unwrap();
    for key in ["a", "m", "n", "o"] {
        assert!(copy.get(key).await.unwrap().is_some(), "{key}");
    }
}
