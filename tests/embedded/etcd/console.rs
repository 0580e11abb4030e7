//! A store in the web console.

use super::support::start;
use crate::{
    ports::console::{Browser, hex},
    support::{eventually, virtual_time},
};
use serde_json::json;

#[tokio::test(start_paused = true)]
async fn the_console_lists_a_store_last_and_shows_the_values_of_its_clients() {
    let _time = virtual_time();
    let (cluster, nodes) = start(1).await;
    eventually("the store takes a key", async || nodes[0].put("colour", "blue", 0).await.ok()).await;
    let browser = Browser::new(cluster.dev.http_addresses()[0]);
    let overview = browser.event("show=overview", "overview", |overview| overview["keyspaces"][1].is_object()).await;
    assert_eq!([0, 1].map(|at| &overview["keyspaces"][at]["name"]), ["default", "_etcd"]);
    let folder = browser.call("Folder", &json!({ "keyspace": "_etcd", "delimiter": hex("l") })).await.json();
    assert_eq!(folder["children"][0]["name"]["text"], "col", "{folder}");
    assert_eq!(folder["children"][0]["rows"], 1);
    let page = browser.call("Scan", &json!({ "keyspace": "_etcd", "prefix": hex("colour") })).await.json();
    assert_eq!(page["rows"][0]["value"]["text"], "blue");
    let found = browser.call("Get", &json!({ "keyspace": "_etcd", "key": hex("colour") })).await.json();
    assert_eq!(found["row"]["value"]["text"], "blue");
}
