//! What is full on a node, as it tells the others.

/// What is full on a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Full {
    /// Its memory.
    Memory,
    /// Its disk, and perhaps its memory.
    Disk,
}

impl Full {
    pub(crate) fn number(full: Option<Self>) -> u32 {
        full.map_or(0, |full| full as u32 + 1)
    }

    pub(crate) fn of_number(number: u32) -> Option<Self> {
        (number > 0).then_some(if number == 2 { Self::Disk } else { Self::Memory })
    }
}
