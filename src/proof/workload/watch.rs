//! Registers that some clients change while others watch all of them. Each watcher continues from its last token, through
//! any node.
//!
//! An event names the version of the row before the change. So a lost event shows at the next event of the same key. At
//! the end each key is written once more, and every watcher must see that write.

use super::{Settings, client::Client, registers::Registers, retry_until_ok};
use crate::{
    gateway::Gateway,
    history::{Event, Kind, Process},
    operation::Op,
    recorder::Recorder,
};
use meridian_base::error::{Error, ErrorKind};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use tokio::time::Instant;

/// One client in this many watches. The others write.
const WATCHERS_ONE_IN: u64 = 3;
/// The number of the client that makes the last writes, and of the first client that continues a watch at the end.
const LAST_WRITER: u64 = 1 << 34;
const FIRST_WATCHER: u64 = 1 << 35;

/// The registers, and the state of each watcher.
#[derive(Debug)]
pub(super) struct Watched {
    registers: Registers,
    watchers: Mutex<BTreeMap<u64, Watcher>>,
}

/// A series of requests in which each continues from the token of the one before.
#[derive(Clone, Debug, Default)]
struct Watcher {
    /// How often it had to begin anew, because the changes since its token were no longer known.
    generation: u32,
    /// Empty: it has not begun.
    token: String,
}

impl Watched {
    pub(super) fn new(settings: &Settings) -> Self {
        Self { registers: Registers::new(settings), watchers: Mutex::default() }
    }

    pub(super) async fn step(&self, client: &mut Client) {
        if !client.number().is_multiple_of(WATCHERS_ONE_IN) {
            return self.registers.step(client).await;
        }
        let number = client.number();
        let watcher = self.watchers.lock().get(&number).cloned().unwrap_or_default();
        let session = format!("w{number}.{}", watcher.generation);
        let event = client.invoke(&Op::Watch { session, token: watcher.token.clone() }).await;
        let next = match token_after(&event) {
            Some(token) => Watcher { token, ..watcher },
            None if is_compacted(&event) => Watcher { generation: watcher.generation + 1, token: String::new() },
            None => return,
        };
        self.watchers.lock().insert(number, next);
    }
}

/// The token with which the watch continues; `None` if it failed.
fn token_after(event: &Event) -> Option<String> {
    event.value.get("token").filter(|_| event.kind == Kind::Ok)?.as_str().map(str::to_owned)
}

fn is_compacted(event: &Event) -> bool {
    event.error.as_ref().is_some_and(|error| error.code == ErrorKind::HistoryCompacted.as_str())
}

/// Writes each key once more, and continues every watch until it has seen these writes.
///
/// # Errors
/// When a watch has not seen all of them before `until`.
pub(super) async fn finish(
    settings: &Arc<Settings>,
    gateways: &Arc<[Arc<dyn Gateway>]>,
    recorder: &Arc<Recorder>,
    until: Instant,
) -> Result<(), Error> {
    let client = |number| Client::new(Arc::clone(settings), Arc::clone(gateways), Arc::clone(recorder), number);
    let (keys, mut tokens) = recorder.with_events(|events| {
        let clients = || events.iter().filter(|event| event.process != Process::Nemesis);
        let keys: BTreeSet<String> = clients().filter_map(|event| event.key.clone()).collect();
        let mut tokens = BTreeMap::new();
        for event in clients().filter(|event| event.f == "watch") {
            let Some(session) = event.session.clone() else { continue };
            match token_after(event) {
                Some(token) => drop(tokens.insert(session, token)),
                None if is_compacted(event) => drop(tokens.remove(&session)),
                None => {}
            }
        }
        (keys, tokens)
    });
    let mut writer = client(LAST_WRITER);
    while tokens.is_empty() {
        // No watch has begun before.
        let session = "last".to_owned();
        let event = writer.invoke(&Op::Watch { session: session.clone(), token: String::new() }).await;
        match token_after(&event) {
            Some(token) => drop(tokens.insert(session, token)),
            None if Instant::now() >= until => {
                let why = event.error.map(|error| error.msg).unwrap_or_default();
                return Err(Error::new(ErrorKind::DeadlineExceeded, format!("no watch could begin: {why}")));
            }
            None => writer.pause().await,
        }
    }
    let mut last = BTreeMap::new();
    for key in keys {
        let value = writer.fresh_value();
        retry_until_ok(&mut writer, &Op::Write { key: key.clone(), value: value.clone() }, None, until).await?;
        last.insert(key, value);
    }
    for (number, (session, mut token)) in (FIRST_WATCHER..).zip(tokens) {
        let (mut watcher, mut missing) = (client(number), last.clone());
        while !missing.is_empty() {
            let event = watcher.invoke(&Op::Watch { session: session.clone(), token: token.clone() }).await;
            if is_compacted(&event) {
                break;
            }
            for change in event.value.get("events").and_then(|events| events.as_array()).into_iter().flatten() {
                if let (Some(key), Some(value)) = (change[0].as_str(), change[1].as_str())
                    && missing.get(key).is_some_and(|last| last == value)
                {
                    missing.remove(key);
                }
            }
            token = token_after(&event).unwrap_or(token);
            watcher.pause().await;
            if Instant::now() >= until && !missing.is_empty() {
                let keys: Vec<&str> = missing.keys().map(String::as_str).collect();
                let message = format!("the watcher {session} has not seen the last writes of {}", keys.join(", "));
                return Err(Error::new(ErrorKind::DeadlineExceeded, message));
            }
        }
    }
    Ok(())
}
