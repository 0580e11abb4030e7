//! Remembers the metrics that each request touches. Finding one by its labels allocates, hashes and takes a lock.
//!
//! Invariant: no handle is asked for before the recorder is installed. Such a handle would never record anything.

use std::{cell::RefCell, ptr};

/// The values of two labels. They are compared by their addresses.
type Labels = (&'static str, &'static str);

/// The handles of one metric that one thread has used. There are as many as the code has pairs of labels.
pub(crate) struct Handles<H>(RefCell<Vec<(Labels, H)>>);

impl<H> Handles<H> {
    pub(crate) const fn new() -> Self {
        Self(RefCell::new(Vec::new()))
    }

    /// Uses the handle with these labels. `find` gets it from the recorder the first time.
    pub(crate) fn with(&self, labels: Labels, find: impl FnOnce() -> H, record: impl FnOnce(&H)) {
        let mut handles = self.0.borrow_mut();
        match handles.iter().find(|(known, _)| ptr::eq(known.0, labels.0) && ptr::eq(known.1, labels.1)) {
            Some((_, handle)) => record(handle),
            None => {
                let handle = find();
                record(&handle);
                handles.push((labels, handle));
            }
        }
    }
}
