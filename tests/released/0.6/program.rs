//! A program written for the sixth release. It uses every public item of `meridian::client` that the fifth release did
//! not have, with its exact types. It is compiled and never run.
//!
//! Do not change it to make it compile: a program of a user would fail in the same way.

use bytes::Bytes;
use meridian::{
    client::{Admin, Client, Count, Error, Guard, KeyType, RawKeys, Scan},
    proto::v1,
};

fn is_future<T: Send>(of: T) -> T {
    of
}

async fn connections(client: Client) {
    let (): () = is_future(client.close()).await;
}

async fn locks<K: KeyType>(raw: Guard, any: Guard<K>) -> Result<bool, Error> {
    let _: bool = is_future(raw.release()).await?;
    any.release().await
}

fn offsets<K: KeyType>(scan: Scan<K>) -> Scan<K> {
    scan.offset(7_u64)
}

fn prefixes(scan: Scan<RawKeys>, count: Count<RawKeys>) -> (Scan<RawKeys>, Count<RawKeys>) {
    let scan = scan.prefix("a/").prefix(Vec::<u8>::new()).delimiter("/").delimiter(Bytes::new());
    (scan, count.prefix("a/").prefix(String::new()))
}

async fn checks(admin: Admin) -> Result<(), Error> {
    let reply: v1::VerifyClusterReply = is_future(admin.verify_cluster(7_u64, true)).await?;
    let nodes: Vec<v1::VerifiedNode> = reply.nodes;
    for node in nodes {
        let _: [u64; 4] = [node.node, node.done_bytes, node.due_bytes, node.replicas];
        let _: (bool, bool, Vec<String>) = (node.is_done, node.may_repair, node.unchecked);
        for v1::Damage { kind, what, is_repaired, .. } in node.damage {
            let _: (String, String, bool) = (kind, what, is_repaired);
        }
    }
    Ok(())
}

fn health(status: v1::ClusterStatusReply, diagnosis: v1::DiagnoseReply) {
    let _: (Option<u64>, u64, Vec<String>) = (status.check_age_ms, status.repairs, status.last_repairs);
    let growth: v1::Rebalancing = status.rebalancing.unwrap_or_default();
    let _: (u32, String) = (growth.spread_percent, growth.summary);
    let _: [u64; 2] = [growth.partitions_moving, growth.partitions_splitting];
    let _: Vec<v1::Finding> = diagnosis.findings;
    for finding in status.findings {
        let _: [String; 3] = [finding.kind, finding.level, finding.text];
        let _: [Vec<u64>; 2] = [finding.nodes, finding.partitions];
    }
}

fn nodes(status: v1::NodeStatus, node: v1::Node) {
    let memory: v1::NodeMemory = status.memory.unwrap_or_default();
    let _: [u64; 4] = [memory.rows_bytes, memory.history_bytes, memory.sessions_bytes, memory.log_bytes];
    let _: [u64; 3] = [memory.other_bytes, memory.used_bytes, memory.limit_bytes];
    let progress: v1::NodeProgress = node.progress.unwrap_or_default();
    let _: (String, String, Option<u64>) = (progress.stage, progress.text, progress.left_ms);
    let _: [u64; 3] = [progress.done_bytes, progress.due_bytes, progress.still_ms];
}

fn replies(load: v1::PartitionLoad, page: v1::ScanReply) -> [u64; 2] {
    [load.answer_bytes, page.skipped]
}

/// The messages that programs construct can get new fields, and such programs say so.
fn messages() -> v1::ScanRequest {
    v1::ScanRequest { offset: 7_u64, delimiter: Bytes::new(), ..Default::default() }
}
