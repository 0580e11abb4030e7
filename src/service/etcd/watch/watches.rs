//! The watches of one stream: where each one stands, and which messages come next.
//!
//! [`Watches::serve`] runs while no entry can be applied. It takes the revision T of the replica, gives each watch its events up
//! to T, and reports the progress T only if it has finished that for all of them.
//!
//! Invariants:
//! * a watch has got all its events below `next`, and none from there on;
//! * a watch has got all its events, unless it is in `due` or its watcher has reported a change. A turn looks only at those;
//! * a message of progress comes after all events up to its revision, and before all later ones. Kubernetes serves reads from
//!   its cache by that promise.

use crate::etcd::watch_memory::CountedWatch;
use bytes::Bytes;
use meridian_base::{
    invariant,
    key::{Span, Version},
    plant::{Bug, planted},
};
use meridian_etcd::{
    Fault, REQUEST_BYTES_MAX, header_at,
    pb::{self, watch_create_request::FilterType},
    span_of,
};
use meridian_kv::{EtcdView, EventBudget, EventFilter};
use meridian_node::Watcher;
use prost::Message as _;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Stands for no watch in the reply to a request, and for all watches in a message of progress.
const NO_WATCH: i64 = -1;
/// Most watches of one stream.
const WATCHES_MAX: usize = 65_536;
/// What one turn may read, for all watches together. Writes wait meanwhile.
const BUDGET: EventBudget = EventBudget { changes: 16_384, bytes: 1 << 20 };

struct Watch {
    filter: EventFilter,
    /// The first revision whose events it has not got.
    next: i64,
    /// The revision at which the client wanted it to begin.
    start: i64,
    /// Whether it had all events when `watcher` was last asked.
    is_current: bool,
    watcher: Watcher,
    in_fragments: bool,
    wants_progress: bool,
    /// Whether it got no event since the last round of progress messages.
    is_quiet: bool,
    _memory: CountedWatch,
}

/// The watches of one stream, and the messages that wait to be sent.
#[derive(Default)]
pub(super) struct Watches {
    watches: BTreeMap<i64, Watch>,
    /// The watches that the next turn looks at.
    due: BTreeSet<i64>,
    /// No watch with an id from the server has this or a higher one.
    next_id: i64,
    /// The watch with which the next turn begins, so that one with many events cannot keep the others waiting.
    first: i64,
    /// How many requests for progress are not answered yet.
    progress_asked: usize,
    pub(super) outbox: VecDeque<pb::WatchResponse>,
}

fn message(watch_id: i64, revision: i64) -> pb::WatchResponse {
    pb::WatchResponse { header: header_at(revision), watch_id, ..Default::default() }
}

/// The keys of a watch. Unlike other requests, it may have an empty key.
pub(super) fn keys_of(request: &pb::WatchCreateRequest) -> Span {
    span_of((&request.key).max(&Bytes::from_static(&[0])), &request.range_end)
}

impl Watches {
    /// Adds a watch, or refuses it. `revision` is that of the replica, `count` takes its memory, and `register` makes the
    /// watcher for its keys and id.
    pub(super) fn create(
        &mut self,
        request: &pb::WatchCreateRequest,
        revision: i64,
        count: impl FnOnce(&Span) -> Result<CountedWatch, String>,
        register: impl FnOnce(Span, i64) -> Watcher,
    ) {
        let span = keys_of(request);
        let refusal = match request.watch_id {
            _ if request.start_revision < 0 => Some(Fault::COMPACTED.to_string()),
            _ if span.is_empty() => Some("mvcc: watcher range is empty".to_owned()),
            id if id != 0 && self.watches.contains_key(&id) => {
                Some("mvcc: duplicate watch ID provided on the WatchStream".to_owned())
            }
            _ if self.watches.len() >= WATCHES_MAX => {
                Some(format!("meridian: a stream has at most {WATCHES_MAX} watches"))
            }
            _ => None,
        };
        let memory = match refusal.map_or_else(|| count(&span), Err) {
            Ok(memory) => memory,
            Err(reason) => return self.refuse(reason, revision),
        };

        // Copies, because slices would keep the whole request in memory.
        let span = Span::new(Bytes::copy_from_slice(&span.start), span.end.as_deref().map(Bytes::copy_from_slice));
        let mut id = request.watch_id;
        if id == 0 {
            id = (self.next_id..).find(|id| !self.watches.contains_key(id)).unwrap_or_default();
            self.next_id = id + 1;
        }
        let wants = |filter: FilterType| !request.filters.contains(&filter.into());
        let (puts, deletions) = (wants(FilterType::Noput), wants(FilterType::Nodelete));
        let watch = Watch {
            watcher: register(span.clone(), id),
            filter: EventFilter { span, puts, deletions, with_previous: request.prev_kv },
            next: if request.start_revision == 0 { revision + 1 } else { request.start_revision },
            start: request.start_revision,
            is_current: false,
            in_fragments: request.fragment,
            wants_progress: request.progress_notify,
            is_quiet: true,
            _memory: memory,
        };
        self.watches.insert(id, watch);
        self.due.insert(id);
        self.outbox.push_back(pb::WatchResponse { created: true, ..message(id, revision) });
    }

    /// Answers a request for a watch that is not created.
    pub(super) fn refuse(&mut self, cancel_reason: String, revision: i64) {
        let refusal = pb::WatchResponse { created: true, canceled: true, cancel_reason, ..message(NO_WATCH, revision) };
        self.outbox.push_back(refusal);
    }

