//! Values that belong to the process that made them.
//!
//! After a fork, the child has copies of all objects of the parent, but none of its other threads. Connections, timers
//! and locks of the parent would not work there. Closing them would even disturb the parent, because both processes share
//! the sockets. So the child neither uses nor drops such objects.

use std::process;

/// A value that only the process that made it uses and drops.
pub(crate) struct OfProcess<T> {
    process: u32,
    value: Option<T>,
}

impl<T> OfProcess<T> {
    pub(crate) fn new(value: T) -> Self {
        Self { process: process::id(), value: Some(value) }
    }

    /// The value; `None` in another process.
    pub(crate) fn get(&self) -> Option<&T> {
        self.value.as_ref().filter(|_| self.process == process::id())
    }

    /// The value, for a caller that has just checked the process. The check is a system call.
    pub(crate) fn get_checked_before(&self) -> Option<&T> {
        self.value.as_ref()
    }

    /// As [`Self::get`], without a reference.
    pub(crate) fn into_inner(mut self) -> Option<T> {
        if self.process == process::id() { self.value.take() } else { None }
    }
}

impl<T> Drop for OfProcess<T> {
    fn drop(&mut self) {
        if self.process != process::id() {
            std::mem::forget(self.value.take());
        }
    }
}
