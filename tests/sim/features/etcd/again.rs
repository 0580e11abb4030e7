//! A store that is dropped, and made again or restored, while a client writes it and cancels some of its calls.
//!
//! * The revision of its name never falls.
//! * A watch that resumes behind the revisions of another keyspace is told that they are compacted.
//!
//! A node with an old map still serves the dropped keyspace, also for requests that are forwarded to it. The real commands wait
//! for such nodes, and these steps do not. So a reply is judged only if no node had an older keyspace when the put began.
//! Nor is it judged if only nodes run that have missed the drop. They can be a quorum of the dropped store.

use super::calls::{Store, watch_options};
use crate::features::context::{Context, pause};
use crate::{client::DEADLINE, etcd::model::revision_of};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use meridian_base::key::{KeyKind, KeyspaceId, Layout};
use meridian_etcd::{
    Method,
    pb::{self, watch_request::RequestUnion},
};
use meridian_node::Node;
use meridian_placement::{Command, CreateKeyspace, Map, SplitPoints, policies::Dropped};
use meridian_service::etcd::{Etcd, retire_store};
use rand::{RngExt as _, rngs::StdRng, seq::IndexedRandom as _};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

pub(in crate::features) const STORE: &str = "_etcd.again";

fn keyspace_in(map: &Map) -> Option<KeyspaceId> {
    map.keyspace_by_name(STORE).map(|keyspace| keyspace.id)
}

/// Does what `keyspace drop`, `create` and `restore` do, until the faults end. Any step may fail.
pub(in crate::features) async fn remake(context: Arc<Context>) {
    let rng = &mut context.stream("remaking a store");
    while context.has_faults() {
        let Some((n, map)) = context.any_node(rng).zip(context.world.map()) else {
            context.during_faults(500).await;
            continue;
        };
        let command = next_command(&map, context.world.wall_ms(), rng);
        let is_drop = keyspace_in(&map).is_some();
        let execute = |node: Arc<Node>, deadline| async move {
            if is_drop {
                retire_store(&node, STORE, deadline).await?;
            }
            node.driver().execute(&command, deadline).await
        };
        context.on(n, execute).await;
        context.during_faults(if is_drop { rng.random_range(0..400) } else { rng.random_range(1_000..4_000) }).await;
    }
}

fn next_command(map: &Map, now_ms: u64, rng: &mut StdRng) -> Command {
    let name = STORE.to_owned();
    let mut dropped = map.policies().dropped();
    dropped.retain(|(_, dropped)| dropped.name == STORE);
    match (keyspace_in(map), dropped.choose(rng)) {
        (Some(_), _) if dropped.len() >= 2 || rng.random_bool(0.4) => Command::DropKeyspace { name },
        (Some(_), _) => Command::DropAndKeep(Dropped { name, kept_until_ms: now_ms + 86_400_000 }),
        (None, Some((keyspace, _))) if rng.random_bool(0.5) => Command::RestoreKeyspace { keyspace: *keyspace, name },
        (None, _) => Command::CreateKeyspace(CreateKeyspace {
            name,
            kind: KeyKind::Bytes,
            layout: Layout::Ordered,
            replicas: 0,
            split_points: SplitPoints::Even(1),
            avoid: Default::default(),
        }),
    }
}

/// Writes the store until the clients stop.
pub(in crate::features) async fn write(context: Arc<Context>) {
    let store = Store { context: &context, name: STORE };
    let rng = &mut context.stream("a store that is made again");
    let mut seen: Option<(KeyspaceId, i64)> = None;
    let mut seen_map_version = 0;
    while context.goes_on() {
        pause(rng, 50..400).await;
        let Some(n) = context.any_node(rng) else { continue };
        let Some(keyspace) = newest_at(&context, n) else { continue };
        let map_version = context.world.map().map_or(0, |map| map.version());
        if map_version < seen_map_version && seen.is_some_and(|(latest, _)| latest != keyspace) {
            continue;
        }

        let patience = if rng.random_bool(0.2) { Duration::from_millis(rng.random_range(0..8)) } else { 2 * DEADLINE };
        let is_judged = is_only_one(&context, keyspace);
        let put = pb::PutRequest { key: "k".into(), ..Default::default() };
        let Ok(reply) = store.call::<pb::PutResponse>(Some(n), Method::Put, &put, patience).await else { continue };
        let revision = revision_of(reply.header);
        if newest_at(&context, n) != Some(keyspace) {
            continue;
        }
        seen_map_version = seen_map_version.max(map_version);
        let Some((keyspace_before, before)) = seen.replace((keyspace, revision)) else { continue };
        if revision <= before {
            if is_judged {
                let why = format!("{keyspace:?} has {revision}, and {keyspace_before:?} had {before}");
                context.fail("etcd-revision-fell", why);
            }
        } else if keyspace != keyspace_before {
            context.world.count("etcd-again/remade");
            let is_compacted = store.run(Some(n), DEADLINE, |etcd| resume(etcd, before + 1)).await;
            if is_judged && is_compacted.is_ok_and(|is_compacted| !is_compacted) {
                context
                    .fail("etcd-revision-skipped", format!("a watch of {keyspace_before:?} goes on in {keyspace:?}"));
            }
        }
    }
}

/// The keyspace of the store, if the node knows the newest one.
fn newest_at(context: &Context, n: u64) -> Option<KeyspaceId> {
    let keyspace = keyspace_in(&context.world.life(n)?.node.routing().map())?;
    (keyspace_in(&*context.world.map()?) == Some(keyspace)).then_some(keyspace)
}

/// Whether no running node knows another keyspace of the store.
fn is_only_one(context: &Context, keyspace: KeyspaceId) -> bool {
    let known = |n| keyspace_in(&context.world.node(n).routing().map());
    context.world.running().into_iter().filter_map(known).all(|known| known == keyspace)
}

/// Returns whether a watch from this revision ends as compacted before its first event.
async fn resume(etcd: Arc<Etcd>, start_revision: i64) -> Result<bool, meridian_etcd::Fault> {
    let create = pb::WatchCreateRequest { key: "k".into(), start_revision, ..Default::default() };
    let requests = stream::iter([Ok(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })]);
    let replies = etcd.watch(requests.boxed(), watch_options(), Instant::now() + DEADLINE).await?;
    let first = replies.try_filter(|reply| std::future::ready(!reply.created)).try_next().await?;
    Ok(first.is_none_or(|reply| reply.canceled && reply.compact_revision > 0))
}
