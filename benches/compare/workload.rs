//! The workloads: which operations clients send, and for which keys. All systems get the same ones, from the same
//! random seeds.

use crate::{
    shared::{Level, ScanKind},
    system::Way,
};
use meridian::cli::commands::bench::zipf::Zipf;
use rand::{RngExt as _, rngs::StdRng};

/// Clients of scans of 1,000 rows. More would only wait for each other, since each answer is large.
const SCANNERS: usize = 16;
/// Rows in the range of a reverse scan, which returns the last ones.
const REVERSE_RANGE_ROWS: u64 = 10_000;
/// Rows that all clients of [`Mix::Update`] write.
const HOT_ROWS: u64 = 10;
/// Most rows in a scan of YCSB E.
const SHORT_SCAN_ROWS_MAX: u32 = 100;

/// The offsets of pages vary by this many rows.
const OFFSET_SPREAD: u64 = 500;
/// Clients of etcd's ranks and pages. It walks the keys, so the requests of more clients would outlast a round.
const KEY_WALKERS: usize = 4;

/// One workload.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Workload {
    pub(crate) name: &'static str,
    pub(crate) what: &'static str,
    pub(crate) mix: Mix,
    pub(crate) clients: Clients,
}

/// How many clients there are.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum Clients {
    /// The number in the options.
    Many,
    /// The number in the options, each with connections of its own, like processes.
    Separate,
    /// At most [`SCANNERS`].
    Few,
    /// At most 100.
    Hundred,
    One,
    /// The number in the options, but together they send only as many operations per second as the options say.
    Paced,
}

/// Which operations a workload has.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum Mix {
    Put,
    Get(Level),
    /// A scan of this many rows.
    Scan(ScanKind, u32),
    /// A scan of this many rows, in several requests.
    LongScan(u64),
    /// The number of rows before a key.
    Rank,
    /// A page at an offset, at the beginning of all rows.
    NearPage,
    /// The same in their middle.
    FarPage,
    /// YCSB A, B and C: the percentage of reads, the others are writes. Some keys are much more popular than others.
    ReadWrite(u32),
    /// YCSB D: reads of recently inserted rows, and some inserts.
    Latest,
    /// YCSB E: short scans and some inserts.
    ShortScans,
    /// YCSB F: reads, and reads that are followed by a write.
    ReadModifyWrite,
    /// Transactions of one request: two rows must exist, and one of them is written.
    Transact,
    /// Transactions that read one of [`HOT_ROWS`] rows and write it, again and again until nobody else has changed it
    /// meanwhile.
    Update,
    /// As [`Mix::Transact`], with one row in each half of the keys.
    TransactApart,
    /// Transactions that read one row in each half of the keys, and write both. `true`: of [`HOT_ROWS`] rows.
    Transfer(bool),
}

/// One operation. Keys are given by number.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum Operation {
    Put(u64),
    Get(u64, Level),
    /// A read of a row whose insert may not be complete.
    GetLatest(u64),
    /// A scan of a range of numbers, without the second one, with a limit.
    Scan(ScanKind, (u64, u64), u32),
    LongScan(u64, u64),
    Rank(u64),
    Page(u64),
    ReadModifyWrite(u64),
    Transact([u64; 2]),
    Update(u64),
    Transfer([u64; 2]),
    Insert,
}

const fn of(name: &'static str, what: &'static str, mix: Mix, clients: Clients) -> Workload {
    Workload { name, what, mix, clients }
}

