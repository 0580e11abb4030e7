//! A dropped keyspace can be restored, until a node needs its room.

use crate::{
    ports::access::Closed,
    support::{Cluster, PATIENCE, eventually, virtual_time},
};
use futures_util::TryStreamExt as _;
use meridian::{
    backup::{self, Connected, CreateOptions, Progress, RestoreOptions, Target, Timeline, Wanted},
    client::{Client, ErrorKind},
    feature::Level,
    node::config::{BudgetSettings, NodeConfig, bounds},
    proto::v1::{self, Right},
    server::dev::DevConfig,
};
use tokio::time::timeout;

async fn dropped(client: &Client) -> Vec<String> {
    client.admin().dropped_keyspaces().await.unwrap().into_iter().map(|one| one.keyspace.unwrap().name).collect()
}

async fn create(client: &Client, name: &str) {
    let split_at = vec!["m".into()];
    let request = v1::CreateKeyspaceRequest { name: name.into(), split_at, ..Default::default() };
    client.admin().create_keyspace(request).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_node_makes_room_in_the_oldest_dropped_keyspace_that_helps() {
    let _time = virtual_time();
    let budgets = BudgetSettings { memory_bytes_max: Some(4 * bounds::MEMORY_BYTES_MIN), ..BudgetSettings::default() };
    let cluster = Cluster::start_with(1, 1, NodeConfig { budgets, ..NodeConfig::default() }).await;
    let client = cluster.client().await;
    let fill = async |name: &str, rows: usize| {
        create(&client, name).await;
        for key in 0..rows {
            let put = async || client.keyspace(name).put(key.to_string(), vec![1; 100_000]).await.ok();
            eventually("room for a row", put).await;
        }
    };
    for (name, rows) in [("empty", 0), ("older", 25), ("newer", 1)] {
        fill(name, rows).await;
        client.admin().drop_keyspace(name).await.unwrap();
    }
    assert_eq!(dropped(&client).await, ["empty", "older", "newer"]);
    fill("live", 20).await;
    eventually("a purge", async || (dropped(&client).await == ["empty", "newer"]).then_some(())).await;

    let is_told =
        async || client.admin().diagnose(&[]).await.ok()?.findings.into_iter().find(|one| one.kind == "dropped_purged");
    eventually("the doctor's finding", is_told).await;
}

#[tokio::test(start_paused = true)]
async fn a_restore_needs_the_right_to_both_names() {
    let _time = virtual_time();
    let closed = Closed::start(1).await;
    let token = closed.add("shop", &[(Right::Admin, "mine", "")]).await;
    let shop = closed.client().token(token).connect().await.unwrap();
    for name in ["mine", "secret"] {
        create(&closed.admin, name).await;
        closed.admin.admin().drop_keyspace(name).await.unwrap();
    }
    assert_eq!(dropped(&shop).await, ["mine"]);
    for (name, new_name) in [("secret", ""), ("secret", "mine"), ("mine", "other")] {
        let refused = shop.admin().restore_keyspace(name, new_name).await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::PermissionDenied, "{name} as {new_name}");
    }
    shop.admin().restore_keyspace("mine", "").await.unwrap();
}

mod real_clock {
    use super::*;

