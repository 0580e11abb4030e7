//! A *pass* reads all keys of the source at one revision, compares them with those of the store, and writes the differences.
//!
//! So the same code copies, continues after an interruption, and compares: a pass that writes nothing has found both sides equal.
//! It holds two pages of the source and one of the store, however many keys there are.

use super::{
    progress::Progress,
    source::{Source, UNBOUNDED, is, refused, went_back},
    target::Target,
};
use crate::failure::Failure;
use bytes::Bytes;
use indicatif::HumanCount;
use meridian_base::key::{printable, successor};
use meridian_base::words::counted;
use meridian_etcd::{Fault, Import, pb};
use meridian_proto::v1;
use tonic::Code;

/// The size that a page of the source should have. etcd counts all later keys for each page, so small pages are slow.
const PAGE_BYTES: usize = 4 << 20;
/// The keys of the first page, and the most of any.
const PAGE_KEYS: (i64, i64) = (128, 16_384);
/// Most oversized keys that are named.
const NAMED_MAX: usize = 20;

/// What a pass has found.
#[derive(Default)]
pub(super) struct Pass {
    /// The revision of the source that the store now equals. `None`: the source has compacted it during the pass, so the
    /// earlier keys are older than the later ones.
    pub(super) revision: Option<i64>,
    /// The keys that were written or deleted.
    pub(super) differences: u64,
    pub(super) oversized: Oversized,
}

/// The keys that a store cannot hold.
#[derive(Default)]
pub(super) struct Oversized {
    pub(super) count: u64,
    /// The first of them.
    pub(super) names: Vec<String>,
}

impl Oversized {
    fn add(&mut self, key: &pb::KeyValue) {
        self.count += 1;
        if self.names.len() < NAMED_MAX {
            self.names.push(printable(&key.key));
        }
    }

    /// Names them in a sentence.
    pub(super) fn text(&self, target: &Target) -> String {
        let more = if self.count > self.names.len() as u64 { ", …" } else { "" };
        format!(
            "keys above 64 KiB, or above {} with their values ({}): {}{more}",
            crate::output::partition_table::size(target.request_bytes_max.min(meridian_etcd::ROW_BYTES_MAX) as u64),
            self.count,
            self.names.join(", ")
        )
    }
}

/// The change that deletes a key.
pub(super) fn deletion(key: Bytes) -> pb::KeyValue {
    pb::KeyValue { key, ..Default::default() }
}

/// All keys of the source in a range, at a revision.
struct Page {
    range: v1::KeyRange,
    revision: i64,
    keys: Vec<pb::KeyValue>,
    /// The keys of this page and of all later ones.
    keys_left: u64,
}

/// Reads the source page by page.
struct Pages<'a> {
    source: &'a Source,
    /// Asks for the next page. `None` after the last.
    next: Option<pb::RangeRequest>,
}

impl Pages<'_> {
    async fn next(&mut self) -> Result<Option<Page>, Failure> {
        let Some(mut request) = self.next.take() else { return Ok(None) };
        let answer = loop {
            let status = match self.source.range(&request).await? {
                Ok(answer) => break answer,
                Err(status) => status,
            };
            if is(&status, &Fault::COMPACTED) {
                // The current revision is never compacted, so each repetition needs a further write and compaction.
                let now = self.source.revision().await?;
                if std::mem::replace(&mut request.revision, now) == now {
                    return Err(refused("its current revision", &status));
                }
            } else if is(&status, &Fault::FUTURE_REVISION) {
                return Err(went_back(&format!("it no longer has the revision {}", request.revision)));
            } else if status.code() == Code::OutOfRange && request.limit > 1 {
                // The answer was too large to be accepted.
                request.limit = (request.limit / 8).max(1);
            } else {
                return Err(refused("reading its keys", &status));
            }
        };
        let last = answer.kvs.last().filter(|_| answer.more).map(|last| Bytes::copy_from_slice(&last.key));
        self.next = last.as_ref().map(|last| pb::RangeRequest {
            key: successor(last),
            limit: next_limit(&answer.kvs),
            ..request.clone()
        });
        let bound = |key| v1::Bound { key, inclusive: true };
        let range = v1::KeyRange { lower: Some(bound(request.key)), upper: last.map(bound) };
        Ok(Some(Page { range, revision: request.revision, keys: answer.kvs, keys_left: answer.count.unsigned_abs() }))
    }
}

