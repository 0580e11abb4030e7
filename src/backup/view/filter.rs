//! Stands between a router and the nodes, and answers for some positions itself: as if they had no rows and no changes. So
//! snapshots, scans and watches work on a part of a keyspace, in either layout.
//!
//! It also refuses answers of another generation than the map has. So the map tells of every recovery that an answer shows.

use super::queues::Queues;
use crate::{Nodes, manifest::generation};
use meridian_base::{
    error::{Error, ErrorKind},
    key::{Layout, NodeId, PartitionId, Span, Tokens},
};
use meridian_client::{Caller, Question, Routing, query, router::Outgoing};
use meridian_proto::{
    op::{self, Answer, Op},
    v1,
};
use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};

/// Longest wait for a newer map, after an answer of another generation.
const REFRESH_MAX: Duration = Duration::from_millis(300);

/// Positions for which no node is asked.
#[derive(Clone, Debug)]
pub(super) struct Skip {
    pub(super) keyspace: u64,
    pub(super) span: Span,
    /// Whether a difference removes the rows that lower layers have there.
    pub(super) clears: bool,
}

pub(super) struct Filter {
    pub(super) nodes: Nodes,
    skips: Mutex<Vec<Skip>>,
    queues: Queues,
}

/// The first part of a request: up to where skipped positions begin or end.
#[derive(PartialEq, Eq, Debug)]
struct Piece {
    keys: Span,
    tokens: Option<Tokens>,
    /// `Some` if it is skipped: as [`Skip::clears`].
    clears: Option<bool>,
}

impl Piece {
    /// `tokens` are given in a hashed keyspace.
    fn first<'a>(keys: Span, tokens: Option<Tokens>, skips: impl Iterator<Item = &'a Skip>) -> Self {
        let mut piece = Self { keys, tokens, clears: None };
        for skip in skips {
            let is_inside = if let Some(own) = &mut piece.tokens {
                let Some(both) = Tokens::of_span(&skip.span).and_then(|skipped| skipped.intersect(own)) else {
                    continue;
                };
                own.last = if both.first == own.first { both.last } else { both.first - 1 };
                both.first == own.first
            } else {
                let both = piece.keys.intersect(&skip.span);
                if both.is_empty() {
                    continue;
                }
                let is_inside = both.start == piece.keys.start;
                piece.keys.end = if is_inside { both.end } else { Some(both.start) };
                is_inside
            };
            if is_inside {
                piece.clears = piece.clears.max(Some(skip.clears));
            }
        }
        piece
    }

    /// The answer of a partition without rows.
    async fn empty_answer(&self, op: &Op) -> Answer {
        let tokens = self.tokens.as_ref().and_then(query::tokens_to_pb);
        let covered = Some(v1::Covered { range: Some(query::range_of_span(&self.keys)), tokens });
        match op {
            Op::Count(_) => Answer::Count(v1::CountReply { covered, ..Default::default() }),
            Op::Watch(op::Watch { query, .. }) => {
                let (seen, until) = (query.after.as_ref().map_or(0, |after| after.version), query.until);
                if query.after.is_some() && until <= seen {
                    sleep(Duration::from_millis(query.wait_ms.into())).await;
                }
                let resolved = seen.max(until);
                let position = Some(v1::ChangesPosition { version: resolved, key: None });
                let changes = Some(v1::Changes { changes: Vec::new(), position, resolved, until });
                Answer::Scan(v1::ScanReply { covered, changes, ..Default::default() })
            }
            _ => {
                let listed = covered.clone().filter(|_| self.clears == Some(true)).into_iter().collect();
                Answer::Scan(v1::ScanReply { covered, listed, ..Default::default() })
            }
        }
    }
}

const fn range_of(op: &mut Op) -> Option<&mut Option<v1::KeyRange>> {
    match op {
        Op::Scan(scan) => Some(&mut scan.range),
        Op::Count(count) => Some(&mut count.range),
        Op::Watch(watch) => Some(&mut watch.range),
        _ => None,
    }
}

impl Filter {
    pub(super) fn new(nodes: Nodes) -> Self {
        Self { nodes, skips: Mutex::default(), queues: Queues::default() }
    }

    pub(super) fn skips(&self) -> MutexGuard<'_, Vec<Skip>> {
        self.skips.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The skipped positions, for a snapshot. A node that takes it over does not pass this filter.
    pub(super) fn left_out(&self) -> Vec<v1::LeftOut> {
        let left_out = |Skip { keyspace, span, .. }: &Skip| v1::LeftOut {
            keyspace: *keyspace,
            start: span.start.clone(),
            end: span.end.clone(),
        };
        self.skips().iter().map(left_out).collect()
    }

