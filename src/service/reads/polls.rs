//! Answers watchers: returns what has changed in a range of keys, on this node's replica of a partition.
//!
//! If nothing has changed yet, the request waits for the next change ([`Watchers`](meridian_node::Watchers)), for ten
//! seconds at most. Any replica can answer, the leader soonest. The watcher has the position up to which it knows the
//! changes, so the node remembers nothing of it between two requests.
//!
//! Waiting requests do not keep a partition awake: they only read what this replica has applied. An ordered watch must also
//! learn that a quiet partition has no change up to some version (`until`). The leader confirms that from memory, under a
//! [ceiling](meridian_kv::Ceiling) that it renews in its log.
//!
//! A router asks in the same way for the moment of a snapshot or of a scan. A scan has a hold of its own, which its requests name.

use crate::{
    convert,
    executor::{Call, keyspace_unknown, left_behind},
    read_point::{Freshness, as_error_of_read},
};
use bytes::Bytes;
use meridian_base::{
    error::{Error, ErrorKind},
    key::{Span, Tokens, Version},
};
use meridian_kv::{Changes, ChangesSpec, Keys, NoChanges, Position, RowChange, RowRef};
use meridian_node::{ScanUse, Watcher, confirm_time, hold_for_scan, hold_history, release_for_read};
use meridian_proto::{op, v1};
use meridian_telemetry as telemetry;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Longest time that a request waits for a change.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// How often a waiting request checks whether this replica can still learn of changes.
const CHECK_EVERY: Duration = Duration::from_secs(2);
/// How often a request looks whether an open transaction still holds the position below its `until`.
const RESOLVED_CHECK_EVERY: Duration = Duration::from_millis(10);
/// Most changes in an answer.
const CHANGES_MAX: usize = 1_000;
/// Most bytes of keys and values in an answer. A single larger change is sent alone.
const CHANGES_BYTES_MAX: u64 = 1 << 20;

/// The limits of one look for changes.
#[derive(Clone, Copy)]
struct Look {
    /// 0 if the request sets none.
    bytes_max: u64,
    /// From then on, the request is answered without changes.
    until: Instant,
    /// The replica has all changes up to this version, even if its time is lower.
    confirmed: Version,
}

