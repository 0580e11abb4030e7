//! Looks up the addresses of a name, for nodes and clients.
//!
//! A look-up can take longer than an attempt to connect: 5 s if the first of two name servers is dead. So it runs in a
//! thread of its own, and its result serves the next attempt. The thread is none of tokio's, because a runtime waits for
//! those when the program ends.
//!
//! The last good addresses are used while look-ups are slow or fail. They may belong to another machine by then. That is
//! safe because each connection checks who answers.

use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    io,
    net::{SocketAddr, ToSocketAddrs as _},
    sync::{Arc, LazyLock},
    time::Duration,
};
use tokio::{
    sync::{Semaphore, watch},
    time::{Instant, timeout_at},
};

/// When a look-up has run for this long, callers take the last good addresses.
const FRESH_WITHIN: Duration = Duration::from_millis(100);
/// A look-up that takes longer is reported.
const SLOW_FROM: Duration = Duration::from_secs(2);
/// Most names that are remembered, and most look-ups at the same time.
const NAMES_MAX: usize = 1 << 14;
const THREADS_MAX: usize = 256;

type LookUp = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// Looks up names, and remembers their addresses. Clones share them.
#[derive(Clone)]
pub struct Resolver {
    look_up: Arc<LookUp>,
    names: Arc<Mutex<BTreeMap<String, watch::Sender<Name>>>>,
    threads: Arc<Semaphore>,
}

#[derive(Default)]
struct Name {
    /// The result of the last look-up that succeeded.
    addresses: Vec<SocketAddr>,
    running_since: Option<Instant>,
    /// Why the last look-up failed, or that it was slow.
    trouble: Option<String>,
}

/// A name whose latest look-up failed or was slow.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Trouble {
    /// `host:port`.
    pub name: String,
    /// What has happened, such as "no answer after 3 s".
    pub cause: String,
}

impl Name {
    fn trouble(&self) -> Option<String> {
        let waited = self.running_since.map(|since| since.elapsed()).filter(|waited| *waited > SLOW_FROM);
        self.trouble.clone().or_else(|| Some(format!("no answer after {} s", waited?.as_secs())))
    }

    fn finish(&mut self, found: io::Result<Vec<SocketAddr>>) {
        let took = self.running_since.take().map_or(Duration::ZERO, |since| since.elapsed());
        self.trouble = match found {
            Ok(addresses) if addresses.is_empty() => Some("the name has no address".to_owned()),
            Ok(addresses) => {
                self.addresses = addresses;
                (took > SLOW_FROM).then(|| format!("the answer took {} s", took.as_secs()))
            }
            Err(error) => Some(error.to_string().replace("failed to lookup address information: ", "")),
        };
    }
}

impl Default for Resolver {
    fn default() -> Self {
        Self::with(|name| Ok(name.to_socket_addrs()?.collect()))
    }
}

impl std::fmt::Debug for Resolver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Resolver").finish_non_exhaustive()
    }
}

impl Resolver {
    fn with(look_up: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static) -> Self {
        Self { look_up: Arc::new(look_up), names: Arc::default(), threads: Arc::new(Semaphore::new(THREADS_MAX)) }
    }

    /// The addresses of `name`, which is `host:port`. There is at least one.
    ///
    /// # Errors
    /// No look-up has succeeded yet. The kind is `TimedOut` if one is still running after `patience`.
    pub async fn addresses(&self, name: &str, patience: Duration) -> io::Result<Vec<SocketAddr>> {
        if let Ok(address) = name.parse() {
            return Ok(vec![address]);
        }
        let mut state = self.begin(name);
        let until = match &*state.borrow() {
            Name { addresses, running_since: Some(since), .. } if !addresses.is_empty() => *since + FRESH_WITHIN,
            _ => Instant::now() + patience,
        };
        let is_late = timeout_at(until, state.changed()).await.is_err();
        let known = state.borrow();
        if !known.addresses.is_empty() {
            return Ok(known.addresses.clone());
        }
        let kind = if is_late { io::ErrorKind::TimedOut } else { io::ErrorKind::NotFound };
        let cause = known.trouble.as_deref().unwrap_or("no name server has answered yet");
        Err(io::Error::new(kind, format!("the DNS look-up failed: {cause}")))
    }