    #[tokio::test]
    #[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
    async fn a_drop_is_undone_with_all_rows_also_after_a_restart() {
        let mut cluster = Cluster::on_disk(3, 3).await;
        let client = cluster.client().await;
        create(&client, "orders").await;
        let orders = client.keyspace("orders");
        let version = orders.put("a", "first").await.unwrap().version;
        orders.put("z", "last").await.unwrap();
        let mut watch = orders.watch(..).events();
        watch.started().await.unwrap();
        assert!(client.admin().drop_keyspace("orders").await.unwrap());
        let ended = timeout(PATIENCE, async {
            while watch.try_next().await?.is_some() {}
            Ok::<_, meridian::client::Error>(())
        });
        assert_eq!(ended.await.unwrap().unwrap_err().kind(), ErrorKind::KeyspaceUnknown);
        assert_eq!(orders.get("a").await.unwrap_err().kind(), ErrorKind::KeyspaceUnknown);
        assert_eq!(dropped(&client).await, ["orders"]);
        assert!(client.admin().keyspaces().await.unwrap().iter().all(|keyspace| keyspace.name == "default"));

        (0..3).for_each(|index| cluster.dev.kill(index));
        for index in 0..3 {
            cluster.dev.restart(index).await.unwrap();
        }
        let client = Client::builder(cluster.dev.addresses()).deadline(PATIENCE).connect().await.unwrap();
        let (admin, orders) = (client.admin().within(PATIENCE), client.keyspace("orders"));
        create(&client, "orders").await;
        assert_eq!(orders.count(..).await.unwrap(), 0, "a new keyspace with the name is empty");
        assert_eq!(admin.restore_keyspace("orders", "").await.unwrap_err().kind(), ErrorKind::KeyspaceExists);
        admin.restore_keyspace("orders", "before").await.unwrap();
        let before = client.keyspace("before");
        assert_eq!(before.get("a").await.unwrap().unwrap().version, version);
        before.put("b", "it takes writes").await.unwrap();
        assert_eq!(before.count(..).await.unwrap(), 3);

        assert!(admin.drop_keyspace("before").await.unwrap() && admin.drop_keyspace_now("orders").await.unwrap());
        assert!(admin.drop_keyspace_now("before").await.unwrap(), "it also deletes what was dropped before");
        for name in ["orders", "before", "never"] {
            assert_eq!(admin.restore_keyspace(name, "").await.unwrap_err().kind(), ErrorKind::KeyspaceUnknown);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_drop_for_good_undoes_no_write_to_another_keyspace() {
    let _time = virtual_time();
    let cluster = Cluster::start_with(3, 3, NodeConfig::default()).await;
    let client = cluster.client().await;
    let kept = client.keyspace("default");

    for trial in 0..10 {
        let name = format!("staging{trial}");
        create(&client, &name).await;
        let staging = client.keyspace(&name);
        staging.put("order", "paid").await.unwrap();

        let moved = client.transaction(async |t| {
            t.get(&staging, "order").await?;
            t.delete(&staging, "order");
            t.put(&kept, name.as_str(), "paid");
            Ok::<_, meridian::client::Error>(())
        });
        moved.await.unwrap();
        assert!(client.admin().drop_keyspace_now(&name).await.unwrap());
        assert!(kept.get(name.as_str()).await.unwrap().is_some(), "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_keyspace_refuses_calls_until_its_restore_has_ended() {
    let _time = virtual_time();
    let cluster = Cluster::start_with(1, 1, NodeConfig::default()).await;
    let client = cluster.client().await;
    let report = |end: &'static str| v1::ReportRestoreRequest {
        keyspace: "users".into(),
        part: Some(v1::KeyspacePart { end: end.into(), ..Default::default() }),
        ..Default::default()
    };
    let begins = Some(v1::RestoreBegin { backup: "b".into(), keyspace: "users".into(), ..Default::default() });
    client.admin().report_restore(v1::ReportRestoreRequest { begins, ..report("") }).await.unwrap();
    create(&client, "users").await;

    let users = client.keyspace("users");
    assert!(users.get("anna").await.unwrap_err().message().contains("lacks rows"));
    users.put("anna", "newcomer").if_absent().await.unwrap_err();

    let ended = Some(v1::RestoreEnd::default());
    client.admin().report_restore(v1::ReportRestoreRequest { ended, ..report("m") }).await.unwrap();
    assert!(users.get("anna").await.unwrap().is_none());
    users.count(..).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn rows_of_a_dropped_keyspace_stay_until_the_upgrade_and_the_doctor_says_why() {
    let _time = virtual_time();
    let budgets = BudgetSettings { memory_bytes_max: Some(4 * bounds::MEMORY_BYTES_MIN), ..BudgetSettings::default() };
    let template = NodeConfig { budgets, ..NodeConfig::default() };
    let feature_level = Level::OLDEST.number();
    let config = DevConfig { nodes: 1, replicas: 1, feature_level, template, ..DevConfig::default() };
    let cluster = Cluster::of(config, None).await;
    let client = cluster.client().await;
    let admin = client.admin();

    create(&client, "old").await;
    for key in 0..25 {
        client.keyspace("old").put(key.to_string(), vec![1; 100_000]).await.unwrap();
    }
    assert_eq!(admin.drop_keyspace_now("old").await.unwrap_err().kind(), ErrorKind::VersionMismatch);

    let mut key = 0;
    let kept = eventually("the doctor's finding", async || {
        key += 1;
        let _full = client.keyspace("default").put(key.to_string(), vec![1; 100_000]).await;
        admin.diagnose(&[]).await.ok()?.findings.into_iter().find(|one| one.kind == "dropped_kept")
    });
    assert!(format!("{:?}", kept.await).contains("cluster upgrade"));
    assert_eq!(dropped(&client).await, ["old"]);

    admin.raise_feature_level(false).await.unwrap();
    eventually("a purge", async || dropped(&client).await.is_empty().then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn a_user_who_cannot_close_a_keyspace_does_not_leave_it_half_restored() {
    let _time = virtual_time();
    let closed = Closed::start(1).await;
    let connected = |client: &Client| Connected { client: client.clone(), deadline: PATIENCE, patience: PATIENCE };
    let target = Target::in_memory();
    let progress = Progress::default();
    closed.admin.keyspace("default").put("anna", "real").await.unwrap();
    backup::create(&connected(&closed.admin), &target, &CreateOptions::default(), &progress).await.unwrap();
    let manifest = Timeline::read(&target).await.unwrap().choose(&target, Wanted::default()).await.unwrap().manifest;

    create(&closed.admin, "users").await;
    let token = closed.add("shop", &[(Right::Write, "users", "")]).await;
    let shop = connected(&closed.client().token(token).connect().await.unwrap());
    let options = RestoreOptions { rename: Some("users".into()), ..RestoreOptions::default() };
    let refused = backup::restore(&shop, &target, &manifest, &options, &progress).await.unwrap_err();
    assert!(refused.to_string().contains("add --missing"), "{refused}");
    assert_eq!(shop.client.keyspace("users").count(..).await.unwrap(), 0);

    let options = RestoreOptions { missing: true, ..options };
    backup::restore(&shop, &target, &manifest, &options, &progress).await.unwrap();
    assert_eq!(shop.client.keyspace("users").count(..).await.unwrap(), 1);
}
