//! Commands and answers as bytes.

use super::{Answer, Command};
use crate::{
    codec::{self, DecodeError},
    messages::{self, CommandMessage, NewCommand},
};
use bytes::Bytes;
use meridian_base::{feature::Level, key::KeyspaceId};

impl Command {
    /// The command as bytes, for the log.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let new = match self {
            Self::Bootstrap { feature_level, is_closed, requires_tls, .. }
                if !codec::is_of_format_3(*feature_level) =>
            {
                let (format3, feature_level) = (codec::encode(self), feature_level.number());
                let (is_closed, requires_tls) = (*is_closed, *requires_tls);
                let message = CommandMessage { format3, feature_level, is_closed, new: None, requires_tls };
                return codec::encode_message(&message);
            }
            Self::RequireTls => NewCommand::RequireTls(messages::RequireTls {}),
            Self::RaiseFeatureLevel(to) => {
                NewCommand::RaiseFeatureLevel(messages::RaiseFeatureLevel { to: to.number() })
            }
            &Self::SetHistory { keyspace, history_ms } => {
                NewCommand::SetHistory(messages::SetHistory { keyspace: keyspace.0, history_ms })
            }
            Self::SetUser(asked) => NewCommand::SetUser(asked.clone()),
            Self::SetRole(asked) => NewCommand::SetRole(asked.clone()),
            Self::ReportBackup(report) => NewCommand::ReportBackup(report.clone()),
            Self::MarkKeyspace(asked) => NewCommand::MarkKeyspace(asked.clone()),
            Self::RetireStore(asked) => NewCommand::RetireStore(asked.clone()),
            Self::SetQuota(asked) => NewCommand::SetQuota(asked.clone()),
            Self::DropAndKeep(dropped) => NewCommand::DropAndKeep(dropped.clone()),
            Self::RestoreKeyspace { keyspace, name } => {
                NewCommand::RestoreKeyspace(messages::RestoreKeyspace { keyspace: keyspace.0, name: name.clone() })
            }
            Self::PurgeKeyspace(keyspace) => NewCommand::PurgeKeyspace(keyspace.0),
            &Self::SetReplicas { keyspace, replicas } => {
                NewCommand::SetReplicas(messages::SetReplicas { keyspace: keyspace.0, replicas })
            }
            Self::SetLeaderZones { keyspace, zones } => {
                NewCommand::SetLeaderZones(messages::SetLeaderZones { keyspace: keyspace.0, zones: zones.clone() })
            }
            Self::CreateWithLeaderZones { create, zones } => {
                let create = codec::encode(create);
                NewCommand::CreateWithLeaderZones(messages::CreateWithLeaderZones { create, zones: zones.clone() })
            }
            Self::BeginEmpty(asked) => NewCommand::BeginEmpty(asked.clone()),
            Self::Sweep(sweep) => NewCommand::Sweep(*sweep),
            _ => return codec::encode(self),
        };
        codec::encode_message(&CommandMessage { new: Some(new), ..CommandMessage::default() })
    }

    /// Reads what [`Command::encode`] wrote.
    ///
    /// # Errors
    /// When the bytes are damaged or have another format.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        const WHAT: &str = "driver command";
        let Some(message) = codec::decode_message::<CommandMessage>(WHAT, bytes)? else {
            return codec::decode(WHAT, bytes);
        };
        if let Some(new) = message.new {
            return Ok(match new {
                NewCommand::RaiseFeatureLevel(raise) => Self::RaiseFeatureLevel(Level::from_number(raise.to)),
                NewCommand::SetUser(asked) => Self::SetUser(asked),
                NewCommand::SetHistory(set) => {
                    Self::SetHistory { keyspace: KeyspaceId(set.keyspace), history_ms: set.history_ms }
                }
                NewCommand::RequireTls(_) => Self::RequireTls,
                NewCommand::BeginEmpty(asked) => Self::BeginEmpty(asked),
                NewCommand::Sweep(sweep) => Self::Sweep(sweep),
                NewCommand::SetRole(asked) => Self::SetRole(asked),
                NewCommand::ReportBackup(report) => Self::ReportBackup(report),
                NewCommand::MarkKeyspace(asked) => Self::MarkKeyspace(asked),
                NewCommand::RetireStore(asked) => Self::RetireStore(asked),
                NewCommand::SetQuota(asked) => Self::SetQuota(asked),
                NewCommand::DropAndKeep(dropped) => Self::DropAndKeep(dropped),
                NewCommand::RestoreKeyspace(restore) => {
                    Self::RestoreKeyspace { keyspace: KeyspaceId(restore.keyspace), name: restore.name }
                }
                NewCommand::PurgeKeyspace(keyspace) => Self::PurgeKeyspace(KeyspaceId(keyspace)),
                NewCommand::SetReplicas(set) => {
                    Self::SetReplicas { keyspace: KeyspaceId(set.keyspace), replicas: set.replicas }
                }
                NewCommand::SetLeaderZones(set) => {
                    Self::SetLeaderZones { keyspace: KeyspaceId(set.keyspace), zones: set.zones }
                }
                NewCommand::CreateWithLeaderZones(asked) => {
                    Self::CreateWithLeaderZones { create: codec::decode(WHAT, &asked.create)?, zones: asked.zones }
                }
            });
        }
        if message.format3.is_empty() {
            return Err(DecodeError { what: WHAT, why: "only a newer release knows it".to_owned() });
        }
        let mut command = codec::decode(WHAT, &message.format3)?;
        if let Self::Bootstrap { feature_level, is_closed, requires_tls, .. } = &mut command {
            *feature_level = Level::from_number(message.feature_level);
            (*is_closed, *requires_tls) = (message.is_closed, message.requires_tls);
        }
        Ok(command)
    }
}

/// An answer as bytes, for the node that forwarded the command.
#[must_use]
pub fn encode_answer(answer: &Answer) -> Bytes {
    codec::encode(answer)
}

/// Reads what [`encode_answer`] wrote.
///
/// # Errors
/// When the bytes are damaged or have another format.
pub fn decode_answer(bytes: &[u8]) -> Result<Answer, DecodeError> {
    codec::decode("driver answer", bytes)
}
