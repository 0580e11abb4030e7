//! Looks up a few names of the cluster regularly, so that a dead name server is noticed before a connection breaks.
//!
//! Only the names of live members count. In Compose and Kubernetes, a node that is down has no record.

use meridian_env::names::{self, Trouble};
use meridian_node::Node;
use meridian_placement::diagnosis::Kind;
use std::{net::SocketAddr, time::Duration};
use tokio::time::Instant;

/// Time between two look-ups of a name.
const LOOK_UP_EVERY: Duration = Duration::from_secs(10);
/// A node looks up its own name and those of the next members, this many in all.
const NAMES_MAX: usize = 3;
/// A name is reported after this many bad rounds in a row. Name servers often remember a missing record for 30 s.
const ROUNDS_MIN: u32 = 5;

#[derive(Default)]
pub(super) struct Check {
    looked_at: Option<Instant>,
    /// The names with bad look-ups, each with its first cause and its number of bad rounds. The oldest is the first.
    bad: Vec<(Trouble, u32)>,
}

impl Check {
    pub(super) fn look(&mut self, node: &Node) -> Option<(Kind, String)> {
        if self.looked_at.is_none_or(|at| at.elapsed() >= LOOK_UP_EVERY) {
            self.looked_at = Some(Instant::now());
            let watched = watched_names(node);
            self.count_round(&watched, names::troubles());
            watched.iter().for_each(|name| names::refresh(name));
        }
        self.cause().map(|cause| (Kind::NameLookups, cause))
    }

    fn count_round(&mut self, watched: &[String], mut troubles: Vec<Trouble>) {
        troubles.retain(|trouble| watched.contains(&trouble.name));
        self.bad.retain(|(known, _)| troubles.iter().any(|trouble| trouble.name == known.name));
        for trouble in troubles {
            match self.bad.iter_mut().find(|(known, _)| known.name == trouble.name) {
                Some((_, rounds)) => *rounds += 1,
                None => self.bad.push((trouble, 1)),
            }
        }
    }

    fn cause(&self) -> Option<String> {
        let (Trouble { name, cause }, _) = self.bad.first().filter(|(_, rounds)| *rounds >= ROUNDS_MIN)?;
        Some(format!("{name}: {cause}"))
    }
}

fn watched_names(node: &Node) -> Vec<String> {
    let map = node.routing().map();
    let me = node.id();
    let from_me = map.nodes().values().filter(|one| one.id >= me).chain(map.nodes().values().filter(|one| one.id < me));
    let named = from_me.filter(|one| one.standing.is_present() && one.address.parse::<SocketAddr>().is_err());
    let live = named.filter(|one| one.id == me || node.liveness().is_alive(one.id));
    live.take(NAMES_MAX).map(|one| one.address.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_troubles_of_watched_names_are_reported() {
        let mut check = Check::default();
        let mut rounds = |count, name: &str| {
            for round in 0..count {
                let trouble = Trouble { name: name.to_owned(), cause: format!("cause {round}") };
                check.count_round(&["a:1".to_owned(), "b:1".to_owned()], vec![trouble]);
            }
            check.cause()
        };
        assert_eq!(rounds(ROUNDS_MIN, "down:1"), None);
        assert_eq!(rounds(ROUNDS_MIN - 1, "a:1"), None);
        assert_eq!(rounds(ROUNDS_MIN, "b:1").unwrap(), "b:1: cause 0");
        assert_eq!(rounds(1, "a:1"), None);
    }
}
