//! Sends the pings of a node, with its clocks and its condition, and receives those of others.
//!
//! In a small cluster, each node pings all others. In a [large](Node::is_large) one it pings those that it watches or that
//! ask for pings ([`crate::peers::watched`]), and learns of the others by [`news`].

use super::news;
use crate::{Node, limits::full::Full, peers::messages::Beat};
use bytes::Bytes;
use meridian_base::key::NodeId;
use meridian_placement::Map;
use meridian_transport::{
    Kind,
    endpoint::{Reply, Service},
};
use prost::Message as _;
use std::{
    collections::BTreeSet,
    sync::{Weak, atomic::Ordering},
};

/// The nodes that this one keeps in contact with.
#[derive(Default)]
pub(super) struct Partners {
    map_version: u64,
    is_large: bool,
    pub(super) nodes: BTreeSet<NodeId>,
}

impl Partners {
    /// Brings them up to date with the map.
    pub(super) fn follow(&mut self, node: &Node, map: &Map) {
        if std::mem::replace(&mut self.map_version, map.version()) != map.version() {
            self.is_large = map.node_count() > node.scale.all_ping_all_max;
            let all = map.nodes().values().filter(|other| other.standing.is_present() && other.id != node.id());
            self.nodes = if self.is_large {
                map.partners_of(node.id(), node.scale.neighbours).into_iter().collect()
            } else {
                all.map(|other| other.id).collect()
            };
        }
        node.liveness.set_partners(&self.nodes, self.is_large);
        node.is_large.store(self.is_large, Ordering::Release);
    }
}

/// Pings once. `quotas` is the report of their use. If a ping is lost, the next one comes soon.
pub(super) fn send(node: &Node, map: &Map, quotas: &[u8]) {
    if let Some(disk) = &node.disk {
        node.conditions.update(|own| own.log_next_frame = disk.log_end.get().next_frame);
    }

    let notice = || [&*node.time.notice(), &*node.conditions.encode()].concat();
    if !node.is_large() {
        let listeners = node.listeners(map);
        node.liveness.ping(listeners.iter().copied(), node.full());
        let notice = Bytes::from([&*notice(), quotas].concat());
        for to in listeners {
            let _lost = node.endpoint.cast(to, Kind::Clock, notice.clone());
        }
        return;
    }
    node.liveness.ping([], None);
    let beat = Beat { full: Full::number(node.full()), notice: notice().into(), ..Beat::default() };
    let (label, ended_leases) = (Some(node.label.lock().clone()), std::mem::take(&mut *node.ended_leases.lock()));
    note_ended(node, &ended_leases);
    let report = Beat { notice: [&beat.notice, quotas].concat().into(), label, ended_leases, ..beat.clone() };
    let encode =
        |beat: Beat| [false, true].map(|wants_pings| Bytes::from(Beat { wants_pings, ..beat.clone() }.encode_to_vec()));
    let bodies = [encode(beat), encode(report)];
    for (to, wants_pings) in node.liveness.listeners() {
        let body = &bodies[usize::from(map.is_in_driver(to))][usize::from(wants_pings)];
        let _lost = node.endpoint.cast(to, Kind::Beat, body.clone());
    }
}

fn note_ended(node: &Node, leases: &[u64]) {
    news::tell_ended(node, node.id(), leases);
    if let Some(board) = &mut *node.board.lock() {
        leases.iter().for_each(|lease| board.post_ended_lease(*lease));
    }
}

/// Receives the frames of [`Kind::Clock`] or of [`Kind::Beat`].
pub(crate) struct NoticeService(pub(crate) Weak<Node>, pub(crate) Kind);

impl Service for NoticeService {
    fn handle(&self, from: NodeId, mut notice: Bytes, _reply: Reply) {
        let Some(node) = self.0.upgrade() else { return };
        if self.1 == Kind::Beat {
            let Ok(beat) = Beat::decode(notice)
                .inspect_err(|error| tracing::error!(%from, %error, "a ping cannot be decoded; it is ignored"))
            else {
                return;
            };
            node.liveness.receive_beat(from, Full::of_number(beat.full), beat.wants_pings);
            if let Some((board, label)) = node.board.lock().as_mut().zip(beat.label) {
                board.labels.insert(from, label);
            }
            note_ended(&node, &beat.ended_leases);
            notice = beat.notice;
        }
        let condition = node.time.receive(from, &notice);
        node.conditions.receive(from, condition);
        let allowance = node.conditions.told_by(from, |told| told.write_allowance).flatten();
        node.admission.memory.renew_allowance(from, allowance);
        node.quotas.receive(from, condition);

        let log_next_frame = node.conditions.told_by(from, |told| told.log_next_frame);
        if let Some((disk, next_frame)) = node.disk.as_ref().zip(log_next_frame) {
            disk.starts.note_log(from, next_frame);
        }
    }
}
