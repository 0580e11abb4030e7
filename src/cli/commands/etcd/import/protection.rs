//! Finds out how the source protects its keys.

use super::{
    connect::SourceArgs,
    source::{Source, is},
};
use crate::failure::Failure;
use meridian_etcd::{Fault, pb};
use std::time::Duration;
use tonic::Code;

/// What the source asks of its clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Protection {
    /// Everybody who can connect may do everything.
    None,
    /// Every client with a certificate may do everything. The etcd of a Kubernetes works like this.
    Certificates,
    /// Each client is a user, after `etcdctl auth enable`.
    Users,
}

impl Protection {
    pub(super) async fn of(source: &Source, args: &SourceArgs) -> Result<Self, Failure> {
        if has_auth_enabled(source).await? {
            return Ok(Self::Users);
        }
        let Some(stranger) = args.as_stranger() else { return Ok(Self::None) };
        let lets_strangers_in = Source::connect(&stranger, Duration::ZERO).await.is_ok();
        Ok(if lets_strangers_in { Self::None } else { Self::Certificates })
    }
}

async fn has_auth_enabled(source: &Source) -> Result<bool, Failure> {
    match source.call::<_, pb::AuthStatusResponse>("Auth/AuthStatus", &pb::Empty {}).await? {
        Ok(status) => Ok(status.enabled),
        // etcd 3.4 tells it only to a client that logs in.
        Err(status) if status.code() == Code::Unimplemented => {
            let nobody = pb::AuthenticateRequest::default();
            let login = source.call::<_, pb::AuthenticateResponse>("Auth/Authenticate", &nobody).await?;
            Ok(!login.is_err_and(|status| is(&status, &Fault::AUTH_NOT_ENABLED)))
        }
        // Some releases tell it only to root.
        Err(_) => Ok(true),
    }
}
