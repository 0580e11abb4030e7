//! How the nodes of a large cluster learn about nodes that are not their partners.
//!
//! The members of the placement driver are partners of all nodes. Each keeps a [`Board`] of what changes: the conditions of
//! nodes, leaders, the use of quotas, and leases that have ended. Every other node asks one member once a second. A member
//! needs no quorum for this. Without any member, a node knows only its partners, and its diagnosis says so.

use crate::{
    Node,
    limits::full::Full,
    peers::{
        board::{Board, LEASES_MAX, Topic},
        messages::{Cursor, News, NodeNews},
    },
};
use bytes::Bytes;
use meridian_base::{
    error::Hint,
    key::{NodeId, PartitionId},
};
use meridian_placement::{Map, diagnosis::Contact};
use meridian_transport::{
    Kind,
    endpoint::{Reply, Service},
};
use prost::Message as _;
use std::{sync::Weak, time::Duration};
use tokio::time::{Instant, sleep, sleep_until};

/// Pause between two questions of a node, and the longest wait for an answer that does not move.
const ASK_EVERY: Duration = Duration::from_secs(1);
/// Pause after a member has not answered.
const NEXT_MEMBER_AFTER: Duration = Duration::from_millis(250);
/// Most topics in one answer.
const TOPICS_MAX: usize = 2_048;
/// Differences of wall clocks are told in steps of this size, so that their jitter is no news.
const CLOCK_STEP_MS: i64 = 10_000;

/// Posts what has changed, if this node is in the placement driver. To be called with each ping.
pub(super) fn post(node: &Node, map: &Map) {
    let mut board = node.board.lock();
    if !node.is_large() || !map.is_in_driver(node.id()) {
        *board = None;
        return;
    }
    let board = board.get_or_insert_with(|| Board::new(meridian_env::random_u64()));
    board.labels.insert(node.id(), node.label.lock().clone());
    let clocks = node.time.wall_clocks();
    let median_ms = node.time.median_wall_ms().cast_signed() - node.clock.wall_ms().cast_signed();
    for id in map.nodes().keys().copied() {
        let silent_ms = match node.liveness.contact_of(id) {
            Contact::Heard => None,
            Contact::Silent { for_ms } => Some(for_ms),
            Contact::NotYet | Contact::Unwatched => continue,
        };
        let is_me = id == node.id();
        let mut condition = node.conditions.to_pass_on((!is_me).then_some(id), silent_ms.is_none());
        // All learn of silent nodes anyway. What remains are nodes that do not reach each other.
        condition.iter_mut().for_each(|told| told.keep_unheard(|other| node.liveness.is_alive(other)));
        let full = Full::number(if is_me { node.full() } else { node.liveness.full(id) });
        let ahead_ms =
            clocks.get(&id).copied().or_else(|| is_me.then_some(0)).map_or(0, |ms| ms.saturating_sub(median_ms));
        let (clock_ms, label) = (ahead_ms / CLOCK_STEP_MS * CLOCK_STEP_MS, board.labels.get(&id).cloned());
        board.post_node(NodeNews { node: id.0, silent_ms, full, clock_ms, condition, label });
    }
    board.post_leaders(node.routing.leader_table());
    board.post_quotas(node.quotas.totals());
}

/// Answers questions for news. Without a board it does not, and the caller asks another member.
pub(crate) struct NewsService(pub(crate) Weak<Node>);

impl Service for NewsService {
    fn handle(&self, from: NodeId, body: Bytes, reply: Reply) {
        let (Some(node), Ok(cursor)) = (self.0.upgrade(), Cursor::decode(body)) else { return };
        let board = node.board.lock();
        let Some(board) = &*board else { return };
        let (topics, cursor, has_more) = board.after(cursor, TOPICS_MAX);
        let mut news = News { cursor, has_more, ..News::default() };
        for topic in topics {
            match topic {
                Topic::Node(id) => news.nodes.extend(board.node(*id).cloned()),
                Topic::Leader(id) => {
                    news.leaders.extend(node.routing.leader(*id).into_iter().flat_map(|of| [id.0, of.node.0, of.term]));
                }
                Topic::Quota(name) => news.quotas.extend(node.quotas.sum_for(from, name)),
                Topic::EndedLease(lease) => news.ended_leases.push(*lease),
            }
        }
        reply.send(news.encode_to_vec().into());
    }
}

/// Asks for news for as long as the node runs.
pub(crate) async fn run(node: Weak<Node>) {
    let (mut cursor, mut failures) = (Cursor::default(), 0);
    loop {
        let Some(this) = node.upgrade() else { return };
        let members = if this.needs_news() { this.driver().members() } else { Vec::new() };
        // Each member serves an equal part of the nodes.
        let member = (this.id().0 as usize + failures).checked_rem(members.len()).map(|at| members[at].node);
        let answer = match member.filter(|member| this.liveness.may_answer(*member)) {
            Some(member) => {
                this.endpoint.call_while_moving(member, Kind::News, cursor.encode_to_vec().into(), ASK_EVERY).await.ok()
            }
            None => None,
        };
        let pause = if let Some(news) = answer.and_then(|answer| News::decode(answer).ok()) {
            let pause = if news.has_more { Duration::ZERO } else { ASK_EVERY };
            let next = news.cursor;
            // News of a quota that the map does not have yet are asked for again.
            if receive(&this, news) {
                cursor = next;
                pause
            } else {
                ASK_EVERY
            }
        } else {
            failures += usize::from(member.is_some());
            NEXT_MEMBER_AFTER
        };
        drop(this);
        sleep(pause).await;
    }
}

/// Returns whether this node could use all of the news.
fn receive(node: &Node, news: News) -> bool {
    node.liveness.hearsay.receive(news.nodes, !news.has_more);
    for [partition, leader, term] in news.leaders.as_chunks().0.iter().copied() {
        node.routing.learn(&Hint {
            partition: PartitionId(partition),
            leader: Some(NodeId(leader)),
            term,
            map_version: 0,
        });
    }
    tell_ended(node, node.id(), &news.ended_leases);
    node.quotas.receive_sums(news.cursor.board, &news.quotas)
}

pub(super) fn tell_ended(node: &Node, to: NodeId, leases: &[u64]) {
    if !leases.is_empty() {
        let _lost = node.endpoint.cast(to, Kind::LeasesEnded, leases.iter().flat_map(|id| id.to_be_bytes()).collect());
    }
}

/// Tells all nodes that these leases have ended, so that they remove the rows soon. If the message is lost, they find out
/// when the rows are due.
pub fn tell_leases_ended(node: &Node, leases: &[u64]) {
    if node.is_large() {
        let mut waiting = node.ended_leases.lock();
        let room = LEASES_MAX.saturating_sub(waiting.len());
        return waiting.extend(leases.iter().take(room));
    }
    for to in node.routing.map().nodes().values().filter(|to| to.standing.is_present()) {
        tell_ended(node, to.id, leases);
    }
}

/// Waits until the use of a new quota includes the rows that these other nodes lead, or until the deadline.
pub async fn wait_for_quota_use(node: &Node, others: &[NodeId], deadline: Instant) {
    if node.needs_news() {
        // The reports reach the member with the next pings, and its sums are in the news after that.
        return sleep_until(deadline.min(Instant::now() + 2 * ASK_EVERY)).await;
    }
    node.quotas.wait_until_counted(others, deadline).await;
}
