//! The page `/metrics`: the figures of the caller's store under etcd's names. The node's own metrics tell about all tenants, so they
//! stay at its HTTP port.

use super::rights::{self, Client};
use crate::Process;
use http::HeaderMap;
use meridian_etcd::Fault;
use meridian_placement::ETCD_KEYSPACE;

pub(super) async fn text(process: &Process, client: &Client, headers: &HeaderMap) -> Result<String, Fault> {
    let (sender, running) = (rights::admit(process, client, headers)?, process.running()?);
    let (name, me) = (client.store_of(&sender), running.responder.node().id());
    let store = running.responder.etcd().list(&|other| other == name).await.pop();
    // The first request creates the default store.
    let store = store.or_else(|| (name == ETCD_KEYSPACE).then(Default::default));
    let store = store.ok_or_else(|| Fault::unavailable(format_args!("there is no store {name}")))?;
    let leader = store.figures.map_or(0, |figures| figures.leader);
    let mut gauges =
        vec![("server_has_leader", u64::from(leader != 0)), ("server_is_leader", u64::from(leader == me.0))];
    gauges.extend((store.quota_bytes != 0).then_some(("server_quota_backend_bytes", store.quota_bytes)));
    if let Some(figures) = store.figures {
        gauges.extend([
            // Alerts compare this with the quota, for which the history does not count.
            ("mvcc_db_total_size_in_bytes", figures.bytes),
            ("mvcc_db_total_size_in_use_in_bytes", figures.bytes),
            ("debugging_mvcc_keys_total", figures.keys),
            ("debugging_mvcc_current_revision", figures.revision),
            ("debugging_mvcc_compact_revision", figures.first_revision),
            ("debugging_mvcc_watcher_total", figures.watchers),
        ]);
    }
    Ok(gauges.iter().map(|(name, value)| format!("# TYPE etcd_{name} gauge\netcd_{name} {value}\n")).collect())
}
