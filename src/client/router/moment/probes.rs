//! Asks partitions about keys without reading their rows.
//!
//! A probe is the verify of a transaction. It needs only the right to read its keys. Its answer also has the time
//! of the partition.

use super::{
    Keys, Reading, Target,
    parts::{self, PartKeys, PartRead},
};
use crate::{
    progress::range::Coverage,
    query,
    router::{Router, caller::Caller, mismatched, time_of, transact::Place},
};
use bytes::Bytes;
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use meridian_base::{
    error::{Error, ErrorKind},
    key::{Layout, PartitionId, Span, Tokens, Version},
};
use meridian_map::Map;
use meridian_proto::{
    op,
    v1::{self, condition::Must},
};
use std::collections::BTreeMap;
use tokio::time::Instant;

/// Most probes that are under way for one read.
const WINDOW: usize = 64;
/// Most keys of a probe, so that the longest keys fit into the default limit of a batch.
const KEYS_MAX: usize = 256;

/// Checks that lie in one partition.
#[derive(Clone)]
pub(super) struct Probe {
    pub(super) checks: v1::TransactRequest,
    pub(super) pause: Option<op::PauseStep>,
}

impl Probe {
    fn new(checks: Vec<v1::RowCheck>, ranges: Vec<v1::RangeCheck>) -> Self {
        Self { checks: v1::TransactRequest { checks, ranges, ..Default::default() }, pause: None }
    }
}

/// What a partition has answered to a probe.
pub(super) struct Probed {
    /// Whether all checks hold, or the pause.
    pub(super) holds: bool,
    pub(super) time: Version,
    pub(super) read: v1::ReadInfo,
}

fn range_probe(target: &Target, covered: &Coverage, rows: u64, read_at: Version) -> Probe {
    let part =
        v1::Covered { range: Some(query::range_of_span(&covered.span)), tokens: query::tokens_to_pb(&covered.tokens) };
    let check = v1::RangeCheck { keyspace: target.name.clone(), part: Some(part), rows, read_at };
    Probe::new(Vec::new(), vec![check])
}

fn row_probes(target: &Target, rows: &[(Bytes, Option<Version>)], read_at: Version) -> Vec<Probe> {
    let check = |(key, version): &(Bytes, Option<Version>)| {
        let must = version.map_or(Must::Absent(true), Must::Version);
        let condition = Some(v1::Condition { must: Some(must) });
        v1::RowCheck { keyspace: target.name.clone(), key: key.clone(), condition, read_at }
    };
    rows.chunks(KEYS_MAX).map(|rows| Probe::new(rows.iter().map(check).collect(), Vec::new())).collect()
}

/// One probe for each partition of these keys. Whether it holds means nothing.
pub(super) fn probes_of_keys(map: &Map, target: &Target, keys: &Keys) -> Vec<Probe> {
    let id = target.keyspace.id;
    match (keys, target.keyspace.layout) {
        (Keys::Range(span), _) if span.is_empty() => Vec::new(),
        (Keys::Range(span), Layout::Ordered) => {
            let spans = map.overlapping(id, span).map(|partition| partition.span.intersect(span));
            spans.map(|span| range_probe(target, &Coverage { span, tokens: Tokens::ALL }, 0, 0)).collect()
        }
        (Keys::Range(span), Layout::Hashed) => {
            let shares = map.partitions_of(id).filter_map(|partition| Tokens::of_span(&partition.span));
            shares.map(|tokens| range_probe(target, &Coverage { span: Span::clone(span), tokens }, 0, 0)).collect()
        }
        (Keys::Rows(keys), _) => {
            let mut groups: BTreeMap<Option<PartitionId>, Vec<_>> = BTreeMap::new();
            for key in keys {
                groups.entry(target.keyspace.locate(map, key)).or_default().push((key.clone(), None));
            }
            groups.values().flat_map(|rows| row_probes(target, rows, 0)).collect()
        }
    }
}

