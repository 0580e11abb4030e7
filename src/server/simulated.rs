//! The server around a node of the simulation.
//!
//! The simulation starts its nodes itself, with disks, clocks and links between nodes that it can break. This gives such a node
//! the gRPC port of a real one, with all services behind it.

use crate::{KillSwitch, Process, Responder, Stage, StartError, listen_on, reserve, serve_grpc};
use meridian_env::{self as env, Scope};
use meridian_node::{config::NodeConfig, identity::Identity};
use meridian_transport::security::Security;
use std::{net::SocketAddr, sync::Arc};

/// Serves the clients of a running node at `address`, until the node's scope ends.
///
/// # Errors
/// The address is in use.
pub fn serve(
    scope: &Arc<Scope>,
    responder: Responder,
    cluster_id: &str,
    address: SocketAddr,
) -> Result<(), StartError> {
    let (port, address) = reserve("listen", address)?;
    let listener = listen_on("listen", port, address)?;

    let id = responder.node().id();
    let identity = Identity::new(id.to_string());
    let security = Arc::new(Security::new(None, false));
    let process = Arc::new(Process::new(NodeConfig::default(), address, identity, security, Arc::clone(scope)));
    process.forming.set_cluster(cluster_id);

    scope.enter(|| {
        // This transport stays idle, because the node has that of the simulation.
        let transport = process.transport(cluster_id, id);
        let running = process.start_tasks(cluster_id.to_owned(), responder, transport);
        process.running.store(Some(Arc::new(running)));

        process.lifecycle.begin(Stage::Serving);
        env::spawn(serve_grpc(process, listener, KillSwitch::default()));
    });
    Ok(())
}