    pub(super) fn cancel(&mut self, id: i64, revision: i64) {
        if self.watches.remove(&id).is_some() {
            self.outbox.push_back(pb::WatchResponse { canceled: true, ..message(id, revision) });
        }
    }

    /// Notes a request for progress. It is answered when all watches have caught up.
    pub(super) fn ask_progress(&mut self) {
        self.progress_asked = (self.progress_asked + 1).min(WATCHES_MAX);
    }

    /// Lets the next turn look at all watches, so that `next` of the quiet ones stays recent. After a snapshot is installed,
    /// every watch reads on from its `next`, and would end as compacted if that were old.
    pub(super) fn refresh(&mut self) {
        self.due.extend(self.watches.keys());
    }

    /// Notes the watches whose watchers have reported a change.
    pub(super) fn note_changed(&mut self, changed: BTreeSet<i64>) {
        self.due.extend(changed);
    }

    /// Whether the next turn may read this revision.
    pub(super) fn have_yet_to_read(&self, revision: i64) -> bool {
        revision > 0 && self.due.iter().filter_map(|id| self.watches.get(id)).any(|watch| watch.next <= revision)
    }

    /// Gives the watches their next events. `now` is the time of the partition. Returns whether all have caught up.
    pub(super) fn serve(&mut self, view: EtcdView<'_>, now: Version) -> bool {
        let (mut budget, mut compacted, mut behind) = (BUDGET, Vec::new(), None);
        if planted(Bug::ProgressBeforeEvents) {
            self.answer_progress(view.revision());
        }
        let (due, first, first_watchable) = (std::mem::take(&mut self.due), self.first, view.first_watchable());
        for id in due.range(first..).chain(due.range(..first)) {
            let Some(watch) = self.watches.get_mut(id) else { continue };
            watch.skip_unchanged(view, now);
            if watch.next < first_watchable {
                compacted.push(*id);
                continue;
            }
            if watch.next <= view.revision() && budget.is_spent() {
                behind.get_or_insert(*id);
            } else {
                watch.send_events(*id, view, &mut budget, &mut self.outbox);
            }
            watch.is_current = watch.next > view.revision();
            if !watch.is_current {
                self.due.insert(*id);
            }
        }
        for id in compacted {
            self.watches.remove(&id);
            let compact_revision = first_watchable;
            self.outbox.push_back(pb::WatchResponse {
                canceled: true,
                compact_revision,
                ..message(id, view.revision())
            });
        }
        self.first = behind.unwrap_or(first);
        let have_caught_up = self.due.is_empty();
        // A client would go on from this revision after a new connection, and get events from before the start of a watch.
        if have_caught_up
            && self.progress_asked > 0
            && self.watches.values().all(|watch| watch.start <= view.revision())
        {
            self.answer_progress(view.revision());
        }
        have_caught_up
    }

    fn answer_progress(&mut self, revision: i64) {
        invariant!(self.watches.values().all(|watch| watch.is_current), "progress comes after all its events");
        self.outbox.extend(std::iter::repeat_n(message(NO_WATCH, revision), std::mem::take(&mut self.progress_asked)));
    }

    /// Tells the quiet watches that want it how far they have come. To be called right after [`Self::serve`].
    pub(super) fn notify_progress(&mut self, revision: i64) {
        for (id, watch) in self.watches.iter_mut().filter(|(_, watch)| watch.wants_progress) {
            if std::mem::replace(&mut watch.is_quiet, true) && watch.is_current && watch.start <= revision {
                self.outbox.push_back(message(*id, revision));
            }
        }
    }
}

impl Watch {
    /// Skips the revisions in which its keys have not changed. So a quiet watch survives compactions, and reads nothing.
    fn skip_unchanged(&mut self, view: EtcdView<'_>, now: Version) {
        let unchanged = self.watcher.unchanged_until(now).filter(|_| self.is_current);
        let revision =
            unchanged.and_then(|until| if until == now { Some(view.revision()) } else { view.revision_at(until) });
        self.next = revision.map_or(self.next, |revision| self.next.max(revision + 1));
    }

    fn send_events(
        &mut self,
        id: i64,
        view: EtcdView<'_>,
        budget: &mut EventBudget,
        outbox: &mut VecDeque<pb::WatchResponse>,
    ) {
        let (events, next) = view.events(&self.filter, self.next, budget);
        let revisions = events.iter().flat_map(|event| &event.kv).map(|row| row.mod_revision);
        invariant!([self.next].into_iter().chain(revisions.clone()).is_sorted(), "events come once and in order");
        invariant!(next >= self.next && revisions.max() < Some(next), "a watch goes on after its last event");
        self.next = next;
        if events.is_empty() {
            return;
        }
        self.is_quiet = false;
        if !self.in_fragments {
            return outbox.push_back(pb::WatchResponse { events, ..message(id, next - 1) });
        }
        let (mut part, mut bytes) = (message(id, next - 1), 0);
        for event in events {
            if bytes > 0 && bytes + event.encoded_len() > REQUEST_BYTES_MAX {
                outbox.push_back(pb::WatchResponse {
                    fragment: true,
                    ..std::mem::replace(&mut part, message(id, next - 1))
                });
                bytes = 0;
            }
            bytes += event.encoded_len();
            part.events.push(event);
        }
        outbox.push_back(part);
    }
}
