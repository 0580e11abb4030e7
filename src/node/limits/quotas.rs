//! Limits the bytes, rows and requests of keyspaces and users. The node that takes a request from a client checks it.
//!
//! With each heartbeat, a node tells all others how large the partitions are that it leads, and how many requests it has
//! accepted. So each node knows the use in the whole cluster, a quarter of a second late. In a large cluster, only the
//! members of the placement driver get these reports. The others get the sums with their [news](crate::upkeep::news).
//!
//! Each node has a token bucket for each rate. It is refilled at the full rate, and holds the tokens of one second. A node
//! takes out tokens for its own requests and for those that others report. So all buckets are about equally full, and the
//! nodes together accept the rate, however the requests are spread. After a pause, each can accept the requests of one
//! second before it hears of the others. The buckets are in debt for that afterwards.

use super::{admission::RETRY_FULL_MS, refusal::refusal};
use meridian_base::words::counted;
use meridian_base::{
    error::{Error, ErrorKind},
    key::{KeyspaceId, NodeId},
};
use meridian_placement::{
    Map,
    access::{ALL, Right},
    policies::{Owner, Quota},
};
use parking_lot::Mutex;
use prost::Message as _;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// Most debt of a bucket, in seconds.
const DEBT_S_MAX: f64 = 30.0;
/// Shortest time after which a client should repeat a refused request.
const RETRY_MS_MIN: u32 = 10;
/// The rate that is shown is the mean over this time.
const RATE_OVER: Duration = Duration::from_secs(2);
/// Pause between two looks at whether the use has been counted.
const COUNTED_POLL_EVERY: Duration = Duration::from_millis(20);

/// What a node tells the others. It follows its [condition](crate::peers::conditions) in the same protobuf message.
#[derive(Clone, PartialEq, prost::Message)]
struct Report {
    /// The partitions that it leads, by the ids of their keyspaces.
    #[prost(btree_map = "uint64, message", tag = "10")]
    sizes: BTreeMap<u64, Size>,
    /// Requests since the last report, by keyspace.
    #[prost(btree_map = "string, uint64", tag = "11")]
    of_keyspaces: BTreeMap<String, u64>,
    /// The same by user.
    #[prost(btree_map = "string, uint64", tag = "12")]
    of_users: BTreeMap<String, u64>,
}

/// The owner of a quota: whether it is a user and no keyspace, and its name.
pub(crate) type QuotaName = (bool, String);

/// The use of a quota in the whole cluster, as a member of the placement driver tells it to one node.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct QuotaSum {
    #[prost(bool, tag = "1")]
    is_of_user: bool,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(message, required, tag = "3")]
    size: Size,
    /// The requests of all other nodes since the member began to count.
    #[prost(uint64, tag = "4")]
    requests: u64,
}

fn owner_of(is_of_user: bool, name: &str) -> Owner<'_> {
    if is_of_user { Owner::User(name) } else { Owner::Keyspace(name) }
}

/// The size of some rows.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Size {
    /// Bytes of their keys and values.
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
    /// Their number.
    #[prost(uint64, tag = "2")]
    pub rows: u64,
}

impl Size {
    const fn plus(self, other: Self) -> Self {
        Self { bytes: self.bytes.saturating_add(other.bytes), rows: self.rows.saturating_add(other.rows) }
    }
}

/// What a request asks of one keyspace.
#[derive(Clone, Copy, Debug)]
pub struct Demand<'a> {
    /// Name of the keyspace.
    pub keyspace: &'a str,
    /// For how many requests it counts.
    pub requests: u64,
    /// Whether it can add rows or bytes.
    pub adds: bool,
}

/// How much of a quota is used.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct QuotaUse {
    /// The rows that count.
    pub size: Size,
    /// Accepted requests per second.
    pub requests_per_s: u64,
}