    /// Limits a request to its first piece. `None`: nothing of its keyspace is skipped.
    fn limit(&self, route: &mut v1::Route, op: &mut Op) -> Option<Piece> {
        let (map, skips, range) = (self.nodes.map(), self.skips(), range_of(op)?);
        let partition = map.partition(PartitionId(route.partition))?;
        let own = || skips.iter().filter(|skip| skip.keyspace == partition.keyspace.0);
        own().next()?;
        let tokens = match map.keyspaces().get(&partition.keyspace)?.layout {
            Layout::Ordered => None,
            Layout::Hashed => Some(query::tokens_of_pb(route.tokens.as_ref())),
        };
        let piece = Piece::first(range.as_ref().map_or_else(Span::all, query::span_of_range), tokens, own());
        *range = Some(query::range_of_span(&piece.keys));
        route.tokens = piece.tokens.as_ref().and_then(query::tokens_to_pb);
        Some(piece)
    }

    /// Fails if the replica was given up in a recovery, or if its node knows of a recovery that the map lacks.
    async fn check_generation(&self, read: &v1::ReadInfo) -> Result<(), Error> {
        let map = self.nodes.map();
        let known = map.partition(PartitionId(read.partition)).map(|partition| generation(partition.epoch.members));
        let of_node = generation(read.epoch.unwrap_or_default().members);
        if known.is_none_or(|known| of_node <= known && known <= generation(read.applied_index)) {
            return Ok(());
        }
        let _late = timeout(REFRESH_MAX, self.nodes.link.refresh(map.version())).await;
        Err(Error::new(ErrorKind::TooStale, format!("partition p{} is being recovered", read.partition)))
    }
}

impl Caller for Filter {
    async fn call(&self, to: NodeId, question: Question<'_>, deadline: Instant) -> Result<v1::Reply, Error> {
        question.send_by(self, to, deadline).await
    }

    async fn send(&self, to: NodeId, request: Outgoing<'_>, deadline: Instant) -> Result<op::Reply, Error> {
        let (mut route, mut op) = (request.route, request.op.clone());
        if let Some(piece) = route.as_mut().and_then(|route| self.limit(route, &mut op))
            && piece.clears.is_some()
        {
            return Ok(op::Reply { id: 0, result: Some(piece.empty_answer(&op).await) });
        }
        let owed = matches!(op, Op::Scan(_)).then(|| self.queues.add(to));
        let reply = self.nodes.link.send(to, Outgoing { route, op: &op }, deadline).await?;
        if let Some(owed) = owed.filter(|_| matches!(reply.result, Some(Answer::Scan(_)))) {
            owed.arrive();
        }
        if let Some(Answer::Scan(page)) = &reply.result
            && let Some(read) = page.reads.first()
            && let Err(error) = self.check_generation(read).await
        {
            return Ok(op::Reply { result: Some(Answer::Error((&error).into())), ..reply });
        }
        Ok(reply)
    }

    fn routing(&self) -> &Routing {
        self.nodes.link.routing()
    }

    async fn refresh(&self, than: u64) {
        self.nodes.link.refresh(than).await;
    }

    fn round_trip(&self) -> Duration {
        self.nodes.link.round_trip()
    }

    fn prefer(&self) -> Option<NodeId> {
        self.queues.shortest()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_base::key::position_of_token;

    #[test]
    fn a_request_ends_where_skipped_positions_begin_or_end() {
        let span = |start: &'static str, end: &'static str| Span::new(start.into(), Some(end.into()));
        let skips = [(span("f", "m"), false), (span("h", "k"), true)];
        let skips = skips.map(|(span, clears)| Skip { keyspace: 1, span, clears });
        for (start, end, clears) in
            [("a", "f", None), ("f", "h", Some(false)), ("h", "k", Some(true)), ("m", "z", None)]
        {
            let expected = Piece { keys: span(start, end), tokens: None, clears };
            assert_eq!(Piece::first(span(start, "z"), None, skips.iter()), expected);
        }
        let span = Span::new(position_of_token(10), Some(position_of_token(20)));
        let skips = [Skip { keyspace: 1, span, clears: true }];
        for (first, last, clears) in [(0, 9, None), (15, 19, Some(true)), (20, 99, None)] {
            let expected = Piece { keys: Span::all(), tokens: Some(Tokens { first, last }), clears };
            assert_eq!(Piece::first(Span::all(), Some(Tokens { first, last: 99 }), skips.iter()), expected);
        }
    }
}
