//! Offsets, groups and counts, while one client puts and deletes rows, and other rows expire.
//!
//! The reader sends its queries between two plain scans. No key is written twice, so a row that both scans return existed
//! during all those queries. Any other row is in one of the scans, or its put was open in between. At a snapshot, a plain
//! scan gives the exact rows.

mod queries;

use super::context::{Context, pause};
use meridian_base::error::{ErrorKind, Outcome};
use meridian_env::spawn;
use meridian_proof::query::{Keys, KnownKeys, Query, QueryAnswer, QueryKind};
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use parking_lot::Mutex;
use queries::{FOLDERS, draw_query};
use rand::{RngExt as _, rngs::StdRng, seq::IndexedRandom as _};
use std::{collections::BTreeMap, sync::Arc};
use tokio::task::JoinHandle;

pub(super) const KEYSPACE: &str = "positions";
/// The writer begins with this many puts, and deletes rows when more than these have no TTL.
const ROWS: usize = 24;
/// Queries between two plain scans, or at one snapshot.
const QUERIES: usize = 3;
/// A scan that returns more pages than this is caught in a loop.
const PAGES_MAX: usize = 500;

/// The keys of recent puts, and whether each is settled: its row can no longer come and go between two scans.
type Puts = Mutex<BTreeMap<String, bool>>;

/// Starts the writer and the reader.
pub(super) fn start(context: &Arc<Context>) -> [JoinHandle<()>; 2] {
    let puts = Arc::<Puts>::default();
    let reader = Reader { context: Arc::clone(context), rng: context.stream("reads of positions") };
    [spawn(write(Arc::clone(context), Arc::clone(&puts))), spawn(reader.run(puts))]
}

async fn write(context: Arc<Context>, puts: Arc<Puts>) {
    let rng = &mut context.stream("writes of positions");
    let mut lasting: Vec<String> = Vec::new();
    let mut number = 0;
    while context.goes_on() {
        number += 1;
        pause(rng, if number < ROWS { 1..10 } else { 100..800 }).await;
        let Some(n) = context.any_node(rng) else { continue };
        if lasting.len() > ROWS {
            let key = lasting.swap_remove(rng.random_range(0..lasting.len())).into();
            let delete = v1::DeleteRequest { keyspace: KEYSPACE.into(), key, ..Default::default() };
            let _scans_show_the_outcome = context.send(n, Op::Delete(delete)).await;
            continue;
        }
        let key = format!("{}{number}", FOLDERS.choose(rng).unwrap());
        let expires = rng.random_bool(0.3);
        let ttl_ms = if expires { rng.random_range(200..4_000) } else { 0 };
        let put = v1::PutRequest { keyspace: KEYSPACE.into(), key: key.clone().into(), ttl_ms, ..Default::default() };
        puts.lock().insert(key.clone(), false);
        let answer = context.send(n, Op::Put(put)).await;
        if answer.is_ok() && !expires {
            lasting.push(key.clone());
        }
        // Nobody deletes a row after an unknown outcome. Without a TTL, the next scan finds it if a query did.
        let is_settled = answer.err().is_none_or(|error| !expires || error.outcome == Some(Outcome::NotApplied));
        puts.lock().insert(key, is_settled);
    }
}

struct Reader {
    context: Arc<Context>,
    rng: StdRng,
}

impl Reader {
    async fn run(mut self, puts: Arc<Puts>) {
        let mut before = Keys::new();
        let mut replies = Vec::new();
        while self.context.goes_on() {
            pause(&mut self.rng, 100..600).await;
            if self.rng.random_bool(0.25) {
                self.read_snapshot().await;
            } else {
                let mut options = v1::ReadOptions::default();
                if self.context.has_right_clocks && self.rng.random_bool(0.2) {
                    options.set_consistency(v1::Consistency::Lease);
                }
                replies.extend(self.ask_some(&before, &options).await);
            }
            let earlier_puts = puts.lock().clone();
            let Some(after) = self.all_keys(v1::ReadOptions::default()).await else { continue };
            let mut rows = KnownKeys { certain: &before & &after, possible: &before | &after };
            rows.possible.extend(earlier_puts.keys().cloned());
            self.judge(&std::mem::take(&mut replies), &rows);
            puts.lock().retain(|key, _| earlier_puts.get(key) != Some(&true));
            before = after;
        }
    }

