//! The traffic of the last half day, by keys and time: what the heat map shows.
//!
//! Time is divided into columns, and the keys of a column into bands. A band is one partition, as it was at that time.
//! If many partitions have requests, neighbours share a band.
//!
//! Invariant: memory is bounded, whatever the cluster does. There are at most 420 columns with [`BANDS_MAX`] bands. They
//! share the descriptions of their bands, so normally they take a few hundred kilobytes, and at most about 25 MB. An
//! idle cluster takes nothing.

use super::messages::{BandMessage, ColumnMessage};
use bytes::Bytes;
use meridian_base::key::{DRIVER, PartitionId};
use meridian_placement::Map;
use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

/// Most bands in a column.
const BANDS_MAX: usize = 256;
/// Bytes of the first and the last key of a band that are kept.
const KEY_BYTES_MAX: usize = 64;

/// How long a column is, and how many are kept: the last half hour in detail, and twelve hours.
pub(super) const TIERS: [(u64, usize); 2] = [(10_000, 180), (180_000, 240)];

/// An interval of keys.
pub(super) type Band = BandMessage;

/// The traffic of a band in one column.
#[derive(Clone, Debug)]
pub(super) struct Cell {
    pub(super) band: Arc<Band>,
    pub(super) reads: u64,
    pub(super) writes: u64,
}

/// The traffic between two moments.
#[derive(Clone, Debug)]
pub(super) struct Column {
    pub(super) began_ms: u64,
    /// Ordered by keyspace and key. Without the bands that had no requests.
    pub(super) cells: Vec<Cell>,
}

/// Columns of one length, the oldest first.
#[derive(Debug)]
pub(super) struct Tier {
    every_ms: u64,
    columns_max: usize,
    pub(super) columns: VecDeque<Column>,
}

/// The heat map.
#[derive(Debug)]
pub(super) struct Heat {
    /// Requests since the current column began, by partition: reads and writes.
    current: BTreeMap<PartitionId, [u64; 2]>,
    began_ms: u64,
    /// The bands of the last column, to be used again.
    bands: Vec<Arc<Band>>,
    pub(super) tiers: [Tier; 2],
}

impl Default for Heat {
    fn default() -> Self {
        let tiers = TIERS.map(|(every_ms, columns_max)| Tier { every_ms, columns_max, columns: VecDeque::new() });
        Self { current: BTreeMap::new(), began_ms: 0, bands: Vec::new(), tiers }
    }
}

impl Heat {
    /// Counts requests to a partition.
    pub(super) fn add(&mut self, partition: PartitionId, reads: u64, writes: u64) {
        if reads + writes > 0 {
            let sum = self.current.entry(partition).or_default();
            (sum[0], sum[1]) = (sum[0].saturating_add(reads), sum[1].saturating_add(writes));
        }
    }

    /// Ends the current column if its time has passed.
    pub(super) fn tick(&mut self, now_ms: u64, map: &Map) {
        let every_ms = TIERS[0].0;
        let began_ms = now_ms - now_ms % every_ms;
        if began_ms <= self.began_ms {
            return;
        }
        let (counts, ended) = (std::mem::take(&mut self.current), std::mem::replace(&mut self.began_ms, began_ms));
        if ended == 0 {
            self.current = counts;
            return;
        }
        let cells = self.cells_of(&counts, map);
        self.push(Column { began_ms: ended, cells });
    }

    /// Adds a column to all tiers.
    fn push(&mut self, column: Column) {
        let [short, long] = &mut self.tiers;
        long.add(&column);
        short.add(&column);
    }

    fn cells_of(&mut self, counts: &BTreeMap<PartitionId, [u64; 2]>, map: &Map) -> Vec<Cell> {
        let known = |id: &PartitionId| map.partition(*id).filter(|partition| partition.id != DRIVER);
        let mut busy: Vec<_> = counts.iter().filter_map(|(id, count)| Some((known(id)?, *count))).collect();
        busy.sort_by(|(a, _), (b, _)| (a.keyspace, &a.span.start).cmp(&(b.keyspace, &b.span.start)));
        let short = |key: &Bytes| key.slice(..key.len().min(KEY_BYTES_MAX));
        let cells = busy.into_iter().map(|(partition, [reads, writes])| {
            let band = Band {
                keyspace: partition.keyspace.0,
                start: short(&partition.span.start),
                end: partition.span.end.as_ref().map(short),
                partition: partition.id.0,
                partitions: 1,
            };
            Cell { band: Arc::new(band), reads, writes }
        });
        let mut cells = share_bands(cells.collect());
        for cell in &mut cells {
            let before = self.bands.binary_search_by(|band| order(band).cmp(&order(&cell.band)));
            cell.band = match before.ok().map(|at| &self.bands[at]).filter(|before| ***before == *cell.band) {
                Some(before) => Arc::clone(before),
                // Copies the keys, because they are slices of a whole map.
                None => Arc::new(owned(&cell.band)),
            };
        }
        self.bands = cells.iter().map(|cell| Arc::clone(&cell.band)).collect();
        cells
    }

