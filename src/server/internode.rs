//! Answers other nodes: the internal gRPC service, and the connections that carry frames.

use super::{
    Process, from_memory,
    port::{methods::methods, newcomers::Newcomer},
    respond,
};
use meridian_base::{
    error::{Error, ErrorKind},
    feature::Level,
    key::{NodeId, PartitionId},
};
use meridian_node::{Node, Partition};
use meridian_placement::{Refusal, RegisterNode};
use meridian_proto::{internal as pb, status_of};
use meridian_transport::{PROTOCOL_VERSION, starts::Start, tcp};
use pb::internode_server::Internode;
use std::{sync::Arc, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::Instant,
};
use tonic::{Request, Response, Status};

/// How long a process that joins waits for the placement driver.
const JOIN_DEADLINE: Duration = Duration::from_secs(5);
/// How long it may take to answer the call back. That needs three round trips with TLS, and a new node may be far away.
const CALL_BACK_MAX: Duration = Duration::from_secs(4);

/// Receives the frames of another node until the connection ends.
pub(super) async fn take_frames(process: &Process, stream: impl AsyncRead + AsyncWrite + Unpin, newcomer: &Newcomer) {
    let taken = async {
        match process.running_or_held() {
            Ok(running) => running.frames.serve(stream, || newcomer.recognize()).await,
            Err(error) => tcp::refuse(stream, &error).await,
        }
    };
    tokio::select! {
        biased;
        () = taken => {}
        _ = newcomer.expired() => {}
    }
}

/// The service.
#[derive(Clone)]
pub(crate) struct InternodeService(pub(crate) Arc<Process>);

impl InternodeService {
    async fn admit(&self, request: pb::JoinRequest) -> Result<pb::JoinReply, Error> {
        if request.protocol_version != PROTOCOL_VERSION {
            let message = format!(
                "the caller speaks wire version {}, this node {PROTOCOL_VERSION}; run the same release on every node",
                request.protocol_version
            );
            return Err(Error::new(ErrorKind::VersionMismatch, message));
        }
        let running = self.0.running_for(Level::from_number(request.feature_level))?;
        if !request.cluster_id.is_empty() && request.cluster_id != running.cluster_id {
            let (ours, theirs) = (running.cluster_id.clone(), request.cluster_id);
            return Err(Refusal::ClusterMismatch { ours, theirs }.into());
        }
        let node = running.responder.node();
        node.feature_level().admit(&request.address, Level::from_number(request.feature_level))?;
        if request.node != 0 && request.cluster_id == running.cluster_id {
            // A process that is refused here must not change the address of the node.
            let start = request.start.clone().map(Start::from).unwrap_or_default();
            self.0.check_identity(NodeId(request.node), &request.uuid, &start, !request.ephemeral).await?;
        }
        call_back(&self.0, node, &request).await?;
        let address = request.address.clone();
        if request.node == 0 {
            self.0.forming.wait_for_turn(&address).await;
        }
        let process = RegisterNode {
            cluster_id: request.cluster_id,
            uuid: request.uuid,
            address: request.address,
            zone: request.zone,
            weight_milli: (request.weight * 1_000.0).round() as u32,
            previous: (request.node != 0).then_some(NodeId(request.node)),
            ephemeral: request.ephemeral,
        };
        let (id, map) = node.admit(process, Instant::now() + JOIN_DEADLINE).await?;
        self.0.forming.note_joined(&address);
        Ok(pb::JoinReply {
            cluster_id: map.cluster_id().to_owned(),
            node: id.0,
            map: map.encode(),
            names: self.0.names.all(),
        })
    }
}

