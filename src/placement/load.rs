//! The size and the load of each partition, as its leader reports them to the placement driver every two seconds.
//!
//! The driver's leader keeps the reports in memory only. They may be old or missing, so planners use them to decide
//! what is useful, and never for what must be correct.
//!
//! A report has about ten bytes per partition: a list of [`PartitionLoad`]s, ordered by id, in variable-length
//! integers. The bytes of remembered answers follow.

use super::{
    codec::{self, DecodeError},
    messages::LoadsMessage,
};
use bytes::Bytes;
use meridian_base::key::PartitionId;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::collections::BTreeMap;

/// Memory that a replica takes on its node besides its rows. It is counted so that the balancer also spreads empty
/// partitions.
pub const REPLICA_BYTES: u64 = 4 << 20;
/// Reading or writing this many bytes costs about as much CPU time as one request.
pub const REQUEST_BYTES: u64 = 4 << 10;
/// Least number of bytes counted for each row that a range read looks at, even if the row is shorter or not sent. A row
/// costs about a twelfth of the CPU time of a request (0.5 µs and 6 µs, measured with `meridian bench`).
pub const ROW_LOOKED_BYTES: u64 = REQUEST_BYTES / 12;
/// Work of leading an idle partition, in requests per second. It is counted so that the balancer also spreads the
/// leaders of idle partitions.
pub const LEADER_REQUESTS: u64 = 10;
/// A write costs this many times as much as a read, because it is logged, sent and applied.
pub const WRITE_COST: u64 = 4;
/// Rates are averaged over about this time, so that short peaks move nothing.
pub const BLEND_MS: u64 = 20_000;

/// The size and load of one partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PartitionLoad {
    /// Bytes of its rows.
    pub bytes: u64,
    /// Rows.
    pub rows: u64,
    /// Reading requests per second.
    pub reads_per_s: u32,
    /// Writing requests per second.
    pub writes_per_s: u32,
    /// Bytes read and written per second. Other CPU time is counted as the bytes that would cost as much.
    pub traffic_per_s: u32,
    /// Bytes of the answers that it remembers for its clients.
    #[serde(skip)]
    pub answer_bytes: u64,
}

impl PartitionLoad {
    /// The bytes that a merge moves into the left neighbour.
    #[must_use]
    pub const fn merged_bytes(&self) -> u64 {
        self.bytes + self.answer_bytes
    }

    /// Memory that a replica takes on its node, in bytes.
    #[must_use]
    pub const fn size(&self) -> u64 {
        self.bytes + REPLICA_BYTES
    }

    /// Work of every member, in requests per second: it logs and applies writes.
    #[must_use]
    pub const fn member_work(&self) -> u64 {
        self.writes_per_s as u64 * (WRITE_COST - 1)
    }

    /// Work of the leader in addition to [`PartitionLoad::member_work`], in requests per second: it answers clients.
    #[must_use]
    pub const fn leader_work(&self) -> u64 {
        LEADER_REQUESTS + self.reads_per_s as u64 + self.writes_per_s as u64 + self.traffic_per_s as u64 / REQUEST_BYTES
    }

    /// All the work that requests cause on the leader, in requests per second.
    #[must_use]
    pub const fn request_work(&self) -> u64 {
        self.leader_work() - LEADER_REQUESTS + self.member_work()
    }
}

/// The loads of partitions by id.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Loads(pub BTreeMap<PartitionId, PartitionLoad>);

impl Loads {
    /// The load of a partition. One without a report counts as empty and idle.
    #[must_use]
    pub fn of(&self, partition: PartitionId) -> PartitionLoad {
        self.0.get(&partition).copied().unwrap_or_default()
    }

    /// Adds a report about the last `elapsed_ms`. Sizes replace the old ones. Rates are averaged with the old ones.
    pub fn update(&mut self, report: &Self, elapsed_ms: u64) {
        let blend = |old: u32, new: u32| {
            let weighted = u64::from(old) * BLEND_MS + u64::from(new) * elapsed_ms;
            let total_ms = BLEND_MS + elapsed_ms;
            // Rounds towards the new rate. Otherwise a low rate would never be reached.
            (if new > old { weighted.div_ceil(total_ms) } else { weighted / total_ms }) as u32
        };
        for (id, new) in &report.0 {
            let old = self.0.entry(*id).or_insert(*new);
            *old = PartitionLoad {
                reads_per_s: blend(old.reads_per_s, new.reads_per_s),
                writes_per_s: blend(old.writes_per_s, new.writes_per_s),
                traffic_per_s: blend(old.traffic_per_s, new.traffic_per_s),
                ..*new
            };
        }
    }

