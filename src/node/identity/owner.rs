//! `owner.json`: ties the three parts of a data directory to each other.
//!
//! The directory itself, `log/` and `snapshots/` may be on three disks, and each can be unmounted, swapped or restored
//! alone. So each has a file that names its node and a *round*. A node writes a new round to all parts when it starts and
//! when it stops. In between, it notes in the directory itself how far the log has grown. [`super::parts`] judges these
//! files.
//!
//! Invariants:
//! * [`Owner::complete`] names a round only after all parts have it. So a crash within a round never makes a part look old;
//! * earlier releases ignore the files, and keep them true: they never shorten the log or give it another id.

use meridian_log::segments::LogEnd;
use serde::{Deserialize, Serialize};

/// The name of the file in each part.
pub const OWNER_FILE: &str = "owner.json";

/// A part of a data directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Part {
    /// The files in the directory itself: the identity, the starts and the map.
    Root,
    /// `log/`.
    Log,
    /// `snapshots/`.
    Snapshots,
}

impl Part {
    /// All parts, in the order of their numbers.
    pub const ALL: [Self; 3] = [Self::Root, Self::Log, Self::Snapshots];
}

/// The content of `owner.json`. It can get new fields.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Owner {
    /// The UUID of the node.
    pub uuid: String,
    /// The round that wrote this file, from 1.
    pub round: u64,
    /// All parts have this round or a later one. 0 until the first round has ended.
    pub complete: u64,
    /// The id of the node's log.
    pub log_id: u64,
    /// The log has all frames before this one.
    pub log_next_frame: u64,
}

/// The files of the three parts, by the numbers of [`Part`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Owners(pub [Option<Owner>; 3]);

impl Owners {
    /// The file of one part, if it has one.
    #[must_use]
    pub const fn of(&self, part: Part) -> Option<&Owner> {
        self.0[part as usize].as_ref()
    }

    /// The files that name this node.
    pub(super) fn naming<'a>(&'a self, uuid: &'a str) -> impl Iterator<Item = &'a Owner> {
        self.0.iter().flatten().filter(move |owner| owner.uuid == uuid)
    }

    /// The round that every part of this node must have.
    pub(super) fn complete(&self, uuid: &str) -> u64 {
        self.naming(uuid).map(|owner| owner.complete).max().unwrap_or(0)
    }

    /// The writes of the next round. Each must be durable before the next one begins. The log is written twice, so that
    /// both it and the root can tell that the other is old.
    #[must_use]
    pub fn next_round(&self, uuid: &str, log: LogEnd) -> [(Part, Owner); 4] {
        let round = self.naming(uuid).map(|owner| owner.round).max().unwrap_or(0) + 1;
        let begun = Owner {
            uuid: uuid.to_owned(),
            round,
            complete: self.complete(uuid),
            log_id: log.id,
            log_next_frame: log.next_frame,
        };
        let ended = Owner { complete: round, ..begun.clone() };
        [(Part::Log, begun.clone()), (Part::Snapshots, begun), (Part::Root, ended.clone()), (Part::Log, ended)]
    }
}
