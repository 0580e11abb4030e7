//! Generates linearizable histories of any size. It simulates clients and a correct store, with stalls and unknown
//! outcomes.

use crate::history::{Event, Failure, Kind, Process};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde_json::{Value as Json, json};
use std::collections::BTreeMap;

/// Describes the history to generate.
#[derive(Clone, Debug)]
pub(in super::super) struct Settings {
    pub(in super::super) seed: u64,
    pub(in super::super) operations: u64,
    pub(in super::super) keys: u64,
    pub(in super::super) clients: u64,
    /// The share of writes whose outcome is unknown.
    pub(in super::super) unknown: f64,
    /// The length of a stall in nanoseconds. Stalls take a tenth of all time, and no operation takes effect or ends
    /// during one.
    pub(in super::super) stall_ns: u64,
}

impl Default for Settings {
    fn default() -> Self {
        Self { seed: 1, operations: 1_000, keys: 10, clients: 10, unknown: 0.01, stall_ns: 50_000_000 }
    }
}

/// What happens to an operation of a client at a certain time.
enum Due {
    Call { client: usize },
    Effect { client: usize, at: usize },
    Return { client: usize, at: usize },
}

struct World {
    rng: StdRng,
    settings: Settings,
    store: BTreeMap<String, String>,
    /// Future steps by time, and by a unique number for those at the same time.
    due: BTreeMap<(u64, u64), Due>,
    events: Vec<Event>,
    /// For each operation, the event that will end it. It is completed when the operation takes effect.
    completions: Vec<Event>,
    processes: Vec<u64>,
    next: u64,
}

/// Generates a linearizable history of registers.
pub(in super::super) fn generate(settings: &Settings) -> Vec<Event> {
    let mut world = World {
        rng: StdRng::seed_from_u64(settings.seed),
        settings: settings.clone(),
        store: BTreeMap::new(),
        due: BTreeMap::new(),
        events: Vec::new(),
        completions: Vec::new(),
        processes: (0..settings.clients).collect(),
        next: settings.clients,
    };
    for client in 0..world.processes.len() {
        world.plan(client as u64, Due::Call { client });
    }
    while let Some(((now, _), due)) = world.due.pop_first() {
        match due {
            Due::Call { client } => world.call(now, client),
            Due::Effect { client, at } => world.effect(now, client, at),
            Due::Return { client, at } => world.complete(now, client, at),
        }
    }
    world.events
}

impl World {
    fn plan(&mut self, time: u64, due: Due) {
        self.next += 1;
        self.due.insert((time, self.next), due);
    }

    fn call(&mut self, now: u64, client: usize) {
        let at = self.completions.len();
        if at as u64 >= self.settings.operations {
            return;
        }
        let key = format!("r/{}", self.rng.random_range(0..self.settings.keys));
        let fresh = json!(format!("{}:{at}", self.processes[client]));
        let held = self.store.get(&key).map_or(Json::Null, |value| json!(value));
        let (f, value) = match self.rng.random_range(0..20) {
            0..=8 => ("read", Json::Null),
            9..=15 => ("write", fresh),
            16..=18 => ("cas", json!([held, fresh])),
            _ => ("delete", Json::Null),
        };
        let mut invoke = Event::new(Process::Client(self.processes[client]), Kind::Invoke, f);
        (invoke.key, invoke.value) = (Some(key), value);
        self.completions.push(invoke.clone());
        self.log(now, invoke);
        let effect = self.after_stall(now) + self.rng.random_range(0..3_000_000);
        self.plan(effect, Due::Effect { client, at });
    }

    /// Returns the end of the stall if there is one at this time, else the time itself.
    fn after_stall(&self, now: u64) -> u64 {
        let stall_ns = self.settings.stall_ns;
        if stall_ns > 0 && (now / stall_ns) % 10 == 9 { (now / stall_ns + 1) * stall_ns } else { now }
    }

    fn effect(&mut self, now: u64, client: usize, at: usize) {
        let is_read = self.completions[at].f == "read";
        if !is_read && client != usize::MAX && self.rng.random_bool(self.settings.unknown) {
            // The client gives up. The write takes effect later, or never.
            self.completions[at].kind = Kind::Info;
            self.complete(now, client, at);
            if self.rng.random_bool(0.5) {
                let late = now + self.rng.random_range(0..200_000_000);
                self.plan(late, Due::Effect { client: usize::MAX, at });
            }
            return;
        }
        self.apply(at);
        if client != usize::MAX {
            let ret = self.after_stall(now) + self.rng.random_range(0..2_000_000);
            self.plan(ret, Due::Return { client, at });
        }
    }

    fn apply(&mut self, at: usize) {
        let completion = &mut self.completions[at];
        let key = completion.key.clone().unwrap();
        let held = self.store.get(&key).map_or(Json::Null, |value| json!(value));
        let left = match completion.f.as_str() {
            "read" => {
                completion.value = held.clone();
                held
            }
            "write" => completion.value.clone(),
            "delete" => Json::Null,
            _ if completion.value[0] == held => completion.value[1].clone(),
            _ => {
                completion.kind = Kind::Fail;
                completion.error =
                    Some(Failure { code: "cas-mismatch".to_owned(), definite: true, msg: String::new() });
                completion.observed = Some(held.clone());
                held
            }
        };
        match left.as_str() {
            Some(value) => self.store.insert(key, value.to_owned()),
            None => self.store.remove(&key),
        };
        if completion.kind == Kind::Invoke {
            completion.kind = Kind::Ok;
        }
    }

    fn complete(&mut self, now: u64, client: usize, at: usize) {
        let completion = self.completions[at].clone();
        if completion.kind == Kind::Info {
            self.next += 1;
            self.processes[client] = self.next;
        }
        self.log(now, completion);
        let pause = self.rng.random_range(0..1_000_000);
        self.plan(now + pause, Due::Call { client });
    }

    fn log(&mut self, now: u64, event: Event) {
        self.events.push(Event { index: self.events.len() as u64, time: now, ..event });
    }
}
