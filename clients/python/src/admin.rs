//! The commands that manage a cluster.
//!
//! Requests and answers are messages of the gRPC API, so a new command is one line in [`admin`].

use crate::{
    client::{Call, Core},
    errors::value_error,
    messages::{Message, message},
};
use meridian::{client::Admin, proto::v1};
use pyo3::{prelude::*, types::PyDict};

/// The commands that change nothing, so that their errors have no outcome.
const READS: &[&str] = &[
    "status",
    "nodes",
    "users",
    "keyspaces",
    "keyspace",
    "dropped_keyspaces",
    "quotas",
    "partitions",
    "explain_partition",
    "diagnose",
];

/// A command that has begun.
struct Command<'a> {
    core: &'a Core,
    py: Python<'a>,
    call: Call,
}

/// Runs a command whose answer is the message `$reply`, or a list of such messages.
macro_rules! command {
    ($command:expr, |$admin:ident| $call:expr => $reply:literal) => {
        $command.core.run($command.py, $command.call, move |client, deadline| async move {
            let $admin: Admin = client.admin().within(deadline.left());
            Ok(Message($reply, $call.await?))
        })
    };
    ($command:expr, |$admin:ident| $call:expr => [$reply:literal]) => {
        $command.core.run($command.py, $command.call, move |client, deadline| async move {
            let $admin: Admin = client.admin().within(deadline.left());
            Ok($call.await?.into_iter().map(|item| Message($reply, item)).collect::<Vec<_>>())
        })
    };
    ($command:expr, |$admin:ident| $call:expr) => {
        $command.core.run($command.py, $command.call, move |client, deadline| async move {
            let $admin: Admin = client.admin().within(deadline.left());
            $call.await
        })
    };
}

/// Runs the command `name` with the fields of its request.
#[pyfunction]
pub(crate) fn admin(core: &Bound<'_, Core>, name: &str, fields: &Bound<'_, PyDict>) -> PyResult<Py<PyAny>> {
    let command = Command { core: core.get(), py: core.py(), call: Call::command(!READS.contains(&name)) };
    match name {
        "init" => {
            let v1::InitRequest { replicas, .. } = message("InitRequest", fields)?;
            command!(command, |admin| admin.init(replicas) => "InitReply")
        }
        "status" => command!(command, |admin| admin.status() => "ClusterStatusReply"),
        "nodes" => command!(command, |admin| admin.nodes() => ["NodeStatus"]),
        "set_node_standing" => {
            let request: v1::SetNodeStandingRequest = message("SetNodeStandingRequest", fields)?;
            let (node, standing, dry_run) = (request.node, request.standing(), request.dry_run);
            command!(command, |admin| admin.set_node_standing(node, standing, dry_run) => "SetNodeStandingReply")
        }
        "replace_node" => {
            let v1::ReplaceNodeRequest { node, dry_run } = message("ReplaceNodeRequest", fields)?;
            command!(command, |admin| admin.replace_node(node, dry_run) => "ReplaceNodeReply")
        }
        "raise_feature_level" => {
            let v1::RaiseFeatureLevelRequest { dry_run } = message("RaiseFeatureLevelRequest", fields)?;
            command!(command, |admin| admin.raise_feature_level(dry_run) => "RaiseFeatureLevelReply")
        }
        "users" => command!(command, |admin| admin.users() => ["User"]),
        "set_user" => {
            let request = message("SetUserRequest", fields)?;
            command!(command, |admin| admin.set_user(request) => "SetUserReply")
        }
        "require_tls" => {
            let v1::RequireTlsRequest { anyway } = message("RequireTlsRequest", fields)?;
            command!(command, |admin| admin.require_tls(anyway))
        }
        _ => keyspace_command(command, name, fields),
    }
}

fn keyspace_command(command: Command<'_>, name: &str, fields: &Bound<'_, PyDict>) -> PyResult<Py<PyAny>> {
    match name {
        "create_keyspace" => {
            let request = message("CreateKeyspaceRequest", fields)?;
            command!(command, |admin| admin.create_keyspace(request) => "CreateKeyspaceReply")
        }
        "keyspaces" => command!(command, |admin| admin.keyspaces() => ["Keyspace"]),
        "keyspace" => {
            let v1::GetKeyspaceRequest { name } = message("GetKeyspaceRequest", fields)?;
            command!(command, |admin| admin.keyspace(&name) => "GetKeyspaceReply")
        }
        "alter_keyspace" => {
            let request = message("AlterKeyspaceRequest", fields)?;
            command!(command, |admin| admin.alter_keyspace(request) => "AlterKeyspaceReply")
        }
        "set_replicas" => {
            let v1::SetReplicasRequest { name, replicas } = message("SetReplicasRequest", fields)?;
            command!(command, |admin| admin.set_replicas(&name, replicas) => "SetReplicasReply")
        }
        "set_leader_zones" => {
            let v1::SetLeaderZonesRequest { name, leaders_in } = message("SetLeaderZonesRequest", fields)?;
            command!(command, |admin| admin.set_leader_zones(&name, &leaders_in) => "SetLeaderZonesReply")
        }
        "purge_keyspace" => {
            let request = message("PurgeKeyspaceRequest", fields)?;
            command!(command, |admin| admin.purge_keyspace_with(request))
        }
        "drop_keyspace" => {
            let request = message("DropKeyspaceRequest", fields)?;
            command!(command, |admin| async { admin.drop_keyspace_with(request).await.map(|reply| reply.dropped) })
        }
        "restore_keyspace" => {
            let v1::RestoreKeyspaceRequest { name, new_name } = message("RestoreKeyspaceRequest", fields)?;
            command!(command, |admin| admin.restore_keyspace(&name, &new_name) => "Keyspace")
        }
        "dropped_keyspaces" => command!(command, |admin| admin.dropped_keyspaces() => ["DroppedKeyspace"]),
        "set_quota" => {
            let request = message("SetQuotaRequest", fields)?;
            command!(command, |admin| admin.set_quota(request) => "Quota")
        }
        "quotas" => command!(command, |admin| admin.quotas() => ["Quota"]),
        _ => partition_command(command, name, fields),
    }
}

fn partition_command(command: Command<'_>, name: &str, fields: &Bound<'_, PyDict>) -> PyResult<Py<PyAny>> {
    match name {
        "partitions" => {
            let v1::ListPartitionsRequest { keyspace, .. } = message("ListPartitionsRequest", fields)?;
            command!(command, |admin| admin.partitions(&keyspace) => "ListPartitionsReply")
        }
        "split_partition" => {
            let request = message("SplitPartitionRequest", fields)?;
            command!(command, |admin| admin.split_partition(request) => "SplitPartitionReply")
        }
        "merge_partition" => {
            let v1::MergePartitionRequest { partition, with } = message("MergePartitionRequest", fields)?;
            command!(command, |admin| admin.merge_partition(partition, with) => "MergePartitionReply")
        }
        "recover_partition" => {
            let request = message("RecoverPartitionRequest", fields)?;
            command!(command, |admin| admin.recover_partition(request) => "RecoverPartitionReply")
        }
        "explain_partition" => {
            let v1::ExplainPartitionRequest { partition } = message("ExplainPartitionRequest", fields)?;
            command!(command, |admin| admin.explain_partition(partition) => "ExplainPartitionReply")
        }
        "diagnose" => {
            let v1::DiagnoseRequest { if_lost } = message("DiagnoseRequest", fields)?;
            command!(command, |admin| admin.diagnose(&if_lost) => "DiagnoseReply")
        }
        _ => Err(value_error(format!("there is no command {name}"))),
    }
}
