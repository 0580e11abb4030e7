//! The ports of a network in memory. It is one machine: a port is the same under each IP address.

use super::pipe::Pipe;
use parking_lot::Mutex;
use std::{cell::RefCell, collections::BTreeMap, io, net::SocketAddr, sync::Arc, time::Duration};
use tokio::{sync::mpsc, time::sleep};

/// The time that bytes need in one direction, unless a test changes it. It is one tick of tokio's timers. Without a delay,
/// a client that sends requests in a loop would never let the clock advance.
const DELAY: Duration = Duration::from_millis(1);
/// Free ports are taken from this number on, in turn.
const FREE_PORTS_FROM: u16 = 32_768;

thread_local! {
    /// The network of this thread, while it is in virtual time.
    pub(crate) static CURRENT: RefCell<Option<Arc<Network>>> = const { RefCell::new(None) };
}

/// The network in memory, if this thread is in virtual time.
pub(super) fn current() -> Option<Arc<Network>> {
    CURRENT.try_with(|current| current.borrow().clone()).ok().flatten()
}

#[derive(Debug)]
pub(crate) struct Network {
    pub(crate) delay: Arc<Mutex<Duration>>,
    ports: Mutex<Ports>,
}

#[derive(Debug, Default)]
struct Ports {
    /// The reserved ports. Those that listen have a queue of connections.
    reserved: BTreeMap<u16, Option<mpsc::Sender<Pipe>>>,
    last_taken: u16,
}

impl Ports {
    fn next_free(&mut self) -> io::Result<u16> {
        let later = (self.last_taken.max(FREE_PORTS_FROM)..=u16::MAX).skip(1);
        let free = later.chain(FREE_PORTS_FROM..=u16::MAX).find(|port| !self.reserved.contains_key(port));
        self.last_taken = free.ok_or(io::ErrorKind::AddrNotAvailable)?;
        Ok(self.last_taken)
    }
}

impl Network {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self { delay: Arc::new(Mutex::new(DELAY)), ports: Mutex::default() })
    }

    fn delay(&self) -> Duration {
        *self.delay.lock()
    }

    pub(super) fn reserve(self: Arc<Self>, mut address: SocketAddr) -> io::Result<MemoryPort> {
        let mut ports = self.ports.lock();
        if address.port() == 0 {
            address.set_port(ports.next_free()?);
        }
        if ports.reserved.contains_key(&address.port()) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        ports.reserved.insert(address.port(), None);
        drop(ports);
        Ok(MemoryPort { network: self, address })
    }

    /// Takes one round trip. While the listener's queue is full, it waits, as TCP does.
    pub(super) async fn connect(self: Arc<Self>, to: SocketAddr) -> io::Result<Pipe> {
        let from = SocketAddr::new(to.ip(), self.ports.lock().next_free()?);
        sleep(2 * self.delay()).await;
        let queue = self.ports.lock().reserved.get(&to.port()).cloned().flatten();
        let queue = queue.ok_or(io::ErrorKind::ConnectionRefused)?;
        let (client, server) = Pipe::pair(&self.delay, from, to);
        queue.send(server).await.map_err(|_closed| io::ErrorKind::ConnectionRefused)?;
        Ok(client)
    }
}

/// A reserved port in memory. Dropping it frees the port.
#[derive(Debug)]
pub struct MemoryPort {
    network: Arc<Network>,
    pub(super) address: SocketAddr,
}

impl MemoryPort {
    pub(super) fn listen(self, backlog: usize) -> MemoryListener {
        let (queue, waiting) = mpsc::channel(backlog);
        self.network.ports.lock().reserved.insert(self.address.port(), Some(queue));
        MemoryListener { port: self, waiting: tokio::sync::Mutex::new(waiting) }
    }
}

impl Drop for MemoryPort {
    fn drop(&mut self) {
        self.network.ports.lock().reserved.remove(&self.address.port());
    }
}

/// A port in memory that takes connections.
#[derive(Debug)]
pub struct MemoryListener {
    pub(super) port: MemoryPort,
    waiting: tokio::sync::Mutex<mpsc::Receiver<Pipe>>,
}

impl MemoryListener {
    pub(super) async fn accept(&self) -> Pipe {
        self.waiting.lock().await.recv().await.expect("the network keeps the queue while the port is reserved")
    }
}