impl Call<'_> {
    /// Returns the changes that a watcher asks for, or waits for them.
    pub(crate) async fn changes(&self, watch: op::Watch, tokens: Option<Tokens>) -> Result<v1::ScanReply, Error> {
        let span = self.rules.span_with_prefix(watch.range.as_ref(), &watch.prefix)?;
        let (query, bytes_max) = (watch.query, watch.page_bytes.into());
        if let Some(hold) = query.hold {
            Box::pin(self.change_scan_hold(hold, &span)).await?;
            if hold.release {
                return Ok(self.released(span, tokens, &query));
            }
        }

        // A new watcher gets no change that was acknowledged before it has asked. So this replica must have all of them.
        let begins = query.after.is_none();
        let consistency = if begins { v1::Consistency::Linearizable } else { v1::Consistency::Eventual };
        let options = v1::ReadOptions { consistency: consistency as i32, ..Default::default() };
        let point = Box::pin(self.wait_until_fresh(Some(options))).await?;
        let wait = Duration::from_millis(query.wait_ms.into()).min(WAIT_MAX);
        let until = self.deadline.min(Instant::now() + wait);
        let after = query.after.clone().unwrap_or_default();
        let after = Position { version: after.version, key: after.key };
        let mut spec = ChangesSpec { span, tokens, after, count_max: CHANGES_MAX, bytes_max: CHANGES_BYTES_MAX };
        // Registered before the first look, so that no change falls in between.
        let watcher = self.partition.watchers().watch(spec.span.clone());
        let mut must_close = query.until > 0;
        let mut confirmed = 0;
        loop {
            self.check_reachable()?;
            self.check_not_dropped(&watch.keyspace)?;
            if query.hold.is_none() {
                // Boxed, because thousands of these requests wait below.
                let held = Box::pin(hold_history(self.node, &self.partition, self.deadline)).await;
                held.map_err(|error| as_error_of_read(self.node, &self.partition, error))?;
            }
            if begins && must_close {
                Box::pin(self.reach(query.until)).await?;
            }
            if begins {
                return Box::pin(self.first_position(&point, &query, &spec)).await;
            }
            if let Some(answer) =
                self.look(&point, &query, &mut spec, &watcher, Look { bytes_max, until, confirmed })?
            {
                return Ok(answer);
            }
            if std::mem::take(&mut must_close) {
                Box::pin(self.confirm(query.until)).await?;
                confirmed = query.until;
                continue;
            }
            let check_at = until.min(Instant::now() + if query.until > 0 { RESOLVED_CHECK_EVERY } else { CHECK_EVERY });
            let _unchanged = timeout_at(check_at, watcher.changed()).await;
        }
    }

    /// Begins, renews or releases the hold of a scan on these keys.
    async fn change_scan_hold(&self, hold: v1::ScanHold, keys: &Span) -> Result<(), Error> {
        let v1::ScanHold { owner, at, descending, release } = hold;
        // Copied, because a slice would keep the whole message in memory.
        let keys = Span::new(Bytes::copy_from_slice(&keys.start), keys.end.as_deref().map(Bytes::copy_from_slice));
        let scan = ScanUse { owner, at, keys, reverse: descending };

        let changed = match release {
            true => release_for_read(self.node, &self.partition, owner, at),
            false => hold_for_scan(self.node, &self.partition, scan, self.deadline).await,
        };
        changed.map_err(|error| as_error_of_read(self.node, &self.partition, error))
    }

    /// The answer to a release. It claims all keys: a new partition of a split lets the hold expire anyway.
    fn released(&self, covered: Span, tokens: Option<Tokens>, query: &v1::ChangesQuery) -> v1::ScanReply {
        let ((), read) = self.read_store(&Freshness::OF_CONFIRMED_LEADER, |_| ());
        let page = Changes { covered, covered_tokens: tokens, count: 0, position: Position::after(0), more: false };
        reply(page, Vec::new(), query, read)
    }

    /// Makes the partition reach a time, as a read at that time does.
    async fn reach(&self, at: Version) -> Result<(), Error> {
        self.wait_until_fresh(Some(v1::ReadOptions { at, ..Default::default() })).await.map(drop)
    }

    /// Makes sure that this replica has all changes up to a version, but for those of open transactions.
    async fn confirm(&self, until: Version) -> Result<(), Error> {
        let confirmed = confirm_time(self.node, &self.partition, until, self.deadline).await;
        confirmed.map_err(|error| as_error_of_read(self.node, &self.partition, error))?;
        self.partition.group().until_free().await;
        Ok(())
    }

    /// Looks for changes once. Without any, it moves the position on, and there is no answer before `until`.
    fn look(
        &self,
        point: &Freshness,
        query: &v1::ChangesQuery,
        spec: &mut ChangesSpec,
        watcher: &Watcher,
        Look { bytes_max, until, confirmed }: Look,
    ) -> Result<Option<v1::ScanReply>, Error> {
        spec.bytes_max = self.answers.page_bytes_max().min(CHANGES_BYTES_MAX);
        if bytes_max > 0 {
            spec.bytes_max = spec.bytes_max.min(bytes_max);
        }
        let mut changes = Vec::new();
        let (page, read) = self.read_store(point, |store| {
            // Otherwise each look would go through all changes of other keys since the last one.
            if let Some(unchanged_until) = watcher.unchanged_until(store.changes_until(&spec.span))
                && unchanged_until > spec.after.version
            {
                spec.after = Position::after(unchanged_until);
            }
            let mut page = store.changes(spec, |change| changes.push(change_to_pb(&change, query)))?;
            let is_unlocked = store.changes_until(&page.covered) == store.last_version();
            if is_unlocked && !page.more && page.position.version < confirmed {
                page.position = Position::after(confirmed);
            }
            Ok(page)
        });
        let page = page.map_err(|none| self.explain(none))?;
        metrics::counter!(telemetry::WATCH_CHANGES_TOTAL).increment(changes.len() as u64);
        let is_resolved = query.until > 0 && page.position.version >= query.until && page.position.key.is_none();
        // After a split, the watcher must learn at once that it has to ask the new partition, too.
        let is_narrowed = page.covered != spec.span
            || page.covered_tokens.is_some_and(|covered| covered != spec.tokens.unwrap_or(Tokens::ALL));
        if page.count > 0 || page.more || is_resolved || is_narrowed || Instant::now() >= until {
            return Ok(Some(reply(page, changes, query, read)));
        }
        spec.after = page.position;
        Ok(None)
    }

    /// Refuses to wait on a replica that will not learn of changes, so that the watcher asks another one.
    fn check_reachable(&self) -> Result<(), Error> {
        if self.node.is_stopping() || self.node.hands_over() || self.partition.group().is_stopping() {
            return Err(crate::stopping());
        }
        if self.node.is_left_behind(&self.partition) {
            return Err(left_behind(self.node, self.partition.id));
        }
        let voters = self.partition.group().status().voters;
        if self.node.liveness().quorum_lost(&voters) {
            return Err(self.node.liveness().no_leader(self.partition.id, &voters, None));
        }
        Ok(())
    }

    /// Refuses to go on if the keyspace of this partition was dropped, or was restored under another name.
    fn check_not_dropped(&self, name: &str) -> Result<(), Error> {
        let (map, name) = (self.node.routing().look(), op::keyspace_name(name));
        let keyspace = map.keyspace_by_name(name).ok_or_else(|| keyspace_unknown(name))?;
        if map.partition(self.partition.id).is_some_and(|partition| partition.keyspace != keyspace.id) {
            let error =
                Error::new(ErrorKind::WrongPartition, format!("{} is not a partition of {name}", self.partition.id));
            return Err(error.hint(self.node.hint(self.partition.id)));
        }
        Ok(())
    }

    /// The position from which a new watcher goes on: it has everything that was applied here until now.
    async fn first_position(
        &self,
        point: &Freshness,
        query: &v1::ChangesQuery,
        spec: &ChangesSpec,
    ) -> Result<v1::ScanReply, Error> {
        let mut locks = self.read_locks(point, true);
        let (page, read) = loop {
            let (page, read) = self.read_store(point, |store| {
                locks.check(store, Keys::Range(&spec.span))?;
                Ok(store.changes(&ChangesSpec { after: Position::after(store.last_version()), ..spec.clone() }, |_| {}))
            });
            if !locks.wait_if_locked(&page).await {
                break (page.map_err(|none| self.no_rows(none))?, read);
            }
        };
        Ok(reply(page.map_err(|none| self.explain(none))?, Vec::new(), query, read))
    }

    fn explain(&self, none: NoChanges) -> Error {
        let id = self.partition.id;
        match none {
            NoChanges::NotOwned(refusal) => self.node.not_owned(id, refusal.into()),
            // It was released just now.
            NoChanges::NotHeld => Error::new(ErrorKind::LeaderUnknown, format!("partition {id} remembers no changes yet")),
            NoChanges::Forgotten { horizon } => Error::new(
                ErrorKind::HistoryCompacted,
                format!(
                    "the changes of partition {id} since the token are no longer known on node {}: read the rows again, \
                     and watch them without a token; `history.bytes_max` and `watch.window_ms` say how much nodes remember",
                    self.node.id()
                ),
            )
            .with("horizon", horizon),
        }
    }
}

