//! A TCP proxy for one direction between two nodes. It can hold, delay or throttle data, or refuse connections.
//!
//! Node 1 connects to node 2 only through the proxy 1→2, and node 2 to node 1 only through 2→1. Nodes send their
//! messages on connections that they have opened themselves. So if only the proxy 1→2 is disconnected, node 2 receives
//! nothing from node 1, but node 1 still receives messages of node 2.
//!
//! Invariants:
//! * a disconnected proxy is silent: it accepts connections and keeps them open, but forwards nothing, not even the end
//!   of a connection. When it is open again, it forwards what it has held, as a network does that repeats lost packets;
//! * the bytes of a connection are never lost or reordered while it is open;
//! * a connection holds at most [`CHUNKS_MAX`] chunks of [`COPY_BYTES`]. Then its sender has to wait.

use bytes::{Bytes, BytesMut};
use meridian_env as env;
use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::{Mutex, mpsc, watch},
    time::{Instant, sleep, sleep_until},
};

/// Maximum number of bytes that are read at once.
pub const COPY_BYTES: usize = 16 << 10;
/// Maximum number of chunks that are held in one direction of a connection.
pub const CHUNKS_MAX: usize = 64;
/// Number of bytes that are written at once in [`Mode::Throttled`].
const THROTTLED_BYTES: usize = 512;

/// What the proxy does with data and connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Mode {
    /// Forwards data at once.
    #[default]
    Open,
    /// Holds all data, and keeps connections open.
    Disconnected,
    /// Closes all connections, and new ones as well.
    Refuse,
    /// Forwards data after a delay.
    Delayed {
        /// The delay.
        delay: Duration,
    },
    /// Forwards data at a limited rate.
    Throttled {
        /// The limit.
        bytes_per_s: u32,
    },
    /// Acts as a long and thin link: all connections share one rate, and their data arrives after a delay.
    Shaped {
        /// The delay.
        delay: Duration,
        /// The rate of all connections together.
        bytes_per_s: u32,
    },
}

/// The link that the connections of a proxy share in [`Mode::Shaped`]. It carries one chunk at a time.
#[derive(Debug, Default)]
struct Wire(Mutex<()>);

impl Wire {
    /// Waits for the chunks of other connections, and then for as long as these bytes take.
    async fn carry(&self, bytes: usize, bytes_per_s: u32) {
        let _turn = self.0.lock().await;
        sleep(time_for(bytes, bytes_per_s)).await;
    }
}

fn time_for(bytes: usize, bytes_per_s: u32) -> Duration {
    Duration::from_secs(bytes as u64) / bytes_per_s.max(1)
}

/// A running proxy. It ends when it is dropped.
#[derive(Debug)]
pub struct Proxy {
    address: SocketAddr,
    mode: watch::Sender<Mode>,
}

impl Proxy {
    /// Starts a proxy on a free port of loopback. It forwards connections to `target`.
    ///
    /// # Errors
    /// When there is no port.
    pub async fn start(target: String) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let mode = watch::Sender::new(Mode::Open);
        let seen = mode.subscribe();
        env::spawn(async move {
            let mut ended = seen.clone();
            tokio::select! {
                () = accept(listener, target.into(), seen) => {}
                () = closed(&mut ended) => {}
            }
        });
        Ok(Self { address, mode })
    }

    /// The address on which it listens.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Changes the mode of all connections, existing and new ones.
    pub fn set(&self, mode: Mode) {
        self.mode.send_replace(mode);
    }
}

/// Waits until the proxy is dropped.
async fn closed(mode: &mut watch::Receiver<Mode>) {
    while mode.changed().await.is_ok() {}
}

async fn accept(listener: TcpListener, target: Arc<str>, mode: watch::Receiver<Mode>) {
    let wire = Arc::new(Wire::default());
    loop {
        match listener.accept().await {
            Ok((inbound, _)) => {
                let (target, mode) = (Arc::clone(&target), mode.clone());
                let wire = Arc::clone(&wire);
                env::spawn(async move {
                    let (mut refused, mut ended) = (mode.clone(), mode.clone());
                    tokio::select! {
                        () = connection(inbound, &target, &wire, mode) => {}
                        _ = refused.wait_for(|mode| *mode == Mode::Refuse) => {}
                        () = closed(&mut ended) => {}
                    }
                });
            }
            // There are too many open files, or the client has closed the connection already.
            Err(_) => sleep(Duration::from_millis(10)).await,
        }
    }
}

