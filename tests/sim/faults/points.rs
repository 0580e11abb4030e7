//! Lets faults and checks wait for the [named points](meridian_base::points) of the nodes.

use crate::world::World;
use meridian_base::{
    key::PartitionId,
    points::{Point, Wait, set_hook},
};
use parking_lot::Mutex;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};
use std::{rc::Rc, sync::Arc};
use tokio::sync::{mpsc, oneshot};

/// A point, with its name in stored plans.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Named(pub(crate) Point);

impl Serialize for Named {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(self.0.name())
    }
}

impl<'de> Deserialize<'de> for Named {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let name = String::deserialize(from)?;
        let point = Point::ALL.iter().find(|point| point.name() == name);
        point.map(|point| Self(*point)).ok_or_else(|| D::Error::custom(format!("there is no point {name}")))
    }
}

/// What happens to a node at a point.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Effect {
    Crash,
    Isolate,
    /// It is lost with its disk.
    Lose,
    /// The task stays at the point. The rest of its node goes on.
    Hold,
}

/// A task at a point. It goes on when this is dropped.
pub(crate) struct Hit {
    /// The number that was given to [`Points::arm`].
    pub(crate) trap: usize,
    pub(crate) node: u64,
    _release: oneshot::Sender<()>,
}

struct Trap {
    id: usize,
    point: Point,
    /// Passes that are still to be ignored.
    skips: u32,
    hits: mpsc::UnboundedSender<Hit>,
}

/// A check that a task runs at each point, with its node and its partition.
pub(crate) type Check = Arc<dyn Fn(u64, Point, PartitionId) -> Option<Wait> + Send + Sync>;

#[derive(Default)]
pub(crate) struct Points {
    traps: Mutex<Vec<Trap>>,
    check: Mutex<Option<Check>>,
}

impl Points {
    /// Sends one hit: that of the first pass of `point` after `skips` others.
    pub(crate) fn arm(&self, id: usize, point: Point, skips: u32, hits: &mpsc::UnboundedSender<Hit>) {
        self.traps.lock().push(Trap { id, point, skips, hits: hits.clone() });
    }

    pub(crate) fn disarm(&self, id: usize) {
        self.traps.lock().retain(|trap| trap.id != id);
    }

    pub(crate) fn set_check(&self, check: Option<Check>) {
        *self.check.lock() = check;
    }

    fn pass(&self, node: u64, point: Point, partition: PartitionId) -> Option<Wait> {
        let check = self.check.lock().clone().and_then(|check| check(node, point, partition));

        let is_sprung =
            |trap: &mut Trap| trap.point == point && trap.skips.checked_sub(1).map(|left| trap.skips = left).is_none();
        let mut releases = Vec::new();
        for trap in self.traps.lock().extract_if(.., is_sprung) {
            let (release, released) = oneshot::channel();
            let _nobody_waits = trap.hits.send(Hit { trap: trap.id, node, _release: release });
            releases.push(released);
        }

        (check.is_some() || !releases.is_empty()).then(|| -> Wait {
            Box::pin(async move {
                if let Some(check) = check {
                    check.await;
                }
                for released in releases {
                    let _dropped = released.await;
                }
            })
        })
    }
}

/// Connects the points of this thread with a world, until it is dropped.
pub(crate) struct Hooked(World);

impl Hooked {
    pub(crate) fn new(world: &World) -> Self {
        let hooked = world.clone();
        set_hook(Some(Rc::new(move |point, partition| {
            let is_caller = |n: &u64| hooked.life(*n).is_some_and(|life| life.scope.is_current());
            let node = hooked.running().into_iter().find(is_caller)?;
            hooked.count(&format!("point/{}", point.name()));
            hooked.points().pass(node, point, partition)
        })));
        Self(world.clone())
    }
}

impl Drop for Hooked {
    fn drop(&mut self) {
        set_hook(None);
        self.0.points().set_check(None);
    }
}
