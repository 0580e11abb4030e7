//! Tasks that end with the call that waits for them.

use crate::errors;
use meridian::client::Error;
use tokio::task::JoinHandle;

/// A task that is aborted when this is dropped.
pub(super) struct Task<T>(JoinHandle<T>);

impl<T: Send + 'static> Task<T> {
    /// Must be called in a task of the client.
    pub(super) fn spawn(future: impl Future<Output = T> + Send + 'static) -> Self {
        Self(tokio::spawn(future))
    }

    /// Waits for the result. Fails if the client was closed.
    pub(super) async fn join(mut self) -> Result<T, Error> {
        (&mut self.0).await.map_err(|_cancelled| errors::closed())
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}
