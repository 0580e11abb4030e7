//! The page `/metrics`: the figures of the caller's store under etcd's names. The node's own metrics tell about all tenants, so they
//! stay at its HTTP port.

use super::calls::Admitted;
use meridian_etcd::{Fault, Method};
use meridian_placement::ETCD_KEYSPACE;
use meridian_service::etcd::Lane;
use meridian_telemetry::PROCESS_RESIDENT_MEMORY_BYTES;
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

    // A store without a quota can grow until the memory is full.
    let bytes = store.figures.map_or(0, |figures| figures.bytes);
    let capacity = call.etcd.node.free_memory_bytes().map(|free| bytes + free);
    let quota = Some(store.quota_bytes).filter(|quota| *quota != 0).or(capacity);
    gauges.extend(quota.map(|quota| ("server_quota_backend_bytes", quota)));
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
    let resident = meridian_env::os::process_status()
        .map(|status| (PROCESS_RESIDENT_MEMORY_BYTES.to_owned(), status.resident_bytes));
    let lines = named.chain(resident).map(|(name, value)| format!("# TYPE {name} gauge\n{name} {value}\n"));
    Ok(lines.chain([call.etcd.series.lock().render(labels_of)]).collect())
}

fn labels_of(method: u8) -> String {
    let Some(method) = Method::of_number(method) else { return String::new() };
    let (service, name) = method.names();
    let package = match service {
        "Lock" => "v3lockpb",
        "Election" => "v3electionpb",
        _ => "etcdserverpb",
    };
    let kind = match (method.has_many_requests(), method.has_many_replies()) {
        (true, _) => "bidi_stream",
        (false, true) => "server_stream",
        (false, false) => "unary",
    };
    format!(r#"grpc_method="{name}",grpc_service="{package}.{service}",grpc_type="{kind}""#)
}