async fn connection(inbound: TcpStream, target: &str, wire: &Wire, mut mode: watch::Receiver<Mode>) {
    wait_connected(&mut mode).await;
    let Ok(outbound) = TcpStream::connect(target).await else { return };
    // Without Nagle's algorithm, the kernel adds no delay of its own.
    let (_, _) = (inbound.set_nodelay(true), outbound.set_nodelay(true));
    let (from_client, to_client) = inbound.into_split();
    let (from_server, to_server) = outbound.into_split();
    let mut after = mode.clone();
    tokio::select! {
        () = forward(from_client, to_server, wire, mode.clone()) => {}
        () = forward(from_server, to_client, wire, mode) => {}
    }
    // The end of a connection is not forwarded while the proxy is disconnected.
    wait_connected(&mut after).await;
}

/// Waits until the proxy is not disconnected.
async fn wait_connected(mode: &mut watch::Receiver<Mode>) {
    // An error means that the proxy was dropped. Then its connections end anyway; see `accept`.
    let _ = mode.wait_for(|mode| *mode != Mode::Disconnected).await;
}

/// Forwards data in one direction until either side closes the connection.
async fn forward(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, wire: &Wire, mode: watch::Receiver<Mode>) {
    let (queue, mut queued) = mpsc::channel::<(Instant, Bytes)>(CHUNKS_MAX);
    let mut mode_when_writing = mode.clone();
    let reading = async move {
        let mut chunk = BytesMut::with_capacity(COPY_BYTES);
        while matches!(from.read_buf(&mut chunk).await, Ok(1..)) {
            let now = *mode.borrow();
            let delay = match now {
                Mode::Delayed { delay } => delay,
                Mode::Shaped { delay, bytes_per_s } => {
                    // Without the pause, small chunks would fill the queue, and later ones would be delayed twice.
                    tokio::join!(wire.carry(chunk.len(), bytes_per_s), sleep(delay / CHUNKS_MAX as u32));
                    delay
                }
                _ => Duration::ZERO,
            };
            if queue.send((Instant::now() + delay, chunk.split().freeze())).await.is_err() {
                return;
            }
            chunk.reserve(COPY_BYTES);
        }
    };
    let writing = async move {
        while let Some((due, chunk)) = queued.recv().await {
            sleep_until(due).await;
            if write(&mut to, chunk, &mut mode_when_writing).await.is_err() {
                return;
            }
        }
        // Dropping `to` closes the connection, which must not be noticed while the proxy is disconnected.
        wait_connected(&mut mode_when_writing).await;
    };
    tokio::pin!(writing);
    // When the sender closes the connection, the queued data is still written.
    tokio::select! {
        () = &mut writing => return,
        () = reading => {}
    }
    writing.await;
}