    /// The columns of a tier that began at a moment or later, with the places of their bands in `bands`.
    pub(super) fn to_messages(&self, tier: usize, since_ms: u64, bands: &mut Vec<BandMessage>) -> Vec<ColumnMessage> {
        let mut places: BTreeMap<*const Band, u64> = BTreeMap::new();
        let mut columns = Vec::new();
        for column in self.tiers[tier].since(since_ms) {
            let mut cells = Vec::with_capacity(column.cells.len() * 3);
            for cell in &column.cells {
                let place = *places.entry(Arc::as_ptr(&cell.band)).or_insert_with(|| {
                    bands.push((*cell.band).clone());
                    bands.len() as u64 - 1
                });
                cells.extend([place, cell.reads, cell.writes]);
            }
            columns.push(ColumnMessage { began_ms: column.began_ms, cells });
        }
        columns
    }

    /// Adds the columns that another node has sent.
    pub(super) fn receive(&mut self, tier: usize, columns: Vec<ColumnMessage>, bands: &[Arc<Band>]) {
        let tier = &mut self.tiers[tier];
        for column in columns {
            let cell = |cell: &[u64; 3]| {
                let band = Arc::clone(bands.get(usize::try_from(cell[0]).ok()?)?);
                Some(Cell { band, reads: cell[1], writes: cell[2] })
            };
            let cells = column.cells.as_chunks().0.iter().filter_map(cell).take(BANDS_MAX).collect();
            tier.columns.retain(|known| known.began_ms < column.began_ms);
            tier.columns.push_back(Column { began_ms: column.began_ms, cells });
        }
        tier.drop_old();
    }
}

impl Tier {
    /// Adds a column of the same length or a shorter one.
    fn add(&mut self, column: &Column) {
        let began_ms = column.began_ms - column.began_ms % self.every_ms;
        match self.columns.back_mut().filter(|last| last.began_ms >= began_ms) {
            None => self.columns.push_back(Column { began_ms, cells: column.cells.clone() }),
            Some(last) => {
                let mut cells = std::mem::take(&mut last.cells);
                cells.extend(column.cells.iter().cloned());
                cells.sort_by(|a, b| order(&a.band).cmp(&order(&b.band)));
                cells.dedup_by(|next, sum| {
                    let same = next.band == sum.band;
                    if same {
                        (sum.reads, sum.writes) = (sum.reads + next.reads, sum.writes + next.writes);
                    }
                    same
                });
                last.cells = share_bands(cells);
            }
        }
        self.drop_old();
    }

    fn drop_old(&mut self) {
        while self.columns.len() > self.columns_max {
            self.columns.pop_front();
        }
    }

    /// The columns that began at a moment or later.
    pub(super) fn since(&self, since_ms: u64) -> impl Iterator<Item = &Column> {
        self.columns.iter().filter(move |column| column.began_ms >= since_ms)
    }

    /// When the last column began. 0: there is none.
    pub(super) fn last_ms(&self) -> u64 {
        self.columns.back().map_or(0, |column| column.began_ms)
    }
}

fn order(band: &Band) -> (u64, &Bytes, bool, &Option<Bytes>, u64) {
    (band.keyspace, &band.start, band.end.is_none(), &band.end, band.partition)
}

fn owned(band: &Band) -> Band {
    let copy = |key: &Bytes| Bytes::copy_from_slice(key);
    Band { start: copy(&band.start), end: band.end.as_ref().map(copy), ..band.clone() }
}

