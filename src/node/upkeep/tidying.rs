//! Lets the replicas of a node [tidy](meridian_kv::Store::tidy) their stores, one step at a time.

use super::census::Census;
use crate::{Node, Partition};
use meridian_base::effort;
use meridian_env as env;
use std::{
    collections::VecDeque,
    sync::{Arc, Weak},
};
use tokio::{task::JoinHandle, time::sleep};

/// A task ends after this many steps, so that the next one takes in the replicas that have become untidy meanwhile.
const STEPS_MAX: usize = 512;

/// Runs one task at a time.
#[derive(Default)]
pub(super) struct Tidying(Option<JoinHandle<()>>);

impl Tidying {
    /// Begins a task if a replica needs one.
    pub(super) fn look(&mut self, node: &Node, census: &Census) {
        if self.0.as_ref().is_some_and(|task| !task.is_finished()) {
            return;
        }

        let untidy = census.all().iter().filter(|figures| figures.gauges.needs_tidying);
        let untidy = untidy.filter_map(|figures| node.partition(figures.id));
        let partitions: VecDeque<_> = untidy.map(|partition| Arc::downgrade(&partition)).collect();
        self.0 = (!partitions.is_empty()).then(|| env::spawn(tidy_in_turns(partitions)));
    }
}

/// Keeps none of the partitions open.
async fn tidy_in_turns(mut partitions: VecDeque<Weak<Partition>>) {
    // Each one gets a step, however many they are.
    for _ in 0..STEPS_MAX.max(partitions.len()) {
        let Some(next) = partitions.pop_front() else { return };
        let Some(partition) = next.upgrade() else { continue };

        partition.group().until_free().await;
        partition.group().change_local(|machine| {
            if machine.tidy() {
                partitions.push_back(next);
            }
        });

        drop(partition);
        sleep(effort::PAUSE).await;
    }
}
