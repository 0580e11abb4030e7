//! Answers `meridian cluster verify`.

use super::AdminService;
use crate::{access::Sender, respond};
use meridian_base::{error::Error, key::NodeId};
use meridian_node::{self as node, Incident, Verified};
use meridian_placement::access::ALL;
use meridian_proto::v1;
use tonic::{Request, Response, Status};

impl AdminService {
    pub(super) async fn verify_cluster(
        &self,
        request: Request<v1::VerifyClusterRequest>,
    ) -> Result<Response<v1::VerifyClusterReply>, Status> {
        let v1::VerifyClusterRequest { run, repair } = *request.get_ref();
        if run == 0 {
            return respond(Err(Error::field("run", "must be a random number other than 0")));
        }
        let here = respond(self.node())?.into_inner();
        // The audit log gets one line for all requests of a run.
        let what = if repair && !here.knows_verify_run(run) { "repair damaged data" } else { "" };
        let verify = async {
            let nodes = Box::pin(node::verify_cluster(&here, run, repair)).await;
            Ok(v1::VerifyClusterReply { nodes: nodes.into_iter().map(|(id, verified)| to_pb(id, verified)).collect() })
        };
        self.0.audited(&Sender::of(&request), ALL, what, verify).await
    }
}

fn to_pb(id: NodeId, verified: Verified) -> v1::VerifiedNode {
    let Verified { is_done, done_bytes, due_bytes, replicas, incidents, unchecked, may_repair } = verified;
    let damage = incidents
        .into_iter()
        .map(|Incident { kind, what, is_repaired }| v1::Damage { kind, what, is_repaired })
        .collect();
    v1::VerifiedNode { node: id.0, is_done, done_bytes, due_bytes, replicas, damage, unchecked, may_repair }
}
