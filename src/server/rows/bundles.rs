//! Divides a message of a pipeline into bundles: the requests that are executed together.

use crate::port::{item_counts, kv_methods::too_many_items};
use bytes::Buf as _;
use meridian_base::error::Error;
use meridian_placement::Map;
use meridian_proto::{
    batch::{self, Part, Requests},
    op::{self, Op, Rows},
    plain,
};
use meridian_service::{
    collector::BUNDLE_ROWS,
    executor::{alike, short_range_rows},
    writes::across::is_across,
};
use meridian_telemetry::traces::{self, Span};
use prost::DecodeError;
use std::collections::BTreeMap;

/// A bundle for one partition takes no further scan once its scans ask for this many rows. Its answers then leave while they are in
/// the CPU's cache, and the client reads them while the node packs the next ones.
pub(super) const ROUTED_BUNDLE_ROWS: usize = 256;

/// A request is compared with this many bundles, the latest first, before it begins a new one.
const BUNDLES_LOOKED_AT_MAX: usize = 128;

/// A message is decoded in slices of about this many requests and items, because they take far more memory then.
const SLICE_ITEMS: usize = 8_192;

/// What is the same for all requests of a message.
#[derive(Clone, Copy)]
pub(super) struct Bundling<'a> {
    pub(super) message_bytes: usize,
    /// Most requests of a bundle.
    pub(super) bundle_max: usize,
    pub(super) batch_items_max: usize,
    pub(super) map: Option<&'a Map>,
    pub(super) spans: &'a ClientSpans,
}

/// The next requests of a message.
#[derive(Default)]
pub(super) struct MessageSlice {
    pub(super) bundles: Vec<Vec<op::Request>>,
    /// The ids of the requests that were not decoded, and why.
    pub(super) refused: Vec<(u64, Error)>,
    /// Whether the message may have more.
    pub(super) is_full: bool,
}

/// The spans of a client, by the ids of its requests.
pub(super) type ClientSpans = BTreeMap<u64, Span>;

/// The spans of the requests in a message that their client wants to have traced.
pub(super) fn client_spans(message: &Requests) -> ClientSpans {
    if !traces::is_installed() {
        return ClientSpans::new();
    }
    let traces = message.traces(SLICE_ITEMS).into_iter();
    traces
        .filter_map(|trace| Some((trace.id, Span::of_sampled_client(&trace.traceparent, &trace.tracestate)?)))
        .collect()
}

/// Whether the node finds the partition of this request for one row or a few.
fn is_short_and_unrouted(request: &op::Request) -> bool {
    let is_short = |op: &Op| op.key().is_some() && !op.waits_for_lock() || short_range_rows(op).is_some();
    request.route.is_none() && request.op.as_ref().is_some_and(is_short)
}

/// Whether this is a request that waits for changes or for a lock. It is always alone.
pub(super) fn is_watch(bundle: &[op::Request]) -> bool {
    matches!(bundle, [op::Request { op: Some(op), .. }] if matches!(op, Op::Watch(_)) || op.waits_for_lock())
}

/// The items in the lists of a request.
fn items_of(op: &Op) -> usize {
    match op.facts().rows {
        Rows::None | Rows::One(_) | Rows::Range(..) => 0,
        Rows::Many(keys) => keys.len(),
        Rows::Items(items) => items.len(),
        Rows::Keyspaces(names) => names.len(),
        Rows::Transaction(transaction) => {
            transaction.checks.len() + transaction.ranges.len() + transaction.writes.len()
        }
    }
}

