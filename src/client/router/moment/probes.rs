//! Asks partitions about keys without reading their rows.
//!
//! A probe is the verify of a transaction. It needs only the right to read its keys. Its answer also has the time
//! of the partition.

use super::{
    Keys, Reading, Target,
    parts::{PartKeys, PartRead},
};
use crate::{
    progress::range::Coverage,
    query,
    router::{KeyspaceInfo, Router, caller::Caller, mismatched, time_of, transact::Place},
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
    keyspace: KeyspaceInfo,
    name: String,
    checks: v1::TransactRequest,
    pause: Option<op::PauseStep>,
}

impl Probe {
    fn new(keyspace: KeyspaceInfo, name: &str, checks: v1::TransactRequest) -> Self {
        Self { keyspace, name: name.to_owned(), checks, pause: None }
    }

    /// The same checks, as a step of a pause.
    pub(super) fn with_pause(&self, step: op::PauseStep) -> Self {
        Self { pause: Some(step), ..self.clone() }
    }
}

/// What a partition has answered to a probe.
pub(super) struct Probed {
    /// Whether all checks hold, or the pause.
    pub(super) holds: bool,
    pub(super) time: Version,
    pub(super) read: v1::ReadInfo,
}

pub(super) fn range_probe(
    keyspace: KeyspaceInfo,
    name: &str,
    covered: &Coverage,
    rows: u64,
    read_at: Version,
) -> Probe {
    let part =
        v1::Covered { range: Some(query::range_of_span(&covered.span)), tokens: query::tokens_to_pb(&covered.tokens) };
    let check = v1::RangeCheck { keyspace: name.to_owned(), part: Some(part), rows, read_at };
    Probe::new(keyspace, name, v1::TransactRequest { ranges: vec![check], ..Default::default() })
}

fn row_probes(target: &Target, rows: &[(Bytes, Option<Version>)], read_at: Version) -> Vec<Probe> {
    let check = |(key, version): &(Bytes, Option<Version>)| {
        let must = version.map_or(Must::Absent(true), Must::Version);
        let condition = Some(v1::Condition { must: Some(must) });
        v1::RowCheck { keyspace: target.name.clone(), key: key.clone(), condition, read_at }
    };
    let request = |rows: &[_]| v1::TransactRequest { checks: rows.iter().map(check).collect(), ..Default::default() };
    rows.chunks(KEYS_MAX).map(|rows| Probe::new(target.keyspace, &target.name, request(rows))).collect()
}

/// One probe for each partition of these keys. Whether it holds means nothing.
pub(super) fn probes_of_keys(map: &Map, target: &Target, keys: &Keys) -> Vec<Probe> {
    let id = target.keyspace.id;
    let probe = |span, tokens| range_probe(target.keyspace, &target.name, &Coverage { span, tokens }, 0, 0);
    match (keys, target.keyspace.layout) {
        (Keys::Range(span), _) if span.is_empty() => Vec::new(),
        (Keys::Range(span), Layout::Ordered) => {
            let spans = map.overlapping(id, span).map(|partition| partition.span.intersect(span));
            spans.map(|span| probe(span, Tokens::ALL)).collect()
        }
        (Keys::Range(span), Layout::Hashed) => {
            let shares = map.partitions_of(id).filter_map(|partition| Tokens::of_span(&partition.span));
            shares.map(|tokens| probe(Span::clone(span), tokens)).collect()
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
            vec![(range_probe(target.keyspace, &target.name, covered, rows.unwrap_or(0), read_at), proof)]
        }
        PartKeys::Rows(rows) => {
            let proof = Proof { time, has_rows: true };
            row_probes(target, rows, read_at).into_iter().map(|probe| (probe, proof)).collect()
        }
    }
}

impl<C: Caller> Router<C> {
    /// Whether parts that were read before the time `at` was chosen have the rows of that time.
    pub(in crate::router) async fn are_of_time(
        &self,
        reading: &dyn Reading,
        parts: &[PartRead],
        at: Version,
    ) -> Result<bool, Error> {
        let earlier: Vec<PartRead> = parts.iter().filter(|part| part.time != Some(at)).cloned().collect();
        self.are_unchanged(reading, &earlier).await
    }

    /// Whether all these parts still hold. They count as changed if one of their partitions was split since.
    pub(super) async fn are_unchanged(&self, reading: &dyn Reading, parts: &[PartRead]) -> Result<bool, Error> {
        let target = reading.target();
        let mut probes = Vec::new();
        for part in parts {
            let Some(time) = part.time else { return Ok(false) };
            probes.extend(probes_of_part(&target, part, time));
        }

        let (probes, proofs): (Vec<Probe>, Vec<Proof>) = probes.into_iter().unzip();
        let options = v1::ReadOptions { consistency: target.level as i32, ..Default::default() };
        let answers = match self.probe_all(probes, &options, &|| reading.deadline()).await {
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
        probes: Vec<Probe>,
        options: &v1::ReadOptions,
        deadline: &(dyn Fn() -> Instant + Sync),
    ) -> Result<Vec<Probed>, Error> {
        let mut asked = Vec::with_capacity(probes.len());
        for probe in probes {
            asked.push(async move { self.probe(probe, options, deadline()).await }.boxed());
        }
        stream::iter(asked).buffered(WINDOW).try_collect().boxed().await
    }

    pub(super) async fn probe(
        &self,
        Probe { keyspace, name, checks: request, pause }: Probe,
        options: &v1::ReadOptions,
        deadline: Instant,
    ) -> Result<Probed, Error> {
        let mut places: Vec<Place> = request.checks.iter().map(|check| Place::of_key(keyspace, &check.key)).collect();
        for range in &request.ranges {
            places.push(Place::of_range(keyspace, range.part.as_ref())?);
        }

        let verify = op::Verify { keyspace: name, request, options: Some(options.clone()), pause: pause.map(Box::new) };
        let mut reply = self.verify_in_one(&places, verify, deadline).await?;
        let read = reply.reads.pop().ok_or_else(mismatched)?;
        Ok(Probed { holds: reply.applied, time: time_of(&read)?, read })
    }
}
