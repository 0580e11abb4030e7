//! The limits of [reading ahead](super::ReadAhead).

/// How far a scan reads ahead.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Reach {
    /// Most partitions that are read at the same time.
    pub partitions: usize,
    /// No further page is read ahead while those that wait take this much memory.
    pub bytes_max: usize,
}

impl Default for Reach {
    fn default() -> Self {
        Self { partitions: 8, bytes_max: 64 << 20 }
    }
}

impl Reach {
    /// For this many partitions at once, with room for a whole partition of the usual size for each.
    #[must_use]
    pub fn of(partitions: usize) -> Self {
        Self { partitions, bytes_max: Self::default().bytes_max.saturating_mul(partitions) }
    }
}