    /// `None` if a request fails.
    async fn read_snapshot(&mut self) -> Option<()> {
        let open = Op::Snapshot(v1::SnapshotRequest { keyspaces: vec![KEYSPACE.into()], ..Default::default() });
        let Answer::Snapshot(snapshot) = self.send(open).await? else { panic!("no snapshot") };
        let options = v1::ReadOptions { at: snapshot.at, ..Default::default() };
        let keys = self.all_keys(options.clone()).await?;
        // Rows and partitions change meanwhile.
        pause(&mut self.rng, 100..2_000).await;
        let replies = self.ask_some(&keys, &options).await;
        self.judge(&replies, &KnownKeys { certain: keys.clone(), possible: keys });
        (!replies.is_empty()).then(|| self.context.world.count("positions/snapshots"))
    }

    fn judge(&self, replies: &[(Query, QueryAnswer)], rows: &KnownKeys) {
        for (query, reply) in replies {
            let (counter, failure) = match query.kind {
                QueryKind::Count => ("positions/counts", "wrong-count"),
                QueryKind::Offset(_) => ("positions/offsets", "wrong-offset"),
                QueryKind::Groups(_) => ("positions/groups", "wrong-groups"),
            };
            if !query.allows(reply, rows) {
                self.context.fail(failure, format!("{query:?} gave {reply:?} of {rows:?}"));
            }
            self.context.world.count(counter);
            if rows.certain != rows.possible {
                self.context.world.count("positions/beside-changes");
            }
        }
    }

    /// Sends random queries until one fails.
    async fn ask_some(&mut self, known: &Keys, options: &v1::ReadOptions) -> Vec<(Query, QueryAnswer)> {
        let mut replies = Vec::new();
        for _ in 0..QUERIES {
            let query = draw_query(&mut self.rng, known);
            let Some(reply) = self.ask(&query, options.clone()).await else { break };
            self.context.world.note(format_args!("{query:?} at {}: {reply:?}", options.at));
            replies.push((query, reply));
        }
        replies
    }

    async fn ask(&mut self, query: &Query, options: v1::ReadOptions) -> Option<QueryAnswer> {
        let page_rows = self.rng.random_range(0..8);
        match query.request(KEYSPACE, options) {
            Op::Scan(scan) => self.scan(v1::ScanRequest { page_rows, ..scan }).await.map(QueryAnswer::Keys),
            count => {
                let Answer::Count(reply) = self.send(count).await? else { panic!("no count") };
                Some(QueryAnswer::Count(reply.count as usize))
            }
        }
    }

    async fn all_keys(&mut self, options: v1::ReadOptions) -> Option<Keys> {
        let scan = v1::ScanRequest { keyspace: KEYSPACE.into(), options: Some(options), ..Default::default() };
        self.scan(scan).await.map(Keys::from_iter)
    }

    /// Reads all pages, each through a random node.
    async fn scan(&mut self, mut scan: v1::ScanRequest) -> Option<Vec<String>> {
        let mut keys = Vec::new();
        for _ in 0..PAGES_MAX {
            let Answer::Scan(page) = self.send(Op::Scan(scan.clone())).await? else { panic!("no page") };
            keys.extend(page.rows.iter().map(|row| String::from_utf8_lossy(&row.key).into_owned()));
            if page.next_page_token.is_empty() {
                return Some(keys);
            }
            scan.page_token = page.next_page_token;
        }
        self.context.fail("endless-scan", format!("{scan:?} gave {keys:?}"));
        None
    }

    /// Faults can make any request fail, but none is invalid.
    async fn send(&mut self, op: Op) -> Option<Answer> {
        let n = self.context.any_node(&mut self.rng).filter(|_| self.context.goes_on())?;
        let answer = self.context.send(n, op.clone()).await;
        if let Err(error) = &answer
            && matches!(
                error.kind(),
                ErrorKind::InvalidField | ErrorKind::RangeInverted | ErrorKind::PageTokenInvalid | ErrorKind::Internal
            )
        {
            self.context.fail("valid-read-refused", format!("{op:?}: {error:?}"));
        }
        answer.ok()
    }
}
