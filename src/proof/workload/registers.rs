//! Operations on single rows, for three workloads. `register` and `levels` read, write, compare-and-set and delete
//! registers. `counter` increments and reads counters.

use super::{Settings, Workload, client::Client};
use crate::{
    history::{Event, Kind},
    operation::Op,
};
use parking_lot::Mutex;
use rand::{RngExt as _, rngs::StdRng};
use std::collections::BTreeMap;

/// One key in six is hot. The hot keys get half of all operations, and their share of the other half.
const HOT_ONE_IN: usize = 6;
/// The share of conditional writes that expect the last known value. The others expect an absent row.
const KNOWN_VALUE_SHARE: f64 = 0.85;

/// The registers or counters in use.
#[derive(Debug)]
pub(super) struct Registers {
    are_counters: bool,
    ops_per_key_max: u32,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    slots: Vec<Slot>,
    /// The last known value of each register. Conditional writes expect it. None: the row was absent.
    known: BTreeMap<String, Option<String>>,
}

/// Holds one register at a time.
#[derive(Clone, Debug, Default)]
struct Slot {
    /// Operations on the current register.
    ops: u32,
    /// The number of registers that were in this slot before.
    generation: u32,
}

impl Registers {
    pub(super) fn new(settings: &Settings) -> Self {
        let slots = vec![Slot::default(); settings.keys.max(1) as usize];
        Self {
            are_counters: settings.workload == Workload::Counter,
            ops_per_key_max: settings.ops_per_key_max.max(1),
            state: Mutex::new(State { slots, known: BTreeMap::new() }),
        }
    }

    pub(super) async fn step(&self, client: &mut Client) {
        if client.end_short_session(|key, mode| Op::Read { key, mode }).await {
            return;
        }

        let key = self.draw_key(&mut client.rng);
        let op = if self.are_counters { draw_counter_op(client, key) } else { self.draw_op(client, key) };
        let event = client.invoke_in_any_session(&op).await;
        if !self.are_counters {
            self.note_value(&op, &event);
        }
    }

    /// Returns the key of a random register. If that register had all its operations, a new one takes its slot.
    fn draw_key(&self, rng: &mut StdRng) -> String {
        let mut state = self.state.lock();
        let count = state.slots.len();
        let candidates = if rng.random_bool(0.5) { count.div_ceil(HOT_ONE_IN) } else { count };
        let at = rng.random_range(0..candidates);
        let Slot { ops, generation } = state.slots[at].clone();
        if ops == self.ops_per_key_max {
            state.known.remove(&key_of(at, count, generation));
            state.slots[at] = Slot { ops: 0, generation: generation + 1 };
        }
        state.slots[at].ops += 1;
        key_of(at, count, state.slots[at].generation)
    }

    fn draw_op(&self, client: &mut Client, key: String) -> Op {
        match client.rng.random_range(0..100) {
            0..45 => Op::Read { key, mode: client.draw_level() },
            45..70 => Op::Write { key, value: client.fresh_value() },
            70..90 => {
                let known = self.state.lock().known.get(&key).cloned().flatten();
                let old = if client.rng.random_bool(KNOWN_VALUE_SHARE) { known } else { None };
                let deletes = old.is_some() && client.rng.random_bool(0.1);
                let new = (!deletes).then(|| client.fresh_value());
                Op::Cas { key, old, new }
            }
            _ => Op::Delete { key },
        }
    }

    /// Updates the last known value of a register after an operation.
    fn note_value(&self, op: &Op, event: &Event) {
        let text = |value: &serde_json::Value| value.as_str().map(str::to_owned);
        let (key, value) = match (op, event.kind) {
            (Op::Read { key, .. }, Kind::Ok) => (key, text(&event.value)),
            (Op::Write { key, value }, Kind::Ok) => (key, Some(value.clone())),
            (Op::Cas { key, new, .. }, Kind::Ok) => (key, new.clone()),
            (Op::Cas { key, .. }, Kind::Fail) => match &event.observed {
                Some(observed) => (key, text(observed)),
                None => return,
            },
            (Op::Delete { key }, Kind::Ok) => (key, None),
            _ => return,
        };
        self.state.lock().known.insert(key.clone(), value);
    }
}

fn draw_counter_op(client: &mut Client, key: String) -> Op {
    match client.rng.random_range(0..100) {
        0..70 => Op::Incr { key, n: client.rng.random_range(1..=3) },
        _ => Op::Read { key, mode: client.draw_level() },
    }
}

/// The key of the register in a slot. The first two digits spread the slots over all partitions.
fn key_of(slot: usize, slots: usize, generation: u32) -> String {
    format!("{:02x}/{slot}.{generation}", slot * 256 / slots)
}