/// One quota, and its use.
#[derive(Debug)]
struct Meter {
    quota: Quota,
    used: QuotaUse,
    /// The tokens in the bucket, and when it was refilled.
    tokens: (f64, Instant),
    /// Requests that this node has accepted since its last report.
    unreported: u64,
    /// Requests that all nodes have accepted, and since when.
    counted: (u64, Instant),
    /// Requests that all nodes have accepted, and the part that each other node has reported.
    total: (u64, BTreeMap<NodeId, u64>),
    /// The board of the latest [`QuotaSum`], and the requests in it.
    told: (u64, u64),
}

impl Meter {
    fn new(quota: Quota, now: Instant) -> Self {
        let tokens = (quota.requests_per_s_max as f64, now);
        Self {
            quota,
            used: QuotaUse::default(),
            tokens,
            unreported: 0,
            counted: (0, now),
            total: Default::default(),
            told: (0, 0),
        }
    }

    /// Refills the bucket, and takes out the tokens for this many requests.
    fn take(&mut self, requests: u64, now: Instant) {
        let (rate, (tokens, at)) = (self.quota.requests_per_s_max as f64, self.tokens);
        let refilled = (tokens + rate * now.saturating_duration_since(at).as_secs_f64()).min(rate);
        self.tokens = ((refilled - requests as f64).max(-rate * DEBT_S_MAX), now.max(at));
        self.counted.0 = self.counted.0.saturating_add(requests);
        self.total.0 = self.total.0.wrapping_add(requests);
    }

    fn check(&mut self, owner: Owner<'_>, adds: bool, now: Instant) -> Result<(), Error> {
        let (Quota { bytes_max, rows_max, requests_per_s_max }, Size { bytes, rows }) = (self.quota, self.used.size);
        let sizes = [("bytes", bytes, bytes_max), ("rows", rows, rows_max)];
        if let Some((unit, used, limit)) =
            sizes.into_iter().find(|(_, used, limit)| adds && *limit > 0 && used >= limit)
        {
            let message = format!(
                "{owner} has {used} {unit}, and its quota is {limit}: delete rows, or ask an administrator to raise the quota; deletes and \
                 reads go on"
            );
            let error = refusal("quota", ErrorKind::QuotaExceeded, message).retry_after(RETRY_FULL_MS);
            return Err(error.with("limit", limit).with("used", used));
        }
        self.take(0, now);
        if requests_per_s_max == 0 || self.tokens.0 >= 1.0 {
            return Ok(());
        }
        let retry_ms = (((1.0 - self.tokens.0) / requests_per_s_max as f64 * 1e3).ceil() as u32).max(RETRY_MS_MIN);
        let message = format!(
            "the quota of {owner} is {} per second, and they are used up; try again in {retry_ms} ms",
            counted(requests_per_s_max, "request")
        );
        Err(refusal("rate", ErrorKind::RateLimited, message).with("limit", requests_per_s_max).retry_after(retry_ms))
    }
}

#[derive(Debug, Default)]
struct Meters {
    keyspaces: BTreeMap<String, Meter>,
    users: BTreeMap<String, Meter>,
    /// The version of the map with these quotas.
    map_version: u64,
    /// The sizes that the other nodes have reported last.
    sizes: BTreeMap<NodeId, BTreeMap<u64, Size>>,
    /// How many reports each other node has sent.
    reports: BTreeMap<NodeId, u64>,
    /// How often this node has counted the use.
    counts: u64,
}

impl Meters {
    fn of(&mut self, owner: Owner<'_>) -> Option<&mut Meter> {
        match owner {
            Owner::Keyspace(name) => self.keyspaces.get_mut(name),
            Owner::User(name) => self.users.get_mut(name),
        }
    }
}

/// The quotas of the cluster, and their use as this node knows it.
#[derive(Debug, Default)]
pub struct Quotas {
    /// Without any quota, requests take no lock.
    has_any: AtomicBool,
    meters: Mutex<Meters>,
}

