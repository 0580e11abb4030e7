//! When nodes were lost, came back, joined or left, as this node has seen it.
//!
//! Each node keeps its own list, because it is needed most when the placement driver is away.

use meridian_base::key::NodeId;
use meridian_placement::Standing;
use std::collections::{BTreeMap, VecDeque};

/// Most events that are remembered.
const EVENTS_MAX: usize = 50;

/// What is known of a node at one time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sighting {
    pub(super) standing: Standing,
    /// For how many milliseconds it has been out of contact, if it is.
    pub(super) silent_ms: Option<u64>,
}

/// The latest events.
#[derive(Debug, Default)]
pub(super) struct NodeEvents {
    /// Each with its time in milliseconds since 1970, the oldest first.
    pub(super) list: VecDeque<(u64, String)>,
    known: BTreeMap<NodeId, Sighting>,
}

impl NodeEvents {
    /// Notes what has changed since the last call. A loss gets the time of the node's last message.
    pub(super) fn follow(&mut self, mut nodes: BTreeMap<NodeId, Sighting>, now_ms: u64) {
        for (id, now) in &mut nodes {
            let before = self.known.get(id).copied();
            // A node that is new here may not have connected yet.
            now.silent_ms = before.and(now.silent_ms);
            match before {
                None if !self.known.is_empty() => self.add(now_ms, format!("{id} has joined")),
                Some(before) if before.standing != now.standing => {
                    self.add(now_ms, format!("{id} is {}", now.standing))
                }
                _ => {}
            }
            match (before.and_then(|before| before.silent_ms), now.silent_ms) {
                _ if !now.standing.is_present() => {}
                (None, Some(silent_ms)) => {
                    self.add(now_ms.saturating_sub(silent_ms), format!("{id} went out of contact"))
                }
                (Some(_), None) => self.add(now_ms, format!("{id} is in contact again")),
                _ => {}
            }
        }
        self.known = nodes;
    }

    fn add(&mut self, wall_ms: u64, what: String) {
        if self.list.len() >= EVENTS_MAX {
            self.list.pop_front();
        }
        self.list.push_back((wall_ms, what));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loss_is_noted_once_with_the_time_of_the_last_message() {
        let mut events = NodeEvents::default();
        for (now_ms, silent_ms) in [(5, Some(1)), (10, None), (20, Some(7)), (30, Some(17)), (40, None)] {
            events.follow([(NodeId(2), Sighting { standing: Standing::Active, silent_ms })].into(), now_ms);
        }
        assert_eq!(events.list, [(13, "n2 went out of contact".to_owned()), (40, "n2 is in contact again".to_owned())]);
    }
}
