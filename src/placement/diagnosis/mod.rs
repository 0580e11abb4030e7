//! What is wrong with the cluster, and what would still work without certain nodes.
//!
//! It judges nodes and partitions. The server adds the findings about backups, users and the upgrade, and shows all of them.
//!
//! A node needs for that only its map and the [`Facts`] that it knows. So every node can answer, even when the placement
//! driver cannot.
//!
//! | module | content |
//! |---|---|
//! | [`facts`] | what a node knows besides the map |
//! | [`view`] | which nodes and replicas can do their work |
//! | [`figures`] | the partitions by what holds for them |
//! | [`kinds`] | the table of all kinds of findings, with their alerts |
//! | [`findings`] | the sentences for users |
//! | `causes` | the findings about hung disks, full and long links, and frequent elections |
//! | `overload` | the findings about nodes that stay short of CPU, link or disk |
//! | [`progress`] | how far a node has come with its start or its transfers |
//! | `loading` | the findings about such nodes |
//! | `host` | the findings about the surroundings of nodes |
//! | `checks`, `damage` | what nodes tell of the checks of their data; the findings about that |
//! | `rebuild` | when a damaged replica leaves its group |
//! | `settings` | the findings about settings that differ between nodes |
//! | `leader_zones` | why partitions are not led in the zones of their keyspaces |
//! | `partition` | the state of one partition, and its reasons |

mod causes;
mod checks;
mod damage;
pub mod facts;
pub mod figures;
pub mod findings;
mod host;
pub mod kinds;
mod leader_zones;
mod loading;
mod overload;
mod partition;
pub mod progress;
mod rebuild;
mod settings;
#[cfg(test)]
mod tests;
pub mod view;
mod words;

pub use checks::{Checks, Difference};
pub use damage::CheckSummary;
pub use facts::{Contact, Facts, NodeFacts};
pub use figures::Figures;
pub use findings::{Finding, RESTARTING_MS};
pub use kinds::{Kind, Level};
pub use leader_zones::{is_led_in_zone, obstacle_to_zone};
pub use partition::{explain, state_of};
pub use progress::{Progress, Stage};
pub use settings::SharedSetting;
pub use view::{Availability, View};
pub use words::time as duration_text;

use super::{map::Map, pressure::Rebalancing};
use meridian_base::{key::NodeId, words::counted};
use std::collections::BTreeSet;

/// What is wrong with the cluster, what should be done, and what is changing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Diagnosis {
    /// The partitions.
    pub figures: Figures,
    /// The findings, the worst first.
    pub findings: Vec<Finding>,
    /// The nodes that are alive, also those that only others reach.
    pub alive: BTreeSet<NodeId>,
    /// The checks of the data.
    pub checks: CheckSummary,
    /// The progress of splits and moves.
    pub rebalancing: Option<Rebalancing>,
}

/// Examines the cluster as if the nodes in `lost` had failed, too.
#[must_use]
pub fn diagnose(map: &Map, facts: &Facts, lost: &BTreeSet<NodeId>) -> Diagnosis {
    let view = View::new(map, facts, lost);
    let figures = Figures::of(&view);
    // Within a level, causes stand before their effects.
    let mut findings = host::all(&view);
    findings.extend(causes::all(&view));
    findings.extend(damage::all(&view));
    findings.extend(loading::all(&view));
    findings.extend(findings::all(&view, &figures));
    findings.extend(overload::all(&view));
    findings.extend(leader_zones::all(&view));
    findings.extend(settings::all(&view));
    findings.sort_by_key(|finding| finding.level);
    let alive = view.alive.into_iter().filter(|node| facts.contact(*node) != Contact::NotYet).collect();
    Diagnosis { figures, findings, alive, checks: CheckSummary::of(facts), rebalancing: facts.rebalancing() }
}

impl Diagnosis {
    fn texts(&self, levels: &[Level]) -> Vec<String> {
        self.findings.iter().filter(|one| levels.contains(&one.level)).map(ToString::to_string).collect()
    }

    /// Whether requests are answered, and the cluster can lose as many nodes as it should.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.findings.iter().all(|one| one.level >= Level::Warning)
    }

    /// Whether the cluster is not healthy only because something has just started.
    #[must_use]
    pub fn is_starting(&self) -> bool {
        self.findings.first().is_some_and(|worst| worst.level == Level::Starting)
    }

    /// Whether the cluster is not healthy only because keyspaces wait for a restore.
    #[must_use]
    pub fn lacks_only_rows(&self) -> bool {
        let mut problems = self.findings.iter().filter(|one| one.level < Level::Warning);
        !self.is_healthy() && problems.all(|one| one.kind == Kind::KeyspaceIncomplete)
    }

    /// What keeps the cluster from being healthy, the worst first.
    #[must_use]
    pub fn problems(&self) -> Vec<String> {
        self.texts(&[Level::Outage, Level::Problem, Level::Starting])
    }

    /// What should be done although the cluster is healthy.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        self.texts(&[Level::Warning])
    }

    /// What the cluster changes by itself at the moment.
    #[must_use]
    pub fn changes(&self) -> Vec<String> {
        self.texts(&[Level::Change])
    }

    /// The state of the cluster in one or two sentences, and how bad it is. `None`: all is well.
    #[must_use]
    pub fn headline(&self) -> (Option<Level>, String) {
        let Some(worst) = self.findings.first().filter(|one| one.level <= Level::Warning) else {
            let (nodes, verb) = if self.alive.len() == 1 { ("node", "is") } else { ("nodes", "are") };
            let sentence = format!(
                "All is well: {} {nodes} {verb} in contact, and every partition has all its replicas.",
                self.alive.len()
            );
            return (None, sentence);
        };
        let mut sentence = worst.what.clone();
        if let Some(first) = sentence.get_mut(..1).filter(|_| !sentence_begins_with_id(&worst.what)) {
            first.make_ascii_uppercase();
        }
        if worst.level == Level::Warning {
            let count = counted(self.warnings().len(), "warning");
            sentence = format!("The cluster is healthy, but has {count}. {sentence}");
        }
        let served = if worst.level == Level::Problem { " All rows can still be read and written." } else { "" };
        let action = if worst.action.is_empty() { String::new() } else { format!(" {}.", worst.action) };
        (Some(worst.level), format!("{sentence}.{served}{action}"))
    }
}

/// Whether a sentence begins with the id of a node, which is written in lower case.
fn sentence_begins_with_id(sentence: &str) -> bool {
    sentence.strip_prefix('n').is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()))
}
