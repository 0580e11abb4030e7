//! What a process says while it waits for its cluster: in its log, in `/readyz` and to clients.
//!
//! | the process | what it says |
//! |---|---|
//! | has nobody to join | that somebody has to run `meridian init` |
//! | reaches all addresses in `--join`, and finds no cluster | the same |
//! | does not reach some of them | which ones, and why. `meridian init` would not help, because a cluster may be there |

use meridian_base::error::{Error, ErrorKind};
use parking_lot::Mutex;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// Pause before the same text about a subject is logged again.
const SAME_AGAIN: Duration = Duration::from_secs(600);
/// Pause before another text about a subject is logged. Processes that start together change their minds quickly.
const OTHER_AGAIN: Duration = Duration::from_secs(5);

/// How a process has answered the last attempt to join its cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Answer {
    /// It belongs to no cluster either.
    NoCluster,
    /// It could not be reached, or cannot admit anybody now. The text says why.
    Failed(String),
}

impl Answer {
    /// For a process that has not answered in time.
    pub(crate) fn late() -> Self {
        Self::Failed("no answer".to_owned())
    }

    /// Reads the answer of the process at `address` from the error of the attempt.
    pub(crate) fn of(address: &str, error: &Error) -> Self {
        match (error.kind(), error.message.strip_prefix(address)) {
            (ErrorKind::NotInitialized, _) => Self::NoCluster,
            (_, Some(why)) => Self::Failed(why.trim_start_matches([':', ' ']).to_owned()),
            // One of several addresses of a name.
            (_, None)
                if error.message.split(": ").next().is_some_and(|at| at.parse::<std::net::SocketAddr>().is_ok()) =>
            {
                Self::Failed(error.message.clone().into_owned())
            }
            (ErrorKind::Unreachable | ErrorKind::Stopping, None) => {
                Self::Failed("it is starting or stopping".to_owned())
            }
            (_, None) => Self::Failed(error.message.clone().into_owned()),
        }
    }
}

/// What a process knows about those that it waits for.
#[derive(Debug, Default)]
pub(crate) struct Waiting {
    /// The answers to the last attempt to join, by address.
    answers: Mutex<BTreeMap<String, Answer>>,
    /// What was logged last about each subject, and when.
    logged: Mutex<BTreeMap<String, (Instant, String)>>,
}

impl Waiting {
    /// Notes the answers to an attempt to join.
    pub(crate) fn note(&self, answers: BTreeMap<String, Answer>) {
        *self.answers.lock() = answers;
    }

    /// The addresses through which the process cannot join, with the reasons. `None`: it has reached all.
    pub(crate) fn failures(&self) -> Option<String> {
        let answers = self.answers.lock();
        let failed = answers.iter().filter_map(|(address, answer)| match answer {
            Answer::NoCluster => None,
            Answer::Failed(why) => Some(format!("{address}: {why}")),
        });
        let failed: Vec<String> = failed.collect();
        (!failed.is_empty()).then(|| format!("cannot join through {}; trying again", failed.join(", ")))
    }

    /// The error for requests to a process that has never been part of a cluster.
    pub(crate) fn explain(&self) -> Error {
        const INIT: &str = "run `meridian init` once, against any node";
        if let Some(failures) = self.failures() {
            let next = "start the nodes that cannot be reached, or correct `join` in the settings of this node";
            return Error::new(ErrorKind::NotInitialized, failures).with("next", next).retry_after(500);
        }
        let others: Vec<String> = self.answers.lock().keys().cloned().collect();
        let message = match others.as_slice() {
            [] => format!("this node is not part of a cluster yet; {INIT}"),
            others => format!("neither this node nor {} is part of a cluster yet; {INIT}", others.join(", ")),
        };
        Error::new(ErrorKind::NotInitialized, message).retry_after(500)
    }

    /// Whether to log this text about a subject now: at once if it is new, and then rarely.
    pub(crate) fn is_news(&self, subject: &str, text: &str) -> bool {
        let (mut logged, now) = (self.logged.lock(), Instant::now());
        let is_news = logged
            .get(subject)
            .is_none_or(|(at, last)| now.duration_since(*at) >= if last == text { SAME_AGAIN } else { OTHER_AGAIN });
        if is_news {
            logged.insert(subject.to_owned(), (now, text.to_owned()));
        }
        is_news
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    fn waiting(answers: &[(&str, Error)]) -> Waiting {
        let waiting = Waiting::default();
        waiting.note(answers.iter().map(|(at, error)| ((*at).to_owned(), Answer::of(at, error))).collect());
        waiting
    }

    #[test]
    fn init_is_advised_only_when_no_process_can_hide_a_cluster() {
        let unformed = || Error::new(ErrorKind::NotInitialized, "this node is not part of a cluster yet");
        let refused = || Error::new(ErrorKind::Unreachable, "h1:1: connection refused");
        let starting = || Error::new(ErrorKind::Unreachable, "this node is starting");
        let advises_init = |error: &Error| error.message.contains("meridian init");
        assert!(advises_init(&waiting(&[]).explain()));
        let all = waiting(&[("h1:1", unformed()), ("h2:1", unformed())]).explain();
        assert!(advises_init(&all) && all.message.contains("h1:1, h2:1"), "{all}");
        let some = waiting(&[("h1:1", refused()), ("h2:1", unformed()), ("h3:1", starting())]).explain();
        let text = "cannot join through h1:1: connection refused, h3:1: it is starting or stopping; trying again";
        assert_eq!((some.kind(), some.message.as_ref()), (ErrorKind::NotInitialized, text));
        assert!(some.metadata.iter().any(|(name, next)| name == "next" && next.contains("`join`")), "{some:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn the_same_is_logged_at_once_and_then_rarely() {
        let waiting = Waiting::default();
        assert!(waiting.is_news("join", "a") && !waiting.is_news("join", "a"));
        assert!(waiting.is_news("another subject", "a"));
        assert!(!waiting.is_news("join", "b"), "too soon");
        advance(OTHER_AGAIN).await;
        assert!(waiting.is_news("join", "b") && !waiting.is_news("join", "b"));
        advance(SAME_AGAIN).await;
        assert!(waiting.is_news("join", "b"));
    }
}