fn reply(page: Changes, changes: Vec<v1::RowChange>, query: &v1::ChangesQuery, read: v1::ReadInfo) -> v1::ScanReply {
    let covered = convert::covered_to_pb(&page.covered, page.covered_tokens);
    let resolved = page.position.version;
    let position = v1::ChangesPosition { version: resolved, key: page.position.key };
    v1::ScanReply {
        reads: vec![read],
        covered: Some(covered),
        changes: Some(v1::Changes { changes, position: Some(position), resolved, until: query.until }),
        ..Default::default()
    }
}

fn change_to_pb(change: &RowChange<'_>, query: &v1::ChangesQuery) -> v1::RowChange {
    let value = |row: &RowRef<'_>| if query.keys_only { Bytes::new() } else { Bytes::copy_from_slice(row.value) };
    let key = Bytes::copy_from_slice(change.key);
    let previous = change.before.as_ref().filter(|_| query.previous).map(|before| v1::Row {
        key: key.clone(),
        value: value(before),
        version: before.version,
        expires: before.expiry.at_ms,
        lease: before.expiry.lease,
    });
    v1::RowChange {
        key,
        version: change.version,
        removed: change.row.is_none(),
        value: change.row.as_ref().map(value).unwrap_or_default(),
        previous,
        expires: change.row.as_ref().map_or(0, |row| row.expiry.at_ms),
        lease: change.row.as_ref().map_or(0, |row| row.expiry.lease),
    }
}
