//! Decides when a wait has lasted too long: after `--wait-max` in which no node has made progress.

use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// Why a wait goes on.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Pending {
    pub why: String,
    /// The bytes that nodes have loaded so far, by any number that identifies the node.
    pub done_bytes: Vec<(u64, u64)>,
}

impl From<String> for Pending {
    fn from(why: String) -> Self {
        Self { why, done_bytes: Vec::new() }
    }
}

impl Pending {
    /// Reads an answer of `/livez` or `/readyz` that is no success. It is empty while the port is closed.
    pub(super) fn of_http(answer: &str) -> Self {
        let done = answer.lines().find_map(|line| line.strip_prefix("meridian-done-bytes: ")?.trim().parse().ok());
        let why = answer.lines().last().unwrap_or("the node is starting").to_owned();
        Self { why, done_bytes: Vec::from_iter(done.map(|bytes| (0, bytes))) }
    }
}

pub(super) struct Patience {
    wait_max: Duration,
    /// The beginning of the wait, or the last progress.
    since: Instant,
    /// Only a new record is progress. A node that ends in each start counts up again and again.
    most_bytes: BTreeMap<u64, u64>,
}

impl Patience {
    pub(super) fn new(wait_max: Duration) -> Self {
        Self { wait_max, since: Instant::now(), most_bytes: BTreeMap::new() }
    }

    /// Fails if it is time to give up.
    pub(super) fn check(&mut self, pending: &Pending) -> anyhow::Result<()> {
        for (node, bytes) in &pending.done_bytes {
            let most = self.most_bytes.entry(*node).or_default();
            if bytes > most {
                *most = *bytes;
                self.since = Instant::now();
            }
        }
        let waited = self.since.elapsed();
        let idle = if self.most_bytes.is_empty() { "" } else { " without progress" };
        anyhow::ensure!(
            waited < self.wait_max,
            "timeout after {} s{idle} (--wait-max): {}",
            waited.as_secs(),
            pending.why
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    const MINUTE: Duration = Duration::from_secs(60);

    fn answer(bytes: u64) -> Pending {
        Pending::of_http(&format!(
            "HTTP/1.1 503 Service Unavailable\r\nmeridian-done-bytes: {bytes}\r\n\r\nnot ready: …\nthis node is reading its log"
        ))
    }

    #[tokio::test(start_paused = true)]
    async fn a_wait_lasts_while_the_node_advances_but_not_while_it_starts_again_and_again() {
        let mut patience = Patience::new(5 * MINUTE);
        for bytes in 1..=100 {
            advance(MINUTE).await;
            patience.check(&answer(bytes)).unwrap();
        }
        for bytes in [100, 1, 50, 100] {
            advance(MINUTE).await;
            patience.check(&answer(bytes)).unwrap();
        }
        advance(MINUTE).await;
        let error = patience.check(&answer(2)).unwrap_err().to_string();
        assert_eq!(error, "timeout after 300 s without progress (--wait-max): this node is reading its log");
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_of_an_older_release_gets_the_plain_limit() {
        let mut patience = Patience::new(MINUTE);
        let pending = Pending::of_http("HTTP/1.1 503 Service Unavailable\r\n\r\nnot ready: this node is starting");
        patience.check(&pending).unwrap();
        advance(MINUTE).await;
        let error = patience.check(&pending).unwrap_err().to_string();
        assert_eq!(error, "timeout after 60 s (--wait-max): not ready: this node is starting");
    }
}
