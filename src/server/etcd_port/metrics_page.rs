//! The page `/metrics`: the figures of the caller's store under etcd's names. The node's own metrics tell about all tenants, so they
//! stay at its HTTP port.

use super::calls::Admitted;
use meridian_etcd::Fault;
use meridian_placement::ETCD_KEYSPACE;
use meridian_service::etcd::Lane;
use meridian_telemetry::{PROCESS_RESIDENT_MEMORY_BYTES, process::Status};
use tokio::time::Instant;

/// The members report all their stores for a page, so it counts as a request of this size.
const COST_BYTES: usize = 256 << 10;

pub(super) async fn text(call: Result<Admitted, Fault>) -> Result<String, Fault> {
    let call = call?;
    call.wait_for_turn(Lane::Requests, COST_BYTES, Instant::now() + call.patience).await?;
    let (running, name, me) = (call.process.running()?, &*call.etcd.name, call.etcd.node.id());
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
    let named = gauges.into_iter().map(|(name, value)| (format!("etcd_{name}"), value));
    // `etcdctl check datascale` needs this one.
    let resident = Status::now().map(|status| (PROCESS_RESIDENT_MEMORY_BYTES.to_owned(), status.resident_bytes));
    Ok(named.chain(resident).map(|(name, value)| format!("# TYPE {name} gauge\n{name} {value}\n")).collect())
}
