//! A node that reads its log tells the others how far it has come.
//!
//! It may send no pings yet, because it has not asked whether it may run (`resume`). Without these reports, the others would
//! take a long start for a failure, and give its replicas to other nodes.

use crate::Process;
use futures_util::future::join_all;
use meridian_base::{error::Error, key::NodeId};
use meridian_node::{REPORT_START_EVERY, Scale, identity::Identity};
use meridian_placement::{
    Map, Refusal,
    diagnosis::{Progress, Stage},
};
use meridian_proto::internal::{self as pb, internode_client::InternodeClient};
use std::{sync::Arc, time::Duration};
use tokio::time::{sleep, timeout};

/// How long a node may take to confirm a report.
const ANSWER_MAX: Duration = Duration::from_secs(2);

impl Process {
    /// Reports to the nodes that will get this one's pings, for as long as it reads its log. A quick start reports nothing.
    pub(super) async fn report_start(self: Arc<Self>, identity: Identity, map: Map) {
        let (Some(cluster_id), Some(me)) = (identity.cluster_id, identity.node) else { return };
        let process = self.start.as_ref().map_or(0, |start| start.process);
        let sender =
            pb::ReportStartRequest { cluster_id, uuid: identity.uuid, node: me.0, process, ..Default::default() };
        let scale = Scale::default();
        let is_large = map.node_count() > scale.all_ping_all_max;
        let ids = if is_large { map.partners_of(me, scale.neighbours) } else { map.nodes().keys().copied().collect() };
        let others =
            ids.into_iter().filter_map(|id| map.node(id)).filter(|node| node.id != me && node.standing.is_present());
        join_all(others.map(|other| self.report_to(&other.address, &sender))).await;
    }

    async fn report_to(&self, address: &str, sender: &pb::ReportStartRequest) {
        let mut client = None;
        loop {
            sleep(REPORT_START_EVERY).await;
            let Some(progress) = self.progress().filter(|progress| progress.stage == Stage::Log) else { return };
            let Progress { done_bytes, due_bytes, left_ms, still_ms, .. } = progress;
            if client.is_none() {
                client = self.channel(address).await.ok().map(InternodeClient::new);
            }
            let Some(connected) = &mut client else { continue };
            let report = pb::ReportStartRequest { done_bytes, due_bytes, left_ms, still_ms, ..sender.clone() };
            // The other node may be away. The start does not depend on it.
            let _ignored = timeout(ANSWER_MAX, connected.report_start(report)).await;
        }
    }

    /// Takes the report of another node.
    pub(crate) fn receive_start(&self, report: pb::ReportStartRequest) -> Result<pb::ReportStartReply, Error> {
        let running = self.running_or_held()?;
        let pb::ReportStartRequest { done_bytes, due_bytes, left_ms, still_ms, .. } = report;
        if report.cluster_id != running.cluster_id {
            return Err(Refusal::ClusterMismatch { ours: running.cluster_id.clone(), theirs: report.cluster_id }.into());
        }
        let node = running.responder.node();
        let id = NodeId(report.node);
        // A node that was given up or replaced is refused when it has read its log. Nobody waits for that.
        let is_awaited = |known: &meridian_placement::Node| {
            known.uuid == report.uuid && known.standing.is_present() && !known.ephemeral
        };
        if node.routing().map().node(id).is_some_and(is_awaited) {
            node.note_start(
                id,
                report.process,
                Progress { stage: Stage::Log, done_bytes, due_bytes, left_ms, still_ms },
            );
        }
        Ok(pb::ReportStartReply {})
    }
}