impl Quotas {
    /// Whether there is any quota.
    #[inline]
    pub fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Relaxed)
    }

    /// Counts a request of a user, unless it exceeds a quota.
    ///
    /// # Errors
    /// `QUOTA_EXCEEDED`, `RATE_LIMITED`. The request counts for no quota then.
    pub fn admit(&self, user: &str, demands: &[Demand<'_>]) -> Result<(), Error> {
        let (mut meters, now) = (self.meters.lock(), Instant::now());
        let all = || demands.iter().flat_map(|one| [(Owner::Keyspace(one.keyspace), one), (Owner::User(user), one)]);
        for (owner, demand) in all() {
            meters.of(owner).map_or(Ok(()), |meter| meter.check(owner, demand.adds, now))?;
        }
        for (owner, demand) in all() {
            if let Some(meter) = meters.of(owner) {
                meter.take(demand.requests, now);
                meter.unreported += demand.requests;
            }
        }
        Ok(())
    }

    /// How much of a quota is used. Zero if there is no such quota.
    pub fn used(&self, owner: Owner<'_>) -> QuotaUse {
        self.meters.lock().of(owner).map(|meter| meter.used).unwrap_or_default()
    }

    /// Waits until [`Self::used`] includes the rows that these other nodes lead now, or until the deadline. Nodes report
    /// nothing while there is no quota, and a new quota begins with a use of zero.
    pub async fn wait_until_counted(&self, others: &[NodeId], deadline: Instant) {
        let before = self.meters.lock().reports.clone();
        // The first report may have been on its way already.
        let needed = |id: &NodeId| before.get(id).copied().unwrap_or(0) + 2;
        let have_reported =
            |meters: &Meters| others.iter().all(|id| meters.reports.get(id).is_some_and(|count| *count >= needed(id)));
        self.wait_until(have_reported, deadline).await;
        let counts = self.meters.lock().counts;
        self.wait_until(|meters| meters.counts > counts, deadline).await;
    }

    async fn wait_until(&self, holds: impl Fn(&Meters) -> bool, deadline: Instant) {
        while !holds(&self.meters.lock()) && Instant::now() < deadline {
            sleep(COUNTED_POLL_EVERY).await;
        }
    }

    /// Takes the quotas of a map.
    pub(crate) fn follow(&self, map: &Map) {
        let (mut meters, now) = (self.meters.lock(), Instant::now());
        if map.version() < meters.map_version {
            return;
        }
        meters.map_version = map.version();
        let Meters { keyspaces, users, .. } = &mut *meters;
        let (mut old_keyspaces, mut old_users) = (std::mem::take(keyspaces), std::mem::take(users));
        for (owner, quota) in map.policies().quotas() {
            let (name, old, new) = match owner {
                Owner::Keyspace(name) => (name, &mut old_keyspaces, &mut *keyspaces),
                Owner::User(name) => (name, &mut old_users, &mut *users),
            };
            let meter = match old.remove(name) {
                Some(meter) if meter.quota == quota => meter,
                Some(Meter { used, total, told, .. }) => Meter { used, total, told, ..Meter::new(quota, now) },
                None => Meter::new(quota, now),
            };
            new.insert(name.to_owned(), meter);
        }
        self.has_any.store(!keyspaces.is_empty() || !users.is_empty(), Ordering::Relaxed);
    }

    /// Takes the report of another node.
    pub(crate) fn receive(&self, from: NodeId, told: &[u8]) {
        let Some(Ok(report)) = self.has_any().then(|| Report::decode(told)) else { return };
        let (mut meters, now) = (self.meters.lock(), Instant::now());
        let of_keyspaces = report.of_keyspaces.iter().map(|(name, count)| (Owner::Keyspace(name), count));
        for (owner, count) in of_keyspaces.chain(report.of_users.iter().map(|(name, count)| (Owner::User(name), count)))
        {
            if let Some(meter) = meters.of(owner) {
                meter.take(*count, now);
                let reported = meter.total.1.entry(from).or_default();
                *reported = reported.wrapping_add(*count);
            }
        }
        meters.sizes.insert(from, report.sizes);
        *meters.reports.entry(from).or_default() += 1;
    }

    /// The size and the number of requests of each quota.
    pub(crate) fn totals(&self) -> BTreeMap<QuotaName, (Size, u64)> {
        let meters = self.meters.lock();
        let all = meters.keyspaces.iter().map(|one| (false, one)).chain(meters.users.iter().map(|one| (true, one)));
        all.map(|(is_of_user, (name, meter))| ((is_of_user, name.clone()), (meter.used.size, meter.total.0))).collect()
    }

    /// The use of a quota, for the news of `node`.
    pub(crate) fn sum_for(&self, node: NodeId, (is_of_user, name): &QuotaName) -> Option<QuotaSum> {
        let mut meters = self.meters.lock();
        let meter = meters.of(owner_of(*is_of_user, name))?;
        let requests = meter.total.0.wrapping_sub(meter.total.1.get(&node).copied().unwrap_or(0));
        Some(QuotaSum { is_of_user: *is_of_user, name: name.clone(), size: meter.used.size, requests })
    }

    /// Takes the sums from a board of news. Returns false if one of them is for a quota that this node does not know yet.
    pub(crate) fn receive_sums(&self, board: u64, sums: &[QuotaSum]) -> bool {
        let (mut meters, now, mut knows_all) = (self.meters.lock(), Instant::now(), true);
        for sum in sums {
            let Some(meter) = meters.of(owner_of(sum.is_of_user, &sum.name)) else {
                knows_all = false;
                continue;
            };
            let (last_board, requests) = std::mem::replace(&mut meter.told, (board, sum.requests));
            meter.take(if last_board == board { sum.requests.saturating_sub(requests) } else { 0 }, now);
            meter.used.size = sum.size;
        }
        knows_all
    }

    /// Counts the use of all quotas anew, and returns the report for the other nodes. `led` returns the size of each
    /// partition that this node leads. With `has_sums`, the sizes come from [`Self::receive_sums`].
    pub(crate) fn measure<I: Iterator<Item = (KeyspaceId, Size)>>(
        &self,
        map: &Map,
        led: impl FnOnce() -> I,
        is_alive: impl Fn(NodeId) -> bool,
        has_sums: bool,
    ) -> Vec<u8> {
        if !self.has_any() {
            return Vec::new();
        }
        let add = |mut sums: BTreeMap<u64, Size>, (id, size): (u64, Size)| {
            sums.entry(id).and_modify(|sum| *sum = sum.plus(size)).or_insert(size);
            sums
        };
        let sizes = led().map(|(id, size)| (id.0, size)).fold(BTreeMap::new(), add);
        let (mut meters, now) = (self.meters.lock(), Instant::now());
        meters.sizes.retain(|node, _| is_alive(*node));
        meters.counts += 1;
        let all = meters.sizes.values().flatten().map(|(id, size)| (*id, *size)).fold(sizes.clone(), add);
        let size_of = |name: &str| map.keyspace_by_name(name).and_then(|found| all.get(&found.id.0).copied());
        let update = |meters: &mut BTreeMap<String, Meter>, counted: &dyn Fn(&str) -> Size| {
            let mut requests = BTreeMap::new();
            for (name, meter) in meters {
                if !has_sums {
                    meter.used.size = counted(name);
                }
                let elapsed = now - meter.counted.1;
                if elapsed >= RATE_OVER {
                    meter.used.requests_per_s = (meter.counted.0 as f64 / elapsed.as_secs_f64()).round() as u64;
                    meter.counted = (0, now);
                }
                requests.extend((meter.unreported > 0).then(|| (name.clone(), std::mem::take(&mut meter.unreported))));
            }
            requests
        };
        let of_keyspaces = update(&mut meters.keyspaces, &|name| size_of(name).unwrap_or_default());
        let of_user =
            |name: &str| written_by(map, name).into_iter().filter_map(size_of).fold(Size::default(), Size::plus);
        let of_users = update(&mut meters.users, &of_user);
        Report { sizes, of_keyspaces, of_users }.encode_to_vec()
    }
}