/// How many keys like these fill a page. Pages grow slowly, because larger values may follow.
fn next_limit(keys: &[pb::KeyValue]) -> i64 {
    let bytes: usize = keys.iter().map(|key| key.key.len() + key.value.len() + size_of::<pb::KeyValue>()).sum();
    let fitting = (keys.len() * PAGE_BYTES / bytes.max(1)).min(4 * keys.len());
    (fitting as i64).clamp(1, PAGE_KEYS.1)
}

/// Makes the store equal to the source at `revision`. `doing` names the pass in the progress line.
pub(super) async fn run(
    source: &Source,
    target: &mut Target,
    revision: i64,
    progress: &Progress,
    doing: &str,
) -> Result<Pass, Failure> {
    let first =
        pb::RangeRequest { key: UNBOUNDED, range_end: UNBOUNDED, limit: PAGE_KEYS.0, revision, ..Default::default() };
    let mut pages = Pages { source, next: Some(first) };
    let mut pass = Pass { revision: Some(revision), ..Pass::default() };
    let mut done = 0;
    let mut next = pages.next().await?;
    while let Some(page) = next {
        progress.set(format!("{doing}: {} of {}", HumanCount(done), counted(HumanCount(done + page.keys_left), "key")));
        done += page.keys.len() as u64;
        if page.revision != revision {
            pass.revision = None;
        }
        (next, ()) = tokio::try_join!(pages.next(), reconcile(page, target, &mut pass))?;
    }
    target.flush(revision).await?;
    Ok(pass)
}

/// Makes the range of a page equal in the store.
async fn reconcile(page: Page, target: &mut Target, pass: &mut Pass) -> Result<(), Failure> {
    let mut theirs = page.keys.into_iter().peekable();
    let mut token = Bytes::new();
    loop {
        let (keys, next_token) = target.read(&page.range, token).await?;
        for ours in keys {
            while let Some(missing) = theirs.next_if(|their| their.key < ours.key) {
                settle(Some(missing), None, target, pass).await?;
            }
            let their = theirs.next_if(|their| their.key == ours.key);
            check_history(their.as_ref(), &ours, page.revision)?;
            settle(their, Some(ours), target, pass).await?;
        }
        token = next_token;
        if token.is_empty() {
            break;
        }
    }
    for missing in theirs {
        settle(Some(missing), None, target, pass).await?;
    }
    Ok(())
}

/// Writes one key if the two sides differ in it.
async fn settle(
    mut their: Option<pb::KeyValue>,
    ours: Option<pb::KeyValue>,
    target: &mut Target,
    pass: &mut Pass,
) -> Result<(), Failure> {
    if let Some(oversized) = their.take_if(|their| !Import::fits(their, target.request_bytes_max)) {
        pass.oversized.add(&oversized);
    }
    let change = match (their, ours) {
        (Some(their), ours) if Some(&their) != ours.as_ref() => their,
        (None, Some(ours)) => deletion(ours.key),
        _ => return Ok(()),
    };
    pass.differences += 1;
    target.change(change).await
}

/// Checks that the source at `revision` can have had a key as the store has it.
fn check_history(their: Option<&pb::KeyValue>, ours: &pb::KeyValue, revision: i64) -> Result<(), Failure> {
    let is_replaced = their.is_none_or(|their| their.mod_revision > ours.mod_revision);
    if ours.mod_revision <= revision && (is_replaced || their == Some(ours)) {
        return Ok(());
    }
    let key = printable(&ours.key);
    Err(went_back(&format!("it no longer has the put of {key} at revision {}, which was copied", ours.mod_revision)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(mod_revision: i64, value: &'static str) -> pb::KeyValue {
        pb::KeyValue { key: "k".into(), mod_revision, value: value.into(), ..Default::default() }
    }

    #[test]
    fn a_source_may_only_move_forward() {
        let ours = key(5, "a");
        for later in [None, Some(key(5, "a")), Some(key(6, "b"))] {
            assert!(check_history(later.as_ref(), &ours, 9).is_ok());
        }
        for (other, revision) in [(None, 4), (Some(key(4, "a")), 9), (Some(key(5, "b")), 9)] {
            assert!(check_history(other.as_ref(), &ours, revision).is_err());
        }
    }

    #[test]
    fn pages_grow_slowly_and_shrink_at_once() {
        assert_eq!(next_limit(&vec![key(1, "small"); 128]), 512);
        let large = pb::KeyValue { value: vec![0; 1 << 20].into(), ..key(1, "") };
        assert_eq!(next_limit(&vec![large; 20]), 3);
    }
}
