//! Counts the tasks that free something in the cluster, such as the row of a lock. [`Client::close`](crate::Client::close) waits for
//! them, because the end of the program would stop them.

use meridian_env as env;
use tokio::{sync::watch, task::JoinHandle};

/// The clean-ups of one client. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct CleanUps(watch::Sender<()>);

/// One clean-up is under way while this exists.
#[derive(Debug)]
pub(crate) struct CleanUpUnderWay {
    _counted: watch::Receiver<()>,
}

impl CleanUps {
    pub(crate) fn begin(&self) -> CleanUpUnderWay {
        CleanUpUnderWay { _counted: self.0.subscribe() }
    }

    /// Runs a clean-up in a task of the current runtime.
    pub(crate) fn spawn<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        let under_way = self.begin();
        env::spawn(async move {
            let _under_way = under_way;
            work.await
        })
    }

    pub(crate) async fn until_none(&self) {
        self.0.closed().await;
    }
}
