//! Accepts connections, and keeps file descriptors free for the node's own files and for other nodes.
//!
//! The system limits the number of open files of a process, and connections count as files. It always uses the lowest free
//! descriptor, so the number of a new one tells how many are left:
//!
//! | descriptors | a new connection |
//! |---|---|
//! | the lowest | is accepted |
//! | the next eighth, up to [`FOR_NODES`] | is a *guest*: it stays only if it is that of a node (see `newcomers`) |
//! | the last eighth, up to [`FOR_FILES`] | is closed, because a node that cannot open the next file of its log has to stop |

use super::refusals;
use meridian_env::net;
use std::{io, time::Duration};
use tokio::time::sleep;

/// Descriptors that are kept for files and for connections to other nodes.
const FOR_FILES: u64 = 64;
/// Descriptors that are kept for connections from other nodes.
const FOR_NODES: u64 = 1_024;
/// Pause after a connection that was refused.
const PAUSE: Duration = Duration::from_millis(50);
/// The cause of a refusal for lack of descriptors.
pub(crate) const NO_ROOM: &str = "too many open files";

/// Who may use which descriptors.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shares {
    pub(crate) limit: u64,
    /// Clients get descriptors below this number.
    pub(crate) clients: u64,
    /// Guests get descriptors below this number.
    guests: u64,
}

impl Shares {
    /// The shares of the present limit, which `prlimit` can change at any time.
    pub(crate) fn now() -> Self {
        let limit = meridian_env::os::open_files_limit();
        let guests = limit - FOR_FILES.min(limit / 8);
        Self { limit, clients: guests - FOR_NODES.min(limit / 8), guests }
    }
}

/// A listener that refuses connections when few descriptors are left.
pub(crate) struct Acceptor {
    listener: net::Listener,
    takes_guests: bool,
}

impl Acceptor {
    /// For a port that nodes or operators need.
    pub(crate) const fn new(listener: net::Listener) -> Self {
        Self { listener, takes_guests: true }
    }

    /// For a port that only clients use.
    pub(crate) const fn for_clients(listener: net::Listener) -> Self {
        Self { listener, takes_guests: false }
    }

    /// Waits for the next connection. If it is a guest, also returns how many guests there may be.
    pub(crate) async fn accept(&self) -> (net::Stream, Option<usize>) {
        loop {
            match self.listener.accept().await {
                Ok((stream, from)) => {
                    let Some(descriptor) = stream.descriptor() else { return (stream, None) };
                    let descriptor = u64::from(descriptor.unsigned_abs());
                    let Shares { clients, guests, .. } = Shares::now();
                    if descriptor < clients {
                        return (stream, None);
                    }
                    if self.takes_guests && descriptor < guests {
                        // Lets displaced guests close their connections before the next one is accepted.
                        tokio::task::yield_now().await;
                        return (stream, Some((guests - clients).div_ceil(3) as usize));
                    }
                    refusals::descriptors(Some(from), NO_ROOM);
                }
                Err(error) if is_of_one_connection(&error) => continue,
                Err(error) => refusals::descriptors(None, &error.to_string()),
            }
            sleep(PAUSE).await;
        }
    }
}

/// Whether the error only means that the client has left already.
fn is_of_one_connection(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    matches!(error.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset)
}
