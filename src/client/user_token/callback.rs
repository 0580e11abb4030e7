//! Gets tokens from a function of the program.
//!
//! The function may be slow, and the client makes a connection for each renewal of a lease. So new connections use the last
//! answer, and the function is called again only when the cluster refuses that token.

use futures_util::{
    FutureExt as _, TryFutureExt as _,
    future::{BoxFuture, Shared},
};
use meridian_base::error::Error;
use meridian_env as env;
use parking_lot::Mutex;
use std::{fmt, panic::AssertUnwindSafe, sync::Arc, time::Duration};
use tokio::{task::AbortHandle, time::timeout};

/// Time limit for one call of the function.
const CALL_MAX: Duration = Duration::from_secs(10);

type Function = dyn Fn() -> BoxFuture<'static, Result<String, String>> + Send + Sync;
type Call = Shared<BoxFuture<'static, Result<(), Error>>>;

/// A function that returns a token, with its last answer. Clones share both.
pub struct TokenCallback(AssertUnwindSafe<Arc<Inner>>);

struct Inner {
    function: Arc<Function>,
    token: Mutex<String>,
    /// The call under way, and its task.
    latest: Mutex<Option<(Call, AbortHandle)>>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        if let Some((_, task)) = self.latest.get_mut() {
            task.abort();
        }
    }
}

impl Clone for TokenCallback {
    fn clone(&self) -> Self {
        Self(AssertUnwindSafe(Arc::clone(&self.0)))
    }
}

impl TokenCallback {
    pub(crate) fn new<F, E>(function: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<String, E>> + Send + 'static,
        E: fmt::Display,
    {
        let function = Arc::new(move || function().map_err(|error| error.to_string()).boxed());
        Self(AssertUnwindSafe(Arc::new(Inner { function, token: Mutex::default(), latest: Mutex::default() })))
    }

    /// The last token that the function has returned. Empty before the first one.
    pub(super) fn last_token(&self) -> String {
        self.0.token.lock().clone()
    }

    /// Calls the function, or waits for the call under way. The call goes on if this future is dropped, and ends with
    /// the last clone of the callback.
    pub(super) async fn call(&self) -> Result<(), Error> {
        let call = {
            let mut latest = self.0.latest.lock();
            latest.get_or_insert_with(|| self.begin_call()).0.clone()
        };
        call.await
    }

    fn begin_call(&self) -> (Call, AbortHandle) {
        let function = Arc::clone(&self.0.function);
        let inner = Arc::downgrade(&self.0);
        let task = env::spawn(async move {
            let called = call_function(&*function).await;
            let Some(inner) = inner.upgrade() else { return Ok(()) };
            let stored = called.map(|token| *inner.token.lock() = token);
            *inner.latest.lock() = None;
            stored
        });
        let abort = task.abort_handle();
        (task.map(|called| called.unwrap_or_else(|_| Err(failed("was cancelled")))).boxed().shared(), abort)
    }
}

async fn call_function(function: &Function) -> Result<String, Error> {
    let called = AssertUnwindSafe(async { function().await }).catch_unwind();
    match timeout(CALL_MAX, called).await {
        Ok(Ok(Ok(token))) => Ok(token),
        Ok(Ok(Err(error))) => Err(failed(&format!("has failed: {error}"))),
        Ok(Err(_panic)) => Err(failed("has panicked")),
        Err(_late) => Err(failed(&format!("gave no answer within {} s", CALL_MAX.as_secs()))),
    }
}

fn failed(how: &str) -> Error {
    Error::field("token", format!("the token callback {how}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU32, Ordering};
    use tokio::time::sleep;

    #[tokio::test(start_paused = true)]
    async fn callers_share_one_call_which_outlasts_them_and_may_fail() {
        let calls = AtomicU32::new(0);
        let callback = TokenCallback::new(move || {
            let call = calls.fetch_add(1, Ordering::Relaxed) + 1;
            async move {
                sleep(if call == 4 { 2 * CALL_MAX } else { Duration::from_secs(1) }).await;
                assert_ne!(call, 3, "the program has a bug");
                if call == 2 { Err("the store is down") } else { Ok(format!("token {call}")) }
            }
        });
        timeout(Duration::from_millis(1), callback.call()).await.unwrap_err();
        assert_eq!(tokio::join!(callback.call(), callback.call()), (Ok(()), Ok(())));
        for failure in ["the store is down", "panicked", "no answer"] {
            assert!(callback.call().await.unwrap_err().message.contains(failure), "{failure}");
            assert_eq!(callback.last_token(), "token 1");
        }
        callback.call().await.unwrap();
        assert_eq!(callback.last_token(), "token 5");
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_ends_with_its_callback() {
        let (sender, mut receiver) = tokio::sync::mpsc::channel::<()>(1);
        let callback = TokenCallback::new(move || {
            let held = sender.clone();
            async move { held.closed().map(|()| Err::<String, _>("closed")).await }
        });
        timeout(Duration::from_millis(1), callback.call()).await.unwrap_err();
        drop(callback);
        assert_eq!(timeout(CALL_MAX / 2, receiver.recv()).await, Ok(None));
    }
}