/// All workloads, in the order in which they are run and shown.
pub(crate) const ALL: &[Workload] = &[
    of("put", "put", Mix::Put, Clients::Many),
    of("get", "get, linearizable", Mix::Get(Level::Linearizable), Clients::Many),
    of("get-lease", "get, lease", Mix::Get(Level::Lease), Clients::Many),
    of("get-bounded", "get, at most a second old", Mix::Get(Level::Bounded), Clients::Many),
    of("get-session", "get, in a session", Mix::Get(Level::Session), Clients::Many),
    of("get-eventual", "get, eventual", Mix::Get(Level::Eventual), Clients::Many),
    of("ycsb-a", "YCSB A (50 % reads, 50 % writes)", Mix::ReadWrite(50), Clients::Many),
    of("ycsb-b", "YCSB B (95 % reads, 5 % writes)", Mix::ReadWrite(95), Clients::Many),
    of("ycsb-c", "YCSB C (reads)", Mix::ReadWrite(100), Clients::Many),
    of("ycsb-d", "YCSB D (95 % reads of the latest, 5 % inserts)", Mix::Latest, Clients::Many),
    of("ycsb-e", "YCSB E (95 % scans of 1 to 100 rows, 5 % inserts)", Mix::ShortScans, Clients::Many),
    of("ycsb-f", "YCSB F (50 % reads, 50 % read-modify-writes)", Mix::ReadModifyWrite, Clients::Many),
    of("transact", "transaction: compare two rows, put one", Mix::Transact, Clients::Many),
    of("update", "transactions of 100 clients on 10 rows", Mix::Update, Clients::Hundred),
    of("transfer", "transaction: read two distant rows, write both", Mix::Transfer(false), Clients::Many),
    of("transfer-hot", "the same, 100 clients on 10 rows", Mix::Transfer(true), Clients::Hundred),
    of("scan-10", "scan of 10 rows", Mix::Scan(ScanKind::Rows, 10), Clients::Many),
    of("scan-1000", "scan of 1,000 rows, 16 clients", Mix::Scan(ScanKind::Rows, 1_000), Clients::Few),
    of("scan-100000", "scan of 100,000 rows, one client", Mix::LongScan(100_000), Clients::One),
    of("scan-reverse", "last 100 rows of 10,000, 16 clients", Mix::Scan(ScanKind::Reverse, 100), Clients::Few),
    of("scan-keys", "1,000 keys without values, 16 clients", Mix::Scan(ScanKind::Keys, 1_000), Clients::Few),
    of("count", "count of 10,000 rows, 16 clients", Mix::Scan(ScanKind::Count, 10_000), Clients::Few),
    of("rank", "rank of a random key", Mix::Rank, Clients::Many),
    of("near-page", "20 rows at a small offset", Mix::NearPage, Clients::Many),
    of("far-page", "20 rows at the middle offset", Mix::FarPage, Clients::Many),
    of("separate-put", "put, separate clients", Mix::Put, Clients::Separate),
    of("separate-get", "get, linearizable, separate clients", Mix::Get(Level::Linearizable), Clients::Separate),
    of("separate-lease", "get, lease, separate clients", Mix::Get(Level::Lease), Clients::Separate),
    of("separate-eventual", "get, eventual, separate clients", Mix::Get(Level::Eventual), Clients::Separate),
    of("one-put", "put, one client", Mix::Put, Clients::One),
    of("one-get", "get, linearizable, one client", Mix::Get(Level::Linearizable), Clients::One),
    of("one-transact", "transaction, one client", Mix::Transact, Clients::One),
    of("one-apart", "transaction on two distant rows, one client", Mix::TransactApart, Clients::One),
    of("one-eventual", "get, eventual, one client", Mix::Get(Level::Eventual), Clients::One),
    of("paced-put", "put, at a fixed rate", Mix::Put, Clients::Paced),
    of("paced-get", "get, linearizable, at a fixed rate", Mix::Get(Level::Linearizable), Clients::Paced),
];

/// The workloads of `--quick`.
pub(crate) const QUICK: &[&str] = &["put", "get", "get-eventual", "scan-1000"];

impl Workload {
    /// The unit of its rate.
    pub(crate) const fn unit(&self) -> &'static str {
        if self.mix.counts_rows() { "rows" } else { "ops" }
    }

    pub(crate) fn clients(&self, way: Way, many: usize) -> usize {
        if matches!(way, Way::Etcd | Way::MeridianEtcd) && matches!(self.mix, Mix::Rank | Mix::NearPage | Mix::FarPage)
        {
            return many.min(KEY_WALKERS);
        }
        match self.clients {
            Clients::Many | Clients::Separate | Clients::Paced => many,
            Clients::Few => many.min(SCANNERS),
            Clients::Hundred => many.min(100),
            Clients::One => 1,
        }
    }

    pub(crate) const fn is_for(&self, way: Way) -> bool {
        match self.mix {
            _ if matches!((self.clients, way), (Clients::Separate, Way::ValkeyPipelined)) => false,
            _ if self.mix.uses_sorted_sets() => true,
            Mix::Get(level) => way.can_read(level),
            Mix::Scan(..) | Mix::LongScan(_) | Mix::ShortScans => way.can_scan(),
            Mix::Transact | Mix::TransactApart | Mix::Update => way.can_transact(),
            Mix::Transfer(_) => matches!(way, Way::Meridian | Way::Etcd),
            _ => true,
        }
    }
}