async fn write(to: &mut OwnedWriteHalf, mut chunk: Bytes, mode: &mut watch::Receiver<Mode>) -> io::Result<()> {
    while !chunk.is_empty() {
        wait_connected(mode).await;
        let now = *mode.borrow();
        match now {
            Mode::Throttled { bytes_per_s } => {
                let part = chunk.split_to(chunk.len().min(THROTTLED_BYTES));
                to.write_all(&part).await?;
                sleep(time_for(part.len(), bytes_per_s)).await;
            }
            _ => to.write_all(&std::mem::take(&mut chunk)).await?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::timeout;

    const MOMENT: Duration = Duration::from_millis(150);

    /// A server that answers every byte with itself plus one.
    async fn echo() -> String {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        env::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                env::spawn(async move {
                    while let Ok(byte) = stream.read_u8().await {
                        let _ = stream.write_u8(byte + 1).await;
                    }
                });
            }
        });
        address
    }

    async fn ask(stream: &mut TcpStream, byte: u8) -> io::Result<u8> {
        stream.write_u8(byte).await?;
        stream.read_u8().await
    }

    #[tokio::test]
    async fn a_disconnected_proxy_holds_data_until_it_is_open_again() {
        let proxy = Proxy::start(echo().await).await.unwrap();
        let mut stream = TcpStream::connect(proxy.address()).await.unwrap();
        assert_eq!(ask(&mut stream, 1).await.unwrap(), 2);
        proxy.set(Mode::Disconnected);
        assert!(timeout(MOMENT, ask(&mut stream, 5)).await.is_err(), "neither an answer nor an end");
        let mut new = timeout(MOMENT, TcpStream::connect(proxy.address())).await.unwrap().unwrap();
        assert!(timeout(MOMENT, ask(&mut new, 7)).await.is_err(), "new connections hang as well");
        proxy.set(Mode::Open);
        assert_eq!(stream.read_u8().await.unwrap(), 6);
        assert_eq!(new.read_u8().await.unwrap(), 8);
    }

    #[tokio::test]
    async fn a_disconnected_proxy_does_not_forward_the_end_of_a_connection() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let proxy = Proxy::start(listener.local_addr().unwrap().to_string()).await.unwrap();
        let mut stream = TcpStream::connect(proxy.address()).await.unwrap();
        stream.write_u8(1).await.unwrap();
        let (mut server, _) = listener.accept().await.unwrap();
        assert_eq!(server.read_u8().await.unwrap(), 1);
        proxy.set(Mode::Disconnected);
        drop(stream);
        assert!(timeout(MOMENT, server.read_u8()).await.is_err());
        proxy.set(Mode::Open);
        assert!(server.read_u8().await.is_err(), "now it has ended");
    }

    #[tokio::test]
    async fn refuse_closes_existing_and_new_connections() {
        let proxy = Proxy::start(echo().await).await.unwrap();
        let mut stream = TcpStream::connect(proxy.address()).await.unwrap();
        assert_eq!(ask(&mut stream, 1).await.unwrap(), 2);
        proxy.set(Mode::Refuse);
        assert!(stream.read_u8().await.is_err());
        let mut new = TcpStream::connect(proxy.address()).await.unwrap();
        assert!(ask(&mut new, 1).await.is_err());
    }

    #[tokio::test]
    async fn data_can_be_delayed_and_throttled() {
        let proxy = Proxy::start(echo().await).await.unwrap();
        let mut stream = TcpStream::connect(proxy.address()).await.unwrap();
        proxy.set(Mode::Delayed { delay: MOMENT });
        let before = Instant::now();
        assert_eq!(ask(&mut stream, 1).await.unwrap(), 2);
        assert!(before.elapsed() >= MOMENT * 2, "there and back");
        proxy.set(Mode::Throttled { bytes_per_s: 10 });
        let before = Instant::now();
        assert_eq!(ask(&mut stream, 1).await.unwrap(), 2);
        assert_eq!(ask(&mut stream, 1).await.unwrap(), 2);
        assert!(before.elapsed() >= Duration::from_millis(100));
    }

    #[tokio::test]
    async fn the_connections_of_a_shaped_link_share_its_rate_and_are_delayed() {
        let proxy = Proxy::start(echo().await).await.unwrap();
        let mut one = TcpStream::connect(proxy.address()).await.unwrap();
        let mut other = TcpStream::connect(proxy.address()).await.unwrap();
        proxy.set(Mode::Shaped { delay: MOMENT, bytes_per_s: 10 });
        let before = Instant::now();
        let answers = tokio::try_join!(ask(&mut one, 1), ask(&mut other, 5)).unwrap();
        assert_eq!(answers, (2, 6));
        assert!(before.elapsed() >= MOMENT * 2 + time_for(3, 10), "the last answer waits for both requests");
    }

    #[tokio::test]
    async fn a_dropped_proxy_ends_its_connections() {
        let proxy = Proxy::start(echo().await).await.unwrap();
        let mut stream = TcpStream::connect(proxy.address()).await.unwrap();
        assert_eq!(ask(&mut stream, 1).await.unwrap(), 2);
        let address = proxy.address();
        drop(proxy);
        assert!(stream.read_u8().await.is_err());
        assert!(TcpStream::connect(address).await.is_err());
    }
}
