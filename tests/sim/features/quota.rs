//! A quota of rows on the shared keyspace, so low that writes are often refused.
//!
//! While leaders change, nodes count a partition twice or not at all. So the use is only checked at rest.

use super::{
    context::{Context, pause},
    writes::KEYSPACE,
};
use meridian_base::error::ErrorKind;
use meridian_node::{Demand, Size};
use meridian_placement::{
    Command,
    access::ANONYMOUS,
    policies::{Owner, SetQuota},
};
use std::sync::Arc;

const ROWS_MAX: u64 = 9;

/// Asks a node whether it accepts a write, as its gRPC port does. The simulation has no such port.
fn is_refused(context: &Context, n: u64, adds: bool) -> bool {
    let admitted = context.world.node(n).quotas().admit(ANONYMOUS, &[Demand { keyspace: KEYSPACE, requests: 1, adds }]);
    admitted.inspect_err(|error| assert_eq!(error.kind(), ErrorKind::QuotaExceeded)).is_err()
}

/// Whether a running node accepts a put.
pub(super) fn admits(context: &Context, n: u64) -> bool {
    if is_refused(context, n, false) {
        context.fail("quota-refuses-deletion", format!("on node {n}"));
    }
    let is_refused = is_refused(context, n, true);
    if is_refused {
        context.world.count("quota/refused");
    }
    !is_refused
}

/// Sets the quota, and tries again until that succeeds.
pub(super) async fn set(context: Arc<Context>) {
    let rng = &mut context.stream("the quota");
    while context.goes_on() {
        pause(rng, 100..1_000).await;
        let Some(n) = context.any_node(rng) else { continue };
        let quota = SetQuota { name: KEYSPACE.into(), rows_max: Some(ROWS_MAX), ..SetQuota::default() };
        let set = context
            .on(n, |node, deadline| async move { node.driver().execute(&Command::SetQuota(quota), deadline).await });
        if let Some(Ok(_)) = set.await {
            context.world.count("quota/set");
            return;
        }
    }
}

/// Checks that every node has the quota, knows the real use, and refuses puts exactly if the keyspace is at its limit.
pub(super) async fn check(context: &Context) {
    if !context.world.counts().contains_key("quota/set") {
        return;
    }
    let attempt = || async {
        let rows = context.rows(KEYSPACE).await?;
        let bytes = rows.values().map(|row| (row.key.len() + row.value.len()) as u64).sum();
        let real = Size { bytes, rows: rows.len() as u64 };
        context.world.running().into_iter().try_for_each(|n| {
            let used = context.world.node(n).quotas().used(Owner::Keyspace(KEYSPACE)).size;
            let refuses = is_refused(context, n, true);
            let is_right = used == real && refuses == (real.rows >= ROWS_MAX);
            is_right
                .then_some(())
                .ok_or_else(|| format!("node {n} counts {used:?} of {real:?}; it refuses puts: {refuses}"))
        })
    };
    context.demand("all nodes know the use of a quota", attempt).await;
    context.world.count("quota/judged");
}
