//! Gives a get of many keys one moment if its rows need several answers. It holds the range from its lowest key to its highest, as
//! a scan of that range does.

use super::holds::{CHANGE_MAX, moment_of, new_iterator};
use crate::router::{Router, caller::Caller};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use meridian_base::error::Error;
use meridian_proto::v1;
use tokio::time::Instant;

impl<C: Caller> Router<C> {
    /// Finds a moment for `BatchGetRequest.moment`, and returns it in the request for [`Self::release_keys`]. It is 0 if the options
    /// of `get` promise none.
    pub(crate) fn hold_keys<'a>(
        &'a self,
        get: &v1::BatchGetRequest,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<v1::ScanRequest, Error>> {
        let bound = |key: Option<&Bytes>| key.map(|key| v1::Bound { key: key.clone(), inclusive: true });
        let open = v1::ScanRequest {
            keyspace: get.keyspace.clone(),
            range: Some(v1::KeyRange { lower: bound(get.keys.iter().min()), upper: bound(get.keys.iter().max()) }),
            options: get.options.clone(),
            iterator: new_iterator(),
            hold: v1::HoldAction::Open as i32,
            ..Default::default()
        };

        Box::pin(async move {
            let moment = moment_of(&self.scan(open.clone(), deadline).await?);
            Ok(v1::ScanRequest { moment, hold: v1::HoldAction::Release as i32, ..open })
        })
    }

    pub(crate) fn release_keys(&self, held: v1::ScanRequest) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if held.moment != 0 {
                let _expires = self.scan(held, Instant::now() + CHANGE_MAX).await;
            }
        })
    }
}