/// Divides the next requests of a message into bundles, in the order of the first request of each. A
/// write to several partitions of the map stays alone, because it can wait for long. So does a request with a span.
///
/// # Errors
/// When a request cannot be read.
pub(super) fn next_slice(
    parts: &mut impl Iterator<Item = Result<Part, DecodeError>>,
    Bundling { message_bytes, bundle_max, batch_items_max, map, spans }: Bundling<'_>,
) -> Result<MessageSlice, DecodeError> {
    let mut bundles: Vec<Vec<op::Request>> = Vec::new();
    let mut refused = Vec::new();
    let mut items = 0;
    let mut alone = Vec::new();
    // The partition of each bundle, and the rows that its scans ask for.
    let mut loads: Vec<(Option<u64>, usize)> = Vec::new();
    while items < SLICE_ITEMS
        && let Some(part) = parts.next()
    {
        let part = part?;
        let bytes = part.remaining();
        items += 1;
        // A node receives a message in one piece. Requests and replies have their ids in the same field.
        if let Err(excess) = item_counts::check_pipelined(part.first_ref(), item_counts::row_items_max(batch_items_max))
        {
            refused.push((batch::reply_id(&part)?, too_many_items(excess, batch_items_max)));
            continue;
        }

        let request = plain::read_request(part)?;
        items += request.op.as_ref().map_or(0, items_of);
        if spans.contains_key(&request.id) || map.is_some_and(|map| is_across(map, &request)) {
            alone.push(vec![request]);
            continue;
        }
        let partition = request.route.map(|route| route.partition);
        let fits = |first: &op::Request| {
            alike(first, &request) || is_short_and_unrouted(first) && is_short_and_unrouted(&request)
        };
        let rows = request.op.as_ref().and_then(short_range_rows).unwrap_or(0);
        let rows_max = if partition.is_some() { ROUTED_BUNDLE_ROWS } else { BUNDLE_ROWS };
        let open = bundles.iter_mut().zip(&mut loads).rev().take(BUNDLES_LOOKED_AT_MAX);
        let mut open = open.filter(|(_, (of_bundle, asked))| *of_bundle == partition && *asked < rows_max);
        match open.find(|(bundle, _)| bundle.len() < bundle_max && fits(&bundle[0])) {
            Some((bundle, (_, asked))) => {
                bundle.push(request);
                *asked += rows;
            }
            None => {
                // Allocates once if all requests are alike and equally long. `bytes` is not 0 then, because a request
                // that can be bundled has an operation. With many bundles, each gets less.
                let room =
                    if fits(&request) { (message_bytes / bytes).min(bundle_max) / (1 + bundles.len()) } else { 1 };
                let mut bundle = Vec::with_capacity(room.min(rows_max.div_ceil(rows.max(1))));
                bundle.push(request);
                bundles.push(bundle);
                loads.push((partition, rows));
            }
        }
    }
    bundles.append(&mut alone);
    Ok(MessageSlice { bundles, refused, is_full: items >= SLICE_ITEMS })
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_proto::{
        batch::Batch,
        v1::{self, Consistency},
    };
    use meridian_service::collector::BUNDLE_MAX;

    fn request(id: u64, partition: u64, op: Op) -> op::Request {
        op::Request { id, deadline_ms: 0, route: Some(v1::Route { partition, tokens: None }), op: Some(op) }
    }

    fn bundles(requests: &[op::Request], spans: &ClientSpans) -> Vec<Vec<op::Request>> {
        let bundling =
            Bundling { message_bytes: 100, bundle_max: BUNDLE_MAX, batch_items_max: 1_000, map: None, spans };
        next_slice(&mut Batch::of(requests).parts(), bundling).unwrap().bundles
    }

    #[test]
    fn a_slice_ends_when_it_has_many_requests_or_items() {
        let batch = Op::BatchGet(v1::BatchGetRequest { keys: vec![Default::default(); 1_000], ..Default::default() });
        for (op, in_slice) in [(get(Consistency::Lease), SLICE_ITEMS), (batch, 9)] {
            let requests = vec![request(1, 1, op); in_slice + 1];
            assert_eq!(bundles(&requests, &ClientSpans::new()).concat().len(), in_slice);
        }
    }

    fn get(consistency: Consistency) -> Op {
        let options = v1::ReadOptions { consistency: consistency as i32, ..Default::default() };
        Op::Get(v1::GetRequest { options: Some(options), ..Default::default() })
    }

    #[test]
    fn a_bundle_holds_reads_with_the_same_options_or_writes_of_one_partition() {
        let put = || Op::Put(v1::PutRequest::default());
        let elsewhere = Op::Put(v1::PutRequest { keyspace: "other".into(), ..Default::default() });
        let requests = vec![
            request(1, 1, get(Consistency::Linearizable)),
            request(2, 2, get(Consistency::Linearizable)),
            request(3, 1, put()),
            request(4, 1, get(Consistency::Eventual)),
            request(5, 1, get(Consistency::Linearizable)),
            request(6, 1, Op::Delete(v1::DeleteRequest::default())),
            request(7, 1, elsewhere),
            request(8, 1, Op::Scan(v1::ScanRequest::default())),
            request(9, 1, Op::Scan(v1::ScanRequest::default())),
            op::Request { route: None, ..request(10, 1, put()) },
            op::Request { route: None, ..request(11, 1, put()) },
        ];
        let ids: Vec<Vec<u64>> = bundles(&requests, &ClientSpans::new())
            .iter()
            .map(|bundle| bundle.iter().map(|request| request.id).collect())
            .collect();
        let want: [&[u64]; 8] = [&[1, 5], &[2], &[3, 6], &[4], &[7], &[8], &[9], &[10, 11]];
        assert_eq!(ids, want);
    }

    #[test]
    fn traced_requests_and_waits_for_locks_stay_alone() {
        let options = Some(v1::ReadOptions { lock_waiter: 7, ..Default::default() });
        let wait = Op::Get(v1::GetRequest { options, ..Default::default() });
        let ops = [get(Consistency::Lease), wait.clone(), get(Consistency::Lease), wait, get(Consistency::Lease)];
        let requests: Vec<_> =
            (1..).zip(ops).map(|(id, op)| op::Request { route: None, ..request(id, 0, op) }).collect();
        let bundles = bundles(&requests, &[(3, Span::default())].into());
        let shapes: Vec<_> = bundles.iter().map(|bundle| (bundle[0].id, bundle.len(), is_watch(bundle))).collect();
        assert_eq!(shapes, [(1, 2, false), (2, 1, true), (4, 1, true), (3, 1, false)]);
    }

    #[test]
    fn bundles_are_bounded() {
        let requests: Vec<_> = (0..BUNDLE_MAX as u64 + 1).map(|id| request(id, 1, get(Consistency::Lease))).collect();
        let sizes: Vec<usize> = bundles(&requests, &ClientSpans::new()).iter().map(Vec::len).collect();
        assert_eq!(sizes, [BUNDLE_MAX, 1]);
    }

    #[test]
    fn short_scans_share_bundles_up_to_a_number_of_rows_and_counts_have_their_own() {
        let scan = |limit| Op::Scan(v1::ScanRequest { limit: Some(limit), ..Default::default() });
        let ops = [vec![scan(64); 6], vec![Op::Count(Default::default()); 3], vec![scan(257); 2]].concat();
        let requests: Vec<_> = (1..).zip(ops).map(|(id, op)| request(id, 1, op)).collect();
        let bundles = bundles(&requests, &ClientSpans::new());
        assert_eq!(bundles.iter().map(Vec::len).collect::<Vec<_>>(), [4, 2, 3, 1, 1]);
    }
}
