//! Lets the rounds of reads overlap on long links.
//!
//! A read is answered only by a round that began after the read arrived. With one round at a time, it would first wait for
//! half a round trip on average. So the next round may begin after an eighth of the round trip. On a short link that gains
//! nothing, and one round at a time costs less.

use meridian_env as env;
use std::{sync::Arc, time::Duration};
use tokio::{sync::Semaphore, time::timeout};

/// Rounds overlap from this round trip on.
const OVERLAP_FROM: Duration = Duration::from_millis(4);
/// Rounds that begin in one round trip.
const ROUNDS_PER_TRIP: u32 = 8;
/// Rounds that may be under way. More are of no use when the other node does not answer.
const ROUNDS_MAX: usize = 2 * ROUNDS_PER_TRIP as usize;

/// The rounds of one task.
#[derive(Default)]
pub(super) struct Overlap(Option<Arc<Semaphore>>);

impl Overlap {
    /// Begins a round, and returns when the next one may begin.
    pub(super) async fn run(&mut self, round_trip: Duration, round: impl Future<Output = ()> + Send + 'static) {
        if round_trip < OVERLAP_FROM {
            return round.await;
        }
        let room = self.0.get_or_insert_with(|| Arc::new(Semaphore::new(ROUNDS_MAX)));
        let permit = Arc::clone(room).acquire_owned().await;
        let task = env::spawn(async move {
            round.await;
            drop(permit);
        });
        let _still_under_way = timeout(round_trip / ROUNDS_PER_TRIP, task).await;
    }
}
