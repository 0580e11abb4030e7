//! Limits the pieces of a transfer that are in flight, so that none passes its deadline in the queue of a thin link.

use std::time::Duration;

/// How many pages or batches may be in flight.
#[derive(Clone, Copy, Debug)]
pub struct Window {
    pieces: usize,
    /// The time that a piece should take.
    target: Duration,
}

impl Window {
    /// Begins with this many pieces.
    #[must_use]
    pub const fn new(pieces: usize, target: Duration) -> Self {
        Self { pieces, target }
    }

    /// At least 1.
    #[must_use]
    pub const fn pieces(&self) -> usize {
        self.pieces
    }

    /// Notes the time of a piece. `in_flight` counts the piece itself and those that were under way when it was sent.
    pub fn record(&mut self, in_flight: usize, took: Duration) {
        let carried = (self.target.as_micros() * in_flight as u128).div_ceil(took.as_micros().max(1));
        self.pieces = usize::try_from(carried).unwrap_or(usize::MAX).clamp(1, self.pieces.saturating_mul(2));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_grows_on_a_long_link_and_shrinks_on_a_thin_one() {
        let mut window = Window::new(2, Duration::from_secs(1));
        for pieces in [4, 8, 16] {
            window.record(window.pieces(), Duration::from_millis(300));
            assert_eq!(window.pieces(), pieces);
        }
        for _ in 0..3 {
            window.record(window.pieces(), Duration::from_millis(850) * window.pieces() as u32);
            assert_eq!(window.pieces(), 2);
        }
    }
}