impl Mix {
    /// Whether Valkey takes part with its sorted sets.
    pub(crate) const fn uses_sorted_sets(self) -> bool {
        matches!(self, Self::Scan(ScanKind::Rows, ..=SHORT_SCAN_ROWS_MAX) | Self::Rank | Self::NearPage | Self::FarPage)
    }

    /// Whether rows are counted instead of operations.
    pub(crate) const fn counts_rows(self) -> bool {
        matches!(self, Self::Scan(..) | Self::LongScan(_))
    }

    /// A random operation on the rows `0..rows`.
    pub(crate) fn next(self, rng: &mut StdRng, zipf: &Zipf, rows: u64) -> Operation {
        let dice = rng.random_range(0..100);
        let skewed = |rng: &mut StdRng| scramble(zipf.rank(rng.random())) % rows;
        // With `--partitions 2`, they lie in different partitions.
        let apart = |rng: &mut StdRng, of_half: u64| {
            let [left, right] = [0, rows / 2].map(|first| first + rng.random_range(0..of_half));
            if dice < 50 { [left, right] } else { [right, left] }
        };
        match self {
            Self::TransactApart => Operation::Transact(apart(rng, rows / 2)),
            Self::Transfer(is_hot) => Operation::Transfer(apart(rng, if is_hot { HOT_ROWS / 2 } else { rows / 2 })),
            Self::Put => Operation::Put(rng.random_range(0..rows)),
            Self::Get(level) => Operation::Get(rng.random_range(0..rows), level),
            Self::Scan(form, count) => {
                let range = if form == ScanKind::Reverse { REVERSE_RANGE_ROWS } else { count.into() };
                let first = rng.random_range(0..rows.saturating_sub(range).max(1));
                Operation::Scan(form, (first, first + range), count)
            }
            Self::LongScan(count) => {
                let first = rng.random_range(0..rows.saturating_sub(count).max(1));
                Operation::LongScan(first, first + count)
            }
            Self::Rank => Operation::Rank(rng.random_range(1..rows)),
            Self::NearPage => Operation::Page(rng.random_range(0..OFFSET_SPREAD)),
            Self::FarPage => Operation::Page(rows / 2 + rng.random_range(0..OFFSET_SPREAD)),
            Self::ReadWrite(reads) if dice < reads => Operation::Get(skewed(rng), Level::Linearizable),
            Self::ReadWrite(_) => Operation::Put(skewed(rng)),
            Self::Latest | Self::ShortScans if dice >= 95 => Operation::Insert,
            Self::Latest => Operation::GetLatest((rows - 1).saturating_sub(zipf.rank(rng.random()))),
            Self::ShortScans => {
                let (first, count) = (skewed(rng), rng.random_range(1..=SHORT_SCAN_ROWS_MAX));
                Operation::Scan(ScanKind::Rows, (first, first + u64::from(count)), count)
            }
            // Neighbours are in one partition, except at its end.
            Self::Transact => {
                let first = rng.random_range(0..rows - 1);
                Operation::Transact([first, first + 1])
            }
            Self::Update => Operation::Update(rng.random_range(0..HOT_ROWS.min(rows))),
            Self::ReadModifyWrite if dice < 50 => Operation::Get(skewed(rng), Level::Linearizable),
            Self::ReadModifyWrite => Operation::ReadModifyWrite(skewed(rng)),
        }
    }
}

/// Maps ranks of popularity to numbers that are spread over all keys.
const fn scramble(rank: u64) -> u64 {
    let mixed = (rank ^ (rank >> 30)).wrapping_add(0x9e37_79b9_7f4a_7c15).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb) >> 1
}
