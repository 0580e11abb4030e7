//! Sessions of people who have logged in with a token.
//!
//! A session has a random name, which the browser keeps in a cookie. The node remembers which token began the session,
//! by the hash of its secret. The rights are looked up again for each request, so a session ends with its token.

use super::super::access::Proof;
use meridian_client::user_token;
use meridian_env as env;
use parking_lot::Mutex;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// Most sessions. A new one ends the one that was not used for the longest time.
const SESSIONS_MAX: usize = 1_024;
/// A session ends after this time without requests.
const IDLE_MAX: Duration = Duration::from_secs(3_600);
/// A session ends after this time, even if it is used.
const AGE_MAX: Duration = Duration::from_secs(12 * 3_600);

/// The sessions of this node, by the hashes of their names: so nobody can find a name by measuring how long a
/// comparison takes.
#[derive(Default)]
pub(super) struct Sessions(Mutex<BTreeMap<[u8; 32], Login>>);

struct Login {
    proof: Proof,
    began: Instant,
    used: Instant,
}

impl Login {
    fn has_ended(&self) -> bool {
        self.used.elapsed() >= IDLE_MAX || self.began.elapsed() >= AGE_MAX
    }
}

impl Sessions {
    /// Begins a session. Returns its name: 256 random bits.
    pub(super) fn open(&self, proof: Proof) -> String {
        let name: String = (0..4).map(|_| format!("{:016x}", env::random_u64())).collect();
        let mut sessions = self.0.lock();
        sessions.retain(|_, session| !session.has_ended());
        while sessions.len() >= SESSIONS_MAX {
            let oldest = sessions.iter().min_by_key(|(_, session)| session.used).map(|(name, _)| *name);
            oldest.map(|name| sessions.remove(&name));
        }
        let now = Instant::now();
        sessions.insert(user_token::hash_of(&name), Login { proof, began: now, used: now });
        name
    }

    /// The proof with which a session began. Counts as a use of the session.
    pub(super) fn find(&self, name: &str) -> Option<Proof> {
        let mut sessions = self.0.lock();
        let session = sessions.get_mut(&user_token::hash_of(name)).filter(|session| !session.has_ended())?;
        session.used = Instant::now();
        Some(session.proof.clone())
    }

    /// Whether a session goes on.
    pub(super) fn exists(&self, name: &str) -> bool {
        self.0.lock().get(&user_token::hash_of(name)).is_some_and(|session| !session.has_ended())
    }

    /// Ends a session.
    pub(super) fn end(&self, name: &str) {
        self.0.lock().remove(&user_token::hash_of(name));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_session_ends_when_it_is_idle_and_when_it_is_old() {
        let sessions = Sessions::default();
        let idle = sessions.open(Proof::Nothing);
        tokio::time::advance(IDLE_MAX - Duration::from_secs(1)).await;
        assert!(sessions.exists(&idle));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(!sessions.exists(&idle) && sessions.find(&idle).is_none(), "looking does not count as a use");
        let used = sessions.open(Proof::Nothing);
        for _ in 0..23 {
            tokio::time::advance(IDLE_MAX / 2).await;
            assert!(sessions.find(&used).is_some());
        }
        tokio::time::advance(IDLE_MAX / 2).await;
        assert!(sessions.find(&used).is_none(), "twelve hours have passed");
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_session_replaces_the_one_that_was_not_used_for_the_longest_time() {
        let sessions = Sessions::default();
        let names: Vec<String> = (0..SESSIONS_MAX).map(|_| sessions.open(Proof::Nothing)).collect();
        assert_eq!(names[0].len(), 64, "256 bits");
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(sessions.find(&names[0]).is_some());
        names[2..].iter().for_each(|name| assert!(sessions.find(name).is_some()));
        sessions.open(Proof::Nothing);
        assert!(!sessions.exists(&names[1]) && sessions.exists(&names[0]));
        assert_eq!(sessions.0.lock().len(), SESSIONS_MAX);
    }
}