/// Joins neighbours until there are at most [`BANDS_MAX`]. With more keyspaces than that, the ones with the least
/// traffic are left out.
fn share_bands(cells: Vec<Cell>) -> Vec<Cell> {
    let together = cells.len().div_ceil(BANDS_MAX).max(1);
    if together == 1 {
        return cells;
    }
    let mut shared: Vec<(Cell, usize, u64)> = Vec::with_capacity(BANDS_MAX);
    for cell in cells {
        let traffic = cell.reads + cell.writes;
        match shared.last_mut() {
            Some((sum, count, hottest)) if *count < together && sum.band.keyspace == cell.band.keyspace => {
                let mut band = (*sum.band).clone();
                // In a longer column, a partition can follow the one of which it was split.
                if band.end.as_ref().is_some_and(|end| cell.band.end.as_ref().is_none_or(|other| other > end)) {
                    band.end.clone_from(&cell.band.end);
                }
                band.partitions += cell.band.partitions;
                if traffic > *hottest {
                    (band.partition, *hottest) = (cell.band.partition, traffic);
                }
                (sum.reads, sum.writes, sum.band) = (sum.reads + cell.reads, sum.writes + cell.writes, Arc::new(band));
                *count += 1;
            }
            _ => shared.push((cell, 1, traffic)),
        }
    }
    let mut cells: Vec<Cell> = shared.into_iter().map(|(cell, ..)| cell).collect();
    if cells.len() > BANDS_MAX {
        cells.sort_by_key(|cell| std::cmp::Reverse(cell.reads + cell.writes));
        cells.truncate(BANDS_MAX);
        cells.sort_by(|a, b| order(&a.band).cmp(&order(&b.band)));
    }
    cells
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use meridian_client::routing::Routing;
    use meridian_proto::v1;

    /// A map of one keyspace with partitions that begin at these keys: id, first key, node.
    pub(in super::super) fn map(version: u64, partitions: &[(u64, &str, u64)]) -> Map {
        let ends = partitions.iter().skip(1).map(|(_, start, _)| *start).chain([""]);
        let partition = |((id, start, node), end): (&(u64, &str, u64), &str)| v1::Partition {
            id: *id,
            keyspace: 1,
            start: start.to_string().into(),
            end: end.to_string().into(),
            epoch: Some(v1::Epoch { bounds: version, members: 0 }),
            replicas: vec![v1::Replica { replica: 10 * id, node: *node }],
            ..Default::default()
        };
        let routing = Routing::new();
        let update = v1::TopologyUpdate {
            map_version: version,
            full: true,
            cluster_id: "c".into(),
            keyspaces: vec![v1::Keyspace { id: 1, name: "rows".into(), ..Default::default() }],
            partitions: partitions.iter().zip(ends).map(partition).collect(),
            ..Default::default()
        };
        let _applied = routing.apply_update(update, 0);
        Map::clone(&routing.map())
    }

    /// When a column began, and the partition, reads and writes of each cell.
    type Shown = (u64, Vec<(u64, u64, u64)>);

    fn shown(tier: &Tier) -> Vec<Shown> {
        let cell = |cell: &Cell| (cell.band.partition, cell.reads, cell.writes);
        tier.columns.iter().map(|column| (column.began_ms, column.cells.iter().map(cell).collect())).collect()
    }

    #[test]
    fn each_column_has_the_traffic_of_its_time() {
        let (whole, halves) = (map(1, &[(1, "", 1)]), map(2, &[(1, "", 1), (2, "m", 1)]));
        let mut heat = Heat::default();
        heat.tick(180_001, &whole);
        heat.add(PartitionId(1), 3, 1);
        heat.tick(189_999, &whole);
        heat.add(PartitionId(1), 2, 0);
        heat.tick(190_000, &whole);
        heat.add(PartitionId(1), 1, 0);
        heat.add(PartitionId(2), 0, 7);
        heat.add(PartitionId(9), 5, 5);
        heat.tick(200_000, &halves);
        assert_eq!(shown(&heat.tiers[0]), [(180_000, vec![(1, 5, 1)]), (190_000, vec![(1, 1, 0), (2, 0, 7)])]);
        let ends: Vec<_> = heat.tiers[0].columns.iter().map(|column| column.cells[0].band.end.clone()).collect();
        assert_eq!(ends, [None, Some("m".into())]);
        // The long column has both shapes of the first partition.
        assert_eq!(shown(&heat.tiers[1]), [(180_000, vec![(1, 1, 0), (1, 5, 1), (2, 0, 7)])]);
        let mut copy = Heat::default();
        for tier in [0, 1] {
            let mut bands = Vec::new();
            let columns = heat.to_messages(tier, 0, &mut bands);
            let bands: Vec<_> = bands.into_iter().map(Arc::new).collect();
            // The last column comes again, because it may have grown.
            copy.receive(tier, columns.clone(), &bands);
            copy.receive(tier, columns, &bands);
            assert_eq!(shown(&copy.tiers[tier]), shown(&heat.tiers[tier]));
        }
    }

    #[test]
    fn memory_is_bounded() {
        let starts: Vec<String> = (0..1_000).map(|at| format!("{at:04}")).collect();
        let partitions: Vec<_> = (1..).zip(&starts).map(|(id, start)| (id, start.as_str(), 1)).collect();
        let map = map(1, &partitions);
        let mut heat = Heat::default();
        for column in 1..=TIERS[0].1 as u64 + 20 {
            heat.tick(column * TIERS[0].0, &map);
            (1..=1_000).for_each(|id| heat.add(PartitionId(id), 1, u64::from(id == 6)));
        }
        let columns = &heat.tiers[0].columns;
        assert_eq!((columns.len(), columns[0].cells.len()), (TIERS[0].1, 250));
        let (first, last) = (&columns[0].cells[1], &columns[TIERS[0].1 - 1].cells[1]);
        assert_eq!((first.reads, first.band.partitions, first.band.partition), (4, 4, 6), "the busiest gives its name");
        assert!(Arc::ptr_eq(&first.band, &last.band), "columns share their bands");
    }
}
