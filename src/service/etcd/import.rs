//! Writes a batch of `meridian etcd import`. The caller has checked that the store is being imported.

use super::{forwarding::Call, service::Etcd};
use futures_util::future::BoxFuture;
use meridian_base::error::{Error, ErrorKind};
use meridian_etcd::{Action, Import, Imported};
use meridian_kv::ETCD_REVISION_MAX;
use meridian_proto::frame::PREFIX_BYTES;
use prost::Message as _;
use tokio::time::Instant;

impl Etcd {
    /// Writes keys and leases as another etcd has them.
    ///
    /// # Errors
    /// `INVALID_FIELD`, and those of any write.
    pub fn import(&self, import: Import, deadline: Instant) -> BoxFuture<'_, Result<Imported, Error>> {
        Box::pin(async move {
            import.check(ETCD_REVISION_MAX.cast_signed()).map_err(|rule| Error::field("batch", rule))?;
            let answered = self.insist(&Call::of_action(Action::Import(import)), deadline).await?;
            let (reply, _) = answered.map_err(|fault| Error::new(ErrorKind::Internal, fault.message))?;
            let message = reply.get(PREFIX_BYTES..).unwrap_or_default();
            Imported::decode(message).map_err(|error| Error::new(ErrorKind::Internal, error.to_string()))
        })
    }
}