/// How the answer to a probe shows that its part is unchanged.
#[derive(Clone, Copy)]
struct Proof {
    /// The time of the part. If the partition still has it, nothing has changed.
    time: Version,
    /// Whether the probe has the rows of the part, so that it holds exactly if they are unchanged.
    has_rows: bool,
}

/// The probes that verify a part.
fn probes_of_part(target: &Target, part: &PartRead, time: Version) -> Vec<(Probe, Proof)> {
    // In a check, 0 would stand for no time.
    let read_at = time.max(1);
    match &part.keys {
        PartKeys::Range(covered, _) if covered.span.is_empty() => Vec::new(),
        PartKeys::Range(covered, rows) => {
            // A replica would have to look at each of the rows.
            let rows = rows.filter(|rows| *rows <= query::TRANSACTION_RANGE_ROWS_MAX);
            let proof = Proof { time, has_rows: rows.is_some() };
            vec![(range_probe(target, covered, rows.unwrap_or(0), read_at), proof)]
        }
        PartKeys::Rows(rows) => {
            let proof = Proof { time, has_rows: true };
            row_probes(target, rows, read_at).into_iter().map(|probe| (probe, proof)).collect()
        }
    }
}

impl<C: Caller> Router<C> {
    /// Whether all parts held at one moment. They count as changed if one of their partitions was split since.
    pub(super) async fn are_unchanged(&self, reading: &dyn Reading, parts: &[PartRead]) -> Result<bool, Error> {
        let target = reading.target();
        let mut probes = Vec::new();
        for part in parts::to_verify(parts) {
            let Some(time) = part.time else { return Ok(false) };
            probes.extend(probes_of_part(&target, part, time));
        }

        let (probes, proofs): (Vec<Probe>, Vec<Proof>) = probes.into_iter().unzip();
        let options = v1::ReadOptions { consistency: target.level as i32, ..Default::default() };
        let answers = match self.probe_all(&target, probes, &options, &|| reading.deadline()).await {
            Err(error) if error.kind() == ErrorKind::CrossPartition => return Ok(false),
            answers => answers?,
        };

        let is_unchanged =
            |(answer, proof): (&Probed, &Proof)| answer.time == proof.time || proof.has_rows && answer.holds;
        Ok(answers.iter().zip(&proofs).all(is_unchanged))
    }

    /// Returns the answers in the order of the probes.
    ///
    /// # Errors
    /// Those of a read. `CROSS_PARTITION` if the keys of a probe no longer lie in one partition.
    pub(super) async fn probe_all(
        &self,
        target: &Target,
        probes: Vec<Probe>,
        options: &v1::ReadOptions,
        deadline: &(dyn Fn() -> Instant + Sync),
    ) -> Result<Vec<Probed>, Error> {
        let mut asked = Vec::with_capacity(probes.len());
        for probe in probes {
            asked.push(async move { self.probe(target, probe, options, deadline()).await }.boxed());
        }
        stream::iter(asked).buffered(WINDOW).try_collect().boxed().await
    }

    pub(super) async fn probe(
        &self,
        target: &Target,
        Probe { checks: request, pause }: Probe,
        options: &v1::ReadOptions,
        deadline: Instant,
    ) -> Result<Probed, Error> {
        let mut places: Vec<Place> =
            request.checks.iter().map(|check| Place::of_key(target.keyspace, &check.key)).collect();
        for range in &request.ranges {
            places.push(Place::of_range(target.keyspace, range.part.as_ref())?);
        }

        let keyspace = target.name.clone();
        let verify = op::Verify { keyspace, request, options: Some(options.clone()), pause: pause.map(Box::new) };
        let mut reply = self.verify_in_one(&places, verify, deadline).await?;
        let read = reply.reads.pop().ok_or_else(mismatched)?;
        Ok(Probed { holds: reply.applied, time: time_of(&read)?, read })
    }
}
