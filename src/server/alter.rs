//! The method `Admin.AlterKeyspace`: changes how long a keyspace remembers replaced rows.

use super::{Process, executor::keyspace_unknown, topology::keyspace_to_pb};
use meridian_base::{error::Error, feature::Level};
use meridian_placement::{Command, limits::HISTORY_MS_MAX};
use meridian_proto::{op::Op, v1};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How long the answer waits until the change has taken effect.
const IN_EFFECT_MAX: Duration = Duration::from_secs(3);

pub(super) async fn alter(
    process: &Process,
    request: v1::AlterKeyspaceRequest,
    deadline: Instant,
) -> Result<v1::AlterKeyspaceReply, Error> {
    let running = process.running()?;
    let (node, name) = (running.responder.node(), request.name);
    let history_ms = request.history_ms.ok_or_else(|| Error::field("history_ms", "the request changes nothing"))?;
    if history_ms > HISTORY_MS_MAX {
        return Err(Error::field("history_ms", "the longest history is one day: make backups to go further back"));
    }
    node.feature_level().require(Level::THIRD, "the history of a keyspace")?;
    let found = node.routing().map().keyspace_by_name(&name).filter(|keyspace| !keyspace.is_internal()).cloned();
    let keyspace = found.ok_or_else(|| keyspace_unknown(&name))?;
    node.driver().execute(&Command::SetHistory { keyspace: keyspace.id, history_ms }, deadline).await?;
    let until = deadline.min(Instant::now() + IN_EFFECT_MAX);
    let in_map = async {
        while let map = node.routing().map()
            && map.history_ms(keyspace.id) != history_ms
        {
            node.routing().newer_than(map.version()).await;
        }
    };
    let _late = timeout_at(until, in_map).await;
    if history_ms > 0 {
        // Leaders follow the setting within a second. A snapshot lets their histories begin before the caller goes on.
        let mut snapshot = Op::Snapshot(v1::SnapshotRequest { keyspaces: vec![name] });
        let _unavailable = Box::pin(running.responder.answer_op(&mut snapshot, until)).await;
    }
    Ok(v1::AlterKeyspaceReply {
        keyspace: Some(v1::Keyspace { history_ms, ..keyspace_to_pb(&keyspace, &node.routing().map()) }),
    })
}
