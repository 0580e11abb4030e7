//! Describes the locks of a partition, for `meridian partition why`.

use super::messages::StepRequest;
use meridian_base::key::{KeyspaceId, PartitionId, VERSION_COUNTER_BITS, printable};
use meridian_base::words::counted;
use meridian_kv as kv;
use meridian_node::Node;
use std::{collections::BTreeSet, time::Duration};
use tokio::time::Instant;

/// Transactions usually end within milliseconds. Younger ones are no finding.
const AGE_MIN_MS: u64 = 500;
/// Most transactions that are named.
const NAMED_MAX: usize = 5;
/// How long a replica has to answer.
const PATIENCE: Duration = Duration::from_secs(1);

/// Lines about the transactions that have locked rows of a partition for long. Asks the leader, else any member.
pub async fn findings(node: &Node, id: PartitionId, shows_keys: bool) -> Vec<String> {
    let map = node.routing().map();
    let members = map.partition(id).into_iter().flat_map(|partition| &partition.members).map(|member| member.node);
    let leader = node.routing().leader(id).map(|leader| leader.node);
    let asked = leader.into_iter().chain(members).find(|member| node.liveness().may_answer(*member));
    match asked {
        None => Vec::new(),
        Some(member) if member == node.id() => of_replica(node, id, shows_keys),
        Some(member) => {
            let request = StepRequest { partition: id.0, shows_keys, ..Default::default() };
            request.send(node, member, Instant::now() + PATIENCE).await.map(|reply| reply.findings).unwrap_or_default()
        }
    }
}

/// The same, from the replica on this node.
pub(super) fn of_replica(node: &Node, id: PartitionId, shows_keys: bool) -> Vec<String> {
    let Some(partition) = node.partition(id) else { return Vec::new() };
    let now_ms = node.now_ms();
    let age_ms = |open: &kv::OpenTransaction<'_>| now_ms.saturating_sub(open.at >> VERSION_COUNTER_BITS);
    partition.group().read(|machine, _| {
        let store = machine.store();
        let mut old: Vec<_> = store.open_transactions().filter(|open| age_ms(open) >= AGE_MIN_MS).collect();
        old.sort_unstable_by_key(|open| open.at);
        let line = |open: &kv::OpenTransaction<'_>| {
            let rows = match (open.key.filter(|_| shows_keys), open.locks) {
                (Some(key), 1) => printable(key),
                (Some(key), locks) => format!("{} and {} more", printable(key), locks - 1),
                (None, 1) => "one row or range".to_owned(),
                (None, locks) => format!("{locks} rows or ranges"),
            };
            let seconds = age_ms(open) as f64 / 1_000.0;
            format!(
                "transaction {} has locked {rows} for {seconds:.1} s, and {}",
                open.id,
                waits_for(node, store, open)
            )
        };
        let mut lines: Vec<String> = old.iter().take(NAMED_MAX).map(line).collect();
        if old.len() > NAMED_MAX {
            lines.push(format!("and {} with old locks", counted(old.len() - NAMED_MAX, "more transaction")));
        }
        lines
    })
}

/// For which partitions a transaction waits.
fn waits_for(node: &Node, store: &kv::Store, open: &kv::OpenTransaction<'_>) -> String {
    let map = node.routing().map();
    let name = |keyspace: KeyspaceId, position: &[u8]| {
        map.locate(keyspace, position).map(|found| (node.liveness().quorum_lost(&found.members), found.id))
    };
    let (parts, role): (BTreeSet<_>, _) = match store.coordinations().find(|(id, _)| *id == open.id) {
        Some((_, found)) => (
            found.outline.parts[1..].iter().filter_map(|part| name(part.keyspace, &part.head)).collect(),
            "the vote of",
        ),
        None => (name(open.anchor.keyspace, &open.anchor.position).into_iter().collect(), "the decision of"),
    };
    let has_lost = parts.last().is_some_and(|(is_lost, _)| *is_lost);
    let named: Vec<String> = parts
        .iter()
        .filter(|(is_lost, _)| *is_lost == has_lost)
        .take(NAMED_MAX)
        .map(|(_, id)| id.to_string())
        .collect();
    match named.first() {
        None => "is about to end".to_owned(),
        Some(first) => {
            let state = if has_lost { ", without a quorum" } else { "" };
            format!("waits for {role} {}{state}: see `meridian partition why {first}`", named.join(", "))
        }
    }
}
