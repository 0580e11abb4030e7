//! Sessions of one write, and of one read some seconds later, as the cookie of a web page has them.
//!
//! A busy session has a recent log index of every partition, so each replica that lags refuses it. The token of a short
//! session names one partition, which may have been split, merged or moved by the time of the read.

use super::{Client, ReadSession};
use crate::{
    history::{Event, Kind, Mode, ReadMode},
    operation::Op,
};
use meridian_client::token::SessionToken;
use rand::RngExt as _;
use std::{ops::Range, time::Duration};
use tokio::time::Instant;

/// The share of puts and deletes that begin a short session.
const BEGIN_SHARE: f64 = 0.7;
/// Time from the write to the read.
const WAIT_MS: Range<u64> = 1_000..5_000;
/// Most sessions that wait for their read.
const WAITING_MAX: usize = 160;

struct Waiting {
    session: ReadSession,
    written_key: String,
    read_at: Instant,
}

/// The short sessions of one client.
#[derive(Default)]
pub(super) struct ShortSessions {
    begun: u64,
    waiting: Vec<Waiting>,
}

impl Client {
    /// As [`Self::invoke`], but a put or a delete may begin a short session.
    pub(crate) async fn invoke_in_any_session(&mut self, op: &Op) -> Event {
        let may_begin = self.read_session.is_some() && self.short_sessions.waiting.len() < WAITING_MAX;
        let key = match op {
            Op::Write { key, .. } | Op::Delete { key } if may_begin && self.rng.random_bool(BEGIN_SHARE) => key,
            _ => return self.invoke(op).await,
        };

        self.short_sessions.begun += 1;
        let name = format!("s{}.{}", self.number, self.short_sessions.begun);
        let (event, session) = self.invoke_in(ReadSession { name, token: SessionToken::default() }, op).await;

        if event.kind == Kind::Ok {
            let read_at = Instant::now() + Duration::from_millis(self.rng.random_range(WAIT_MS));
            self.short_sessions.waiting.push(Waiting { session, written_key: key.clone(), read_at });
        }
        event
    }

    /// Ends a short session that is due, with the read that `read_of` makes for its key. Returns whether it did.
    pub(crate) async fn end_short_session(&mut self, read_of: fn(String, ReadMode) -> Op) -> bool {
        let waiting = &mut self.short_sessions.waiting;
        let now = Instant::now();
        let Some(due) = waiting.iter().position(|one| one.read_at <= now) else { return false };

        let Waiting { session, written_key, .. } = waiting.swap_remove(due);
        self.invoke_in(session, &read_of(written_key, ReadMode { mode: Mode::Session, bound_ms: None })).await;
        true
    }

    async fn invoke_in(&mut self, session: ReadSession, op: &Op) -> (Event, ReadSession) {
        let own = self.read_session.replace(session);
        let event = self.invoke(op).await;
        let session = std::mem::replace(&mut self.read_session, own).expect("it was set above");
        (event, session)
    }
}
