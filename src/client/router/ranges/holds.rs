//! Renews and releases the holds by which partitions keep the rows of a scan's moment.
//!
//! | a scan with | is renewed by | is released by |
//! |---|---|---|
//! | `ScanRequest.iterator` | its loop, with a [`Renewal`] | its last page, or the end of its loop |
//! | a snapshot in its tokens | also by its pages | its last page, because somebody may keep a token |
//!
//! Neither is needed for a right answer. Without a hold, a page fails if its rows may have changed.

use super::{Cursor, Steps};
use crate::{
    progress::{
        page_token::{self, Snapshot},
        range::{Coverage, Part},
    },
    router::{
        Router,
        caller::Caller,
        clean_ups::{CleanUpUnderWay, CleanUps},
        moment::KeyScope,
    },
};
use bytes::Bytes;
use meridian_base::key::{Span, Version};
use meridian_env as env;
use meridian_proto::v1;
use parking_lot::Mutex;
use std::{collections::BTreeMap, time::Duration};
use tokio::{
    sync::{oneshot, watch},
    time::{Instant, sleep_until, timeout_at},
};

/// Partitions keep a hold for five times as long.
const RENEW_EVERY: Duration = Duration::from_secs(60);
/// Most time for a renewal. That is enough for a failover.
const RENEW_MAX: Duration = Duration::from_secs(10);
/// Most time that a page waits for a hold to begin or end. That is enough for the longest links.
pub(super) const CHANGE_MAX: Duration = Duration::from_secs(1);
/// Most scans whose last renewal a router remembers.
const RENEWED_MAX: usize = 4_096;
/// Partitions give lower owners a meaning of their own.
pub(super) const OWNER_MIN: u64 = 2;

/// A number for `ScanRequest.iterator`, or for the owner of a hold.
#[must_use]
pub fn new_iterator() -> u64 {
    env::random_u64().max(OWNER_MIN)
}

/// The time of all pages of a scan, by one of them. 0 if each has a moment of its own.
pub(super) fn moment_of(page: &v1::ScanReply) -> Version {
    page.reads.first().map_or(0, |read| read.moment)
}

/// When this router has last renewed the holds of snapshots, by their owners.
#[derive(Default)]
pub(in crate::router) struct Renewed(Mutex<BTreeMap<u64, Instant>>);

impl Renewed {
    /// Returns whether a renewal is due, and counts it as done.
    pub(super) fn take_turn(&self, owner: u64) -> bool {
        let now = Instant::now();
        let mut all = self.0.lock();
        if all.get(&owner).is_some_and(|last| now < *last + RENEW_EVERY) {
            return false;
        }

        if all.len() >= RENEWED_MAX {
            all.pop_first();
        }
        all.insert(owner, now);
        true
    }

    pub(super) fn forget(&self, owner: u64) {
        self.0.lock().remove(&owner);
    }
}

/// Renews the holds of a loop over rows while this exists, and releases them if it is dropped before the last page.
#[derive(Debug)]
pub struct Renewal {
    /// The token of the next page.
    next: watch::Sender<Bytes>,
    clean_ups: CleanUps,
    /// The task keeps what it gets here until it has released the holds.
    task: Option<oneshot::Sender<CleanUpUnderWay>>,
}

impl Drop for Renewal {
    fn drop(&mut self) {
        let _has_ended = self.task.take().map(|task| task.send(self.clean_ups.begin()));
    }
}

impl Renewal {
    pub(super) fn note(&self, page: &v1::ScanReply) {
        self.next.send_replace(page.next_page_token.clone());
    }
}

impl<C: Caller> Router<C> {
    /// Call this with each page of an iterator. If the scan has holds, it begins their `renewal` at the first page.
    pub fn renew_while_read(&self, renewal: &mut Option<Renewal>, scan: &v1::ScanRequest, page: &v1::ScanReply) {
        let moment = moment_of(page);
        if let Some(renewal) = renewal {
            renewal.note(page);
        } else if moment != 0 && !page.next_page_token.is_empty() {
            let (next, tokens) = watch::channel(page.next_page_token.clone());
            let (task, under_way) = oneshot::channel();
            let renewing = self.clone().renew_until_dropped(v1::ScanRequest { moment, ..scan.clone() }, tokens);
            env::spawn(async move {
                let _under_way = under_way;
                renewing.await;
            });
            *renewal = Some(Renewal { next, clean_ups: self.clean_ups().clone(), task: Some(task) });
        }
    }

    /// Runs in a task, because a loop may be dropped on a thread without a runtime, and its reader may be busy for hours.
    async fn renew_until_dropped(self, scan: v1::ScanRequest, mut tokens: watch::Receiver<Bytes>) {
        let send = async |hold: v1::HoldAction, page_token| {
            let request = v1::ScanRequest { hold: hold as i32, page_token, ..scan.clone() };
            let _expires = self.scan(request, Instant::now() + RENEW_MAX).await;
        };

        let mut renew_at = Instant::now() + RENEW_EVERY;
        loop {
            let is_dropped = tokio::select! {
                biased;
                () = sleep_until(renew_at) => false,
                ended = tokens.wait_for(Bytes::is_empty) => if ended.is_ok() { return } else { true },
            };

            let token = tokens.borrow().clone();
            if is_dropped {
                if page_token::snapshot_of(&token).is_none() {
                    send(v1::HoldAction::Release, token).await;
                }
                return;
            }
            renew_at = Instant::now() + RENEW_EVERY;
            send(v1::HoldAction::Renew, token).await;
        }
    }

    /// Renews the holds of a snapshot in the background, unless this router has done that lately.
    pub(super) fn renew_if_due(&self, cursor: &Cursor, snapshot: Snapshot) {
        let Some(rest) = cursor.progress.rest() else { return };
        if snapshot.owner != 0 && self.partitions().renewed.take_turn(snapshot.owner) {
            let router = self.clone();
            let scope = cursor.scope(rest);
            let hold = cursor.hold(snapshot);
            env::spawn(async move { router.change_holds(&scope, hold, Instant::now() + RENEW_MAX).await });
        }
    }

    /// Tells all partitions of some keys of a hold. One that does not answer does not keep the others from learning it.
    pub(super) async fn change_holds(&self, scope: &KeyScope, hold: v1::ScanHold, deadline: Instant) {
        let ask = |part: Part| async move {
            // No change lies behind this position, so the answer comes at once.
            let after = Some(v1::ChangesPosition { version: Version::MAX, key: None });
            let query = v1::ChangesQuery { after, hold: Some(hold), ..Default::default() };
            let covered = match self.ask_scope(scope, &part, query, deadline).await {
                Ok((covered, ..)) => covered,
                Err(_expires) => Coverage { span: Span::clone(&part.span), tokens: part.tokens },
            };
            (part, Ok((covered, ())))
        };

        if hold.owner != 0 {
            let steps = Steps::until(deadline);
            let all = self.ask_all(scope.keyspace, scope.keys.clone(), (&steps, false), ask, |()| {});
            let _expires = timeout_at(deadline, all).await;
        }
    }
}