    /// Notes that a partition was split. Until the next reports, each side counts as half of the old partition.
    pub fn split(&mut self, partition: PartitionId, child: PartitionId) {
        let Some(whole) = self.0.get(&partition) else { return };
        let half = PartitionLoad {
            bytes: whole.bytes / 2,
            rows: whole.rows / 2,
            reads_per_s: whole.reads_per_s / 2,
            writes_per_s: whole.writes_per_s / 2,
            traffic_per_s: whole.traffic_per_s / 2,
            // Both sides remember all answers.
            answer_bytes: whole.answer_bytes,
        };
        self.0.extend([(partition, half), (child, half)]);
    }

    /// The report as bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let loads: Vec<_> = self.0.iter().map(|(id, load)| (*id, *load)).collect();
        encode_with_answers(&loads, &loads)
    }

    /// Reads what [`Loads::encode`] wrote.
    ///
    /// # Errors
    /// When the bytes are damaged or have another format.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let loads: LoadList = decode_with_answers("report of loads", bytes, |loads| loads)?;
        Ok(Self(loads.into_iter().collect()))
    }
}

type LoadList = Vec<(PartitionId, PartitionLoad)>;

/// Encodes a value that contains these loads. It needs format 4 only if one of them has [`PartitionLoad::answer_bytes`].
pub(super) fn encode_with_answers(value: &impl Serialize, loads: &[(PartitionId, PartitionLoad)]) -> Bytes {
    let format3 = codec::encode(value);
    let with_answers = loads.iter().filter(|(_, load)| load.answer_bytes > 0);
    let answer_bytes: BTreeMap<u64, u64> = with_answers.map(|(id, load)| (id.0, load.answer_bytes)).collect();
    if answer_bytes.is_empty() { format3 } else { codec::encode_message(&LoadsMessage { format3, answer_bytes }) }
}

/// Reads what [`encode_with_answers`] wrote. `loads_of` finds the loads in the value.
pub(super) fn decode_with_answers<T: DeserializeOwned>(
    what: &'static str,
    bytes: &[u8],
    loads_of: fn(&mut T) -> &mut LoadList,
) -> Result<T, DecodeError> {
    let Some(message) = codec::decode_message::<LoadsMessage>(what, bytes)? else { return codec::decode(what, bytes) };
    let mut value = codec::decode(what, &message.format3)?;
    for (id, load) in loads_of(&mut value) {
        load.answer_bytes = message.answer_bytes.get(&id.0).copied().unwrap_or(0);
    }
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_split_each_side_counts_as_half() {
        let (parent, child) = (PartitionId(1), PartitionId(2));
        let load = |n: u32| PartitionLoad { reads_per_s: n, ..PartitionLoad::default() };
        let mut loads = Loads([(parent, load(1_000))].into());
        loads.split(parent, child);
        assert_eq!((loads.of(parent), loads.of(child)), (load(500), load(500)));
        loads.update(&Loads([(parent, load(500))].into()), 2_000);
        assert_eq!(loads.of(parent), load(500), "the first report of a half is not averaged with the whole");
        loads.split(PartitionId(3), PartitionId(4));
        assert_eq!(loads.0.len(), 2, "nothing is known of p3, so nothing is divided");
    }

    #[test]
    fn reports_are_short_and_can_be_read_again() {
        let load = PartitionLoad {
            bytes: 64 << 20,
            rows: 500_000,
            reads_per_s: 1_200,
            writes_per_s: 90,
            ..Default::default()
        };
        let loads = Loads((1..=100).map(|id| (PartitionId(id * 977), load)).collect());
        let bytes = loads.encode();
        assert_eq!(Loads::decode(&bytes), Ok(loads));
        assert!(bytes.len() <= 100 * 16, "{} bytes", bytes.len());
        assert!(Loads::decode(&bytes[..bytes.len() - 1]).is_err());
    }

    #[test]
    fn only_a_report_with_answers_has_the_new_format() {
        for (answer_bytes, encoded) in [(0, "0301070500000000"), (9, "040a080301070500000000120408071009")] {
            let loads =
                Loads([(PartitionId(7), PartitionLoad { bytes: 5, answer_bytes, ..Default::default() })].into());
            assert_eq!(meridian_base::key::hex(&loads.encode()), encoded);
            assert_eq!(Loads::decode(&loads.encode()), Ok(loads));
        }
    }
}
