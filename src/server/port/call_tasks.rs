//! Starts the task of each gRPC call.

use hyper::rt::Executor;
use hyper_util::rt::TokioExecutor;
use meridian_env::{self as env, VirtualTime};

/// In virtual time, calls belong to the scope of their node: they pause with it, and draw its random numbers. Otherwise they
/// save the cost of that.
#[derive(Clone, Copy)]
pub(crate) struct CallTasks;

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for CallTasks {
    fn execute(&self, call: F) {
        if VirtualTime::is_on() {
            env::spawn(call);
        } else {
            TokioExecutor::new().execute(call);
        }
    }
}