    /// Adds to the reason of a failed connection that the addresses of `name` may be outdated, if they may.
    #[must_use]
    pub fn explain(&self, name: &str, reason: &str) -> String {
        match self.names.lock().get(name).and_then(|state| state.borrow().trouble()) {
            Some(cause) => format!("{reason} at its last known address (DNS look-up: {cause})"),
            None => reason.to_owned(),
        }
    }

    /// Begins a look-up unless one runs. The receiver sees a change when it has ended.
    fn begin(&self, name: &str) -> watch::Receiver<Name> {
        let mut names = self.names.lock();
        if names.len() >= NAMES_MAX && !names.contains_key(name) {
            names.pop_first();
        }
        let state = names.entry(name.to_owned()).or_default().clone();
        drop(names);
        let ended = state.subscribe();
        let mut is_new = false;
        state.send_if_modified(|known| {
            is_new = known.running_since.is_none();
            known.running_since.get_or_insert_with(Instant::now);
            false
        });
        if is_new && let Err(error) = self.spawn(name.to_owned(), state.clone()) {
            state.send_modify(|known| known.finish(Err(error)));
        }
        ended
    }

    fn spawn(&self, name: String, state: watch::Sender<Name>) -> io::Result<()> {
        let too_many = |_| io::Error::other(format!("{THREADS_MAX} other look-ups wait for a name server"));
        let permit = Arc::clone(&self.threads).try_acquire_owned().map_err(too_many)?;
        let look_up = Arc::clone(&self.look_up);
        let work = move || {
            let found = look_up(&name);
            drop(permit);
            state.send_modify(|known| known.finish(found));
        };
        std::thread::Builder::new().name("look-up".to_owned()).spawn(work).map(drop)
    }
}

/// The resolver of the nodes in this process. Each client has its own, because a program may fork during a look-up.
#[must_use]
pub fn of_nodes() -> &'static Resolver {
    static RESOLVER: LazyLock<Resolver> = LazyLock::new(Resolver::default);
    &RESOLVER
}

/// Lets [`of_nodes`] look up `address` in the background, if it has a name.
pub fn refresh(address: &str) {
    if address.parse::<SocketAddr>().is_err() {
        of_nodes().begin(address);
    }
}

/// The names of [`of_nodes`] whose latest look-up failed or was slow.
#[must_use]
pub fn troubles() -> Vec<Trouble> {
    let names = of_nodes().names.lock();
    names
        .iter()
        .filter_map(|(name, state)| Some(Trouble { cause: state.borrow().trouble()?, name: name.clone() }))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    const NAME: &str = "node.test:1";
    const LONG: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn a_late_answer_serves_later_attempts_until_there_is_a_better_one() {
        let (server, answers) = mpsc::channel();
        let answers = Mutex::new(answers);
        let resolver = Resolver::with(move |_| answers.lock().recv().map_err(io::Error::other)?);
        let answer = async |found| {
            let mut ended = resolver.begin(NAME);
            server.send(found).unwrap();
            ended.changed().await.unwrap();
        };
        let [old, new] = [1, 2].map(|host| SocketAddr::from(([127, 0, 0, host], 1)));

        for _ in 0..3 {
            let late = resolver.addresses(NAME, Duration::ZERO).await.unwrap_err();
            assert_eq!(late.kind(), io::ErrorKind::TimedOut);
            assert!(late.to_string().contains("DNS look-up"), "{late}");
        }
        assert_eq!(resolver.threads.available_permits(), THREADS_MAX - 1, "the attempts share one look-up");
        answer(Ok(vec![old])).await;
        assert_eq!(resolver.addresses(NAME, LONG).await.unwrap(), [old]);
        answer(Err(io::Error::other("no server"))).await;
        assert_eq!(resolver.addresses(NAME, LONG).await.unwrap(), [old]);
        assert!(resolver.explain(NAME, "refused").contains("no server"));
        answer(Ok(vec![new])).await;
        assert_eq!(resolver.addresses(NAME, LONG).await.unwrap(), [new]);
    }

    #[tokio::test]
    async fn an_unknown_name_is_no_timeout_and_an_ip_address_needs_no_server() {
        let resolver = Resolver::with(|_| Err(io::Error::other("unknown")));
        assert_eq!(resolver.addresses(NAME, LONG).await.unwrap_err().kind(), io::ErrorKind::NotFound);
        assert_eq!(resolver.addresses("[::1]:1", LONG).await.unwrap().len(), 1);
    }
}