/// Checks that the process that wants to join answers at its address, unless the map has it there already.
async fn call_back(process: &Process, node: &Node, request: &pb::JoinRequest) -> Result<(), Error> {
    let pb::JoinRequest { uuid, address, .. } = request;
    let map = node.routing().map();
    let member_there = |uuid: &str| map.nodes().values().find(|known| known.uuid == uuid && known.address == *address);
    if member_there(uuid).is_some() {
        return Ok(());
    }
    meridian_placement::limits::check_address(address)?;
    let cause = match process.identify_within(address, CALL_BACK_MAX).await {
        Ok(there) if there.uuid == *uuid => return Ok(()),
        Ok(there) => match member_there(&there.uuid).filter(|owner| owner.standing.is_present()) {
            Some(owner) => {
                let message =
                    format!("{} runs at {address}; give this node an address of its own in `advertise`", owner.id);
                return Err(Error::new(ErrorKind::IdentityMismatch, message).with("node", owner.id));
            }
            None => format!("{address}: another process answers there"),
        },
        Err(error) => error.message.into_owned(),
    };
    let message = format!("the cluster cannot call the node back ({cause}); check its `advertise` and its firewall");
    if process.waiting.is_news("call back", &message) {
        tracing::warn!("a node is not admitted: {message}");
    }
    Err(Error::new(ErrorKind::NodeNeeded, message))
}

impl InternodeService {
    async fn join(&self, request: Request<pb::JoinRequest>) -> Result<Response<pb::JoinReply>, Status> {
        respond(self.admit(request.into_inner()).await)
    }

    async fn resume(&self, request: Request<pb::ResumeRequest>) -> Result<Response<pb::ResumeReply>, Status> {
        respond(self.0.may_resume(request.into_inner()).await)
    }

    async fn report_start(
        &self,
        request: Request<pb::ReportStartRequest>,
    ) -> Result<Response<pb::ReportStartReply>, Status> {
        respond(self.0.receive_start(request.into_inner()))
    }

    async fn reserve(&self, request: Request<pb::ReserveRequest>) -> Result<Response<pb::ReserveReply>, Status> {
        let reply = self.0.forming.answer(request.get_ref(), Instant::now());
        Ok(Response::new(pb::ReserveReply { advertised: self.0.advertised.clone(), ..reply }))
    }

    async fn digests(&self, _request: Request<pb::DigestsRequest>) -> Result<Response<pb::DigestsReply>, Status> {
        let running = self.0.running().map_err(|error| status_of(&error))?;
        let digest = |partition: &Arc<Partition>| {
            let (applied, digest) = partition.group().read(|machine, at| (at.index, machine.store().digest()));
            pb::ReplicaDigest { partition: partition.id.0, applied, digest }
        };
        let replicas = running.responder.node().partitions().iter().map(digest).collect();
        Ok(Response::new(pb::DigestsReply { replicas }))
    }

    async fn list_replicas(
        &self,
        _request: Request<pb::ListReplicasRequest>,
    ) -> Result<Response<pb::ListReplicasReply>, Status> {
        respond(self.0.running().map(|running| from_memory::list(running.responder.node())))
    }

    async fn copy_replica(
        &self,
        request: Request<pb::CopyReplicaRequest>,
    ) -> Result<Response<from_memory::Chunks>, Status> {
        let running = self.0.running().map_err(|error| status_of(&error))?;
        respond(from_memory::chunks(running.responder.node(), PartitionId(request.get_ref().partition)).await)
    }

    async fn plain_clients(
        &self,
        _request: Request<pb::PlainClientsRequest>,
    ) -> Result<Response<pb::PlainClientsReply>, Status> {
        let addresses = self.0.security.plain_clients().iter().map(ToString::to_string).collect();
        Ok(Response::new(pb::PlainClientsReply { addresses }))
    }
}

impl Internode for InternodeService {
    type CopyReplicaStream = from_memory::Chunks;

    methods! { InternodeService:
        join(pb::JoinRequest) -> pb::JoinReply,
        resume(pb::ResumeRequest) -> pb::ResumeReply,
        report_start(pb::ReportStartRequest) -> pb::ReportStartReply,
        reserve(pb::ReserveRequest) -> pb::ReserveReply,
        digests(pb::DigestsRequest) -> pb::DigestsReply,
        list_replicas(pb::ListReplicasRequest) -> pb::ListReplicasReply,
        copy_replica(pb::CopyReplicaRequest) -> from_memory::Chunks,
        plain_clients(pb::PlainClientsRequest) -> pb::PlainClientsReply,
    }
}
