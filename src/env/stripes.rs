//! A value in several parts with a lock each, so that the threads of a node do not wait for each other.

use parking_lot::{Mutex, MutexGuard};
use std::{
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash},
    sync::atomic::{AtomicUsize, Ordering},
};

const STRIPES: usize = 32;

/// Each stripe has its own lines of the CPU's cache.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Stripe<T>(Mutex<T>);

/// The parts of a value. Their number is fixed, so a change of all of them also reaches threads that begin later.
#[derive(Debug, Default)]
pub struct Stripes<T>(Box<[Stripe<T>; STRIPES]>);

impl<T> Stripes<T> {
    /// Locks the stripe of this thread. A simulation has one thread, and so uses one stripe.
    #[inline]
    pub fn of_thread(&self) -> MutexGuard<'_, T> {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        thread_local!(static NUMBER: usize = THREADS.fetch_add(1, Ordering::Relaxed));
        self.0[NUMBER.with(|number| number % STRIPES)].0.lock()
    }

    /// Locks the stripe of a key.
    pub fn of_key(&self, key: impl Hash) -> MutexGuard<'_, T> {
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(key);
        self.0[hash as usize % STRIPES].0.lock()
    }

    /// Locks one stripe after the other.
    pub fn each(&self) -> impl Iterator<Item = MutexGuard<'_, T>> {
        self.0.iter().map(|stripe| stripe.0.lock())
    }
}