/// The names of the keyspaces in which a user may write. Only `anonymous` can be without a record, and may do everything then.
fn written_by<'a>(map: &'a Map, user: &str) -> BTreeSet<&'a str> {
    let granted = map.users().account(user).map(|account| {
        let writing = account.user.all_grants().filter(|grant| grant.right() >= Right::Write);
        writing.map(|grant| grant.keyspace.as_str()).collect::<BTreeSet<_>>()
    });
    let all = || {
        map.keyspaces().values().filter(|keyspace| !keyspace.is_internal()).map(|keyspace| &*keyspace.name).collect()
    };
    granted.filter(|names| !names.contains(ALL)).unwrap_or_else(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{peers::condition::Condition, recorded::is_unchanged, testing::formed_state};
    use meridian_placement::{Command, policies::SetQuota};
    use meridian_transport::Kind;

    #[test]
    fn conditions_and_reports_of_the_releases_are_unchanged() {
        const CLOCKS_BYTES: usize = 17;
        let mut has_sizes = false;
        is_unchanged(Kind::Clock, false, |body| {
            let (clocks, told) = body.split_at(CLOCKS_BYTES);
            let (condition, report) = (Condition::decode(told).unwrap(), Report::decode(told).unwrap());
            has_sizes |= !report.sizes.is_empty();
            [clocks, &condition.encode_to_vec(), &report.encode_to_vec()].concat().into()
        });
        assert!(has_sizes);
    }

    /// A map in which the keyspace `default` has this rate.
    fn map_with(requests_per_s_max: u64) -> Map {
        let mut state = formed_state();
        let quota =
            SetQuota { name: "default".into(), requests_per_s_max: Some(requests_per_s_max), ..SetQuota::default() };
        state.apply(Command::SetQuota(quota)).unwrap();
        state.map().clone()
    }

    /// Sends so many requests per second to each of some nodes for 20 s. Returns how many each has accepted per second.
    async fn accepted(limit: u64, offered: &[u64]) -> Vec<u64> {
        let (map, nodes): (_, Vec<_>) = (map_with(limit), offered.iter().map(|_| Quotas::default()).collect());
        nodes.iter().for_each(|node| node.follow(&map));
        let mut accepted = vec![0; nodes.len()];
        for ms in (0..20_000).step_by(10) {
            for (index, node) in nodes.iter().enumerate() {
                if ms % 250 == 50 * index {
                    let report = node.measure(&map, std::iter::empty, |_| true, false);
                    let others = nodes.iter().filter(|other| !std::ptr::eq(*other, node));
                    others.for_each(|other| other.receive(NodeId(index as u64), &report));
                }
                let demand = [Demand { keyspace: "default", requests: 1, adds: false }];
                accepted[index] +=
                    (0..offered[index] / 100).filter(|_| node.admit("u", &demand).is_ok()).count() as u64;
            }
            tokio::time::advance(Duration::from_millis(10)).await;
        }
        accepted.into_iter().map(|count| count / 20).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn the_nodes_together_accept_the_rate_however_requests_are_spread() {
        for offered in [[5_000, 0, 0], [5_000, 5_000, 5_000], [9_000, 300, 100]] {
            let sum: u64 = accepted(1_000, &offered).await.iter().sum();
            assert!((950..=1_100).contains(&sum), "{offered:?}: {sum}");
        }
        assert_eq!(accepted(1_000, &[600, 200, 100]).await, [600, 200, 100], "below the rate, nothing is refused");
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_was_refused_succeeds_after_the_time_that_it_was_told() {
        let quotas = Quotas::default();
        quotas.follow(&map_with(100));
        let admit = |requests| quotas.admit("u", &[Demand { keyspace: "default", requests, adds: true }]);
        admit(300).unwrap();
        let refused = admit(1).unwrap_err();
        assert_eq!((refused.kind(), refused.retry_after_ms), (ErrorKind::RateLimited, 2_010));
        quotas.admit("u", &[Demand { keyspace: "other", requests: 1, adds: true }]).unwrap();
        tokio::time::advance(Duration::from_millis(2_000)).await;
        admit(1).unwrap_err();
        tokio::time::advance(Duration::from_millis(11)).await;
        admit(1).unwrap();
    }
}
