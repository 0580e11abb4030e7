//! Connections between nodes and clients: TCP, or pipes in memory on a thread that runs in [virtual time](crate::VirtualTime).
//!
//! The types have the methods of tokio's TCP types that Meridian uses. With TCP, each call costs one `match` more.

pub(crate) mod memory;
mod pipe;

pub use memory::{MemoryListener, MemoryPort};
pub use pipe::Pipe;

use std::{
    io::{self, IoSlice},
    net::SocketAddr,
    pin::Pin,
    task::{Context, Poll},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpListener, TcpSocket, TcpStream, ToSocketAddrs, lookup_host},
};

/// Most connections that wait to be accepted.
const BACKLOG: u32 = 1_024;

/// One end of a connection.
#[derive(Debug)]
pub enum Stream {
    /// A socket of the system.
    Tcp(TcpStream),
    /// A connection in virtual time.
    Memory(Pipe),
}

impl Stream {
    /// Connects to the first of the addresses that accepts. In virtual time, only the first is tried.
    ///
    /// # Errors
    /// Why there is no connection.
    pub async fn connect(to: impl ToSocketAddrs) -> io::Result<Self> {
        let Some(network) = memory::current() else { return TcpStream::connect(to).await.map(Self::Tcp) };
        let address = lookup_host(to).await?.next().ok_or(io::ErrorKind::InvalidInput)?;
        network.connect(address).await.map(Self::Memory)
    }

    /// Sets `TCP_NODELAY`. A pipe never holds small writes back.
    ///
    /// # Errors
    /// The connection has ended.
    pub fn set_nodelay(&self, nodelay: bool) -> io::Result<()> {
        match self {
            Self::Tcp(stream) => stream.set_nodelay(nodelay),
            Self::Memory(_) => Ok(()),
        }
    }

    /// The address of this end.
    ///
    /// # Errors
    /// The connection has ended.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Tcp(stream) => stream.local_addr(),
            Self::Memory(pipe) => Ok(pipe.local),
        }
    }

    /// The address of the other end.
    ///
    /// # Errors
    /// The connection has ended.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Tcp(stream) => stream.peer_addr(),
            Self::Memory(pipe) => Ok(pipe.peer),
        }
    }

    /// The file descriptor. A pipe has none.
    #[must_use]
    pub fn descriptor(&self) -> Option<i32> {
        match self {
            Self::Tcp(stream) => crate::os::descriptor(stream),
            Self::Memory(_) => None,
        }
    }

    /// Waits for bytes, and copies them without consuming them. Returns their number, or 0 at the end of the stream.
    ///
    /// # Errors
    /// The connection has failed.
    pub async fn peek(&self, into: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Tcp(stream) => stream.peek(into).await,
            Self::Memory(pipe) => Ok(std::future::poll_fn(|cx| pipe.poll_peek(cx, into)).await),
        }
    }
}

impl From<TcpStream> for Stream {
    fn from(stream: TcpStream) -> Self {
        Self::Tcp(stream)
    }
}

impl AsyncRead for Stream {
    #[inline]
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_read(cx, into),
            Self::Memory(pipe) => pipe.poll_read(cx, into).map(Ok),
        }
    }
}

impl AsyncWrite for Stream {
    #[inline]
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_write(cx, bytes),
            Self::Memory(pipe) => pipe.poll_write(cx, &[IoSlice::new(bytes)]),
        }
    }

    #[inline]
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_write_vectored(cx, pieces),
            Self::Memory(pipe) => pipe.poll_write(cx, pieces),
        }
    }

    #[inline]
    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Neither kind of stream has a buffer to flush.
    #[inline]
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Memory(pipe) => {
                pipe.shutdown();
                Poll::Ready(Ok(()))
            }
        }
    }
}

/// A port that is reserved. It refuses connections until [`Self::listen`].
#[derive(Debug)]
pub enum Port {
    /// A socket of the system.
    Tcp(TcpSocket),
    /// A port in virtual time.
    Memory(MemoryPort),
}

impl Port {
    /// Reserves an address. Port 0 takes a free one.
    ///
    /// # Errors
    /// The address is in use, or is none of this machine.
    pub fn reserve(address: SocketAddr) -> io::Result<Self> {
        if let Some(network) = memory::current() {
            return network.reserve(address).map(Self::Memory);
        }
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        // Otherwise old connections of the previous process would block the address for a minute.
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        Ok(Self::Tcp(socket))
    }

    /// The address, with the port that was taken.
    ///
    /// # Errors
    /// The system does not tell it.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Tcp(socket) => socket.local_addr(),
            Self::Memory(port) => Ok(port.address),
        }
    }

    /// Begins to take connections.
    ///
    /// # Errors
    /// Another socket listens on the address.
    pub fn listen(self) -> io::Result<Listener> {
        match self {
            Self::Tcp(socket) => socket.listen(BACKLOG).map(Listener::Tcp),
            Self::Memory(port) => Ok(Listener::Memory(port.listen(BACKLOG as usize))),
        }
    }
}

/// A port that takes connections.
#[derive(Debug)]
pub enum Listener {
    /// A socket of the system.
    Tcp(TcpListener),
    /// A port in virtual time.
    Memory(MemoryListener),
}

impl Listener {
    /// Listens on a free port of the loopback address.
    ///
    /// # Errors
    /// No port is free.
    pub fn on_loopback() -> io::Result<Self> {
        Port::reserve(SocketAddr::from(([127, 0, 0, 1], 0)))?.listen()
    }

    /// The address, with the port that was taken.
    ///
    /// # Errors
    /// The system does not tell it.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Tcp(listener) => listener.local_addr(),
            Self::Memory(listener) => Ok(listener.port.address),
        }
    }

    /// Waits for the next connection. Also returns the address of its other end.
    ///
    /// # Errors
    /// The client has left already, or the process has no free descriptor.
    pub async fn accept(&self) -> io::Result<(Stream, SocketAddr)> {
        match self {
            Self::Tcp(listener) => listener.accept().await.map(|(stream, from)| (Stream::Tcp(stream), from)),
            Self::Memory(listener) => {
                let pipe = listener.accept().await;
                let from = pipe.peer;
                Ok((Stream::Memory(pipe), from))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::VirtualTime;
    use std::time::Duration;
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        time::{Instant, sleep, timeout},
    };

    async fn connected() -> (Stream, Stream) {
        let listener = Listener::on_loopback().unwrap();
        let client = Stream::connect(listener.local_addr().unwrap()).await.unwrap();
        (client, listener.accept().await.unwrap().0)
    }

    /// What the rest of Meridian expects of both kinds of stream.
    async fn behaves_as_tcp() {
        let port = Port::reserve(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
        let address = port.local_addr().unwrap();
        assert_eq!(Stream::connect(address).await.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        let listener = port.listen().unwrap();
        assert_eq!(Port::reserve(address).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        let mut client = Stream::connect(address).await.unwrap();
        let (mut server, from) = listener.accept().await.unwrap();
        assert_eq!((from, client.peer_addr().unwrap()), (client.local_addr().unwrap(), address));

        assert_eq!(client.write_vectored(&[IoSlice::new(b"ab"), IoSlice::new(b"c")]).await.unwrap(), 3);
        client.shutdown().await.unwrap();
        assert_eq!(client.write(b"d").await.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
        let mut first = [0];
        assert_eq!((server.peek(&mut first).await.unwrap(), &first), (1, b"a"));
        let mut all = String::new();
        server.read_to_string(&mut all).await.unwrap();
        assert_eq!(all, "abc");

        server.write_u8(7).await.unwrap();
        assert_eq!(client.read_u8().await.unwrap(), 7, "the other direction stays open");
        drop(client);
        let failed = async { while server.write(&[0; 1 << 10]).await.is_ok() {} };
        timeout(Duration::from_secs(60), failed).await.expect("writes to a closed connection fail");
    }

    #[tokio::test]
    async fn sockets_and_pipes_behave_alike() {
        behaves_as_tcp().await;
        tokio::time::pause();
        let _time = VirtualTime::begin();
        behaves_as_tcp().await;
    }

    #[tokio::test(start_paused = true)]
    async fn bytes_arrive_after_the_delay_and_in_order() {
        let time = VirtualTime::begin();
        let began = Instant::now();
        let (mut client, mut server) = connected().await;
        assert_eq!(began.elapsed(), Duration::from_millis(2), "a handshake takes a round trip");
        time.set_delay(Duration::from_millis(70));
        client.write_u8(1).await.unwrap();
        time.set_delay(Duration::from_millis(1));
        client.write_u8(2).await.unwrap();
        assert_eq!(server.read_u16().await.unwrap(), 0x0102);
        assert_eq!(began.elapsed(), Duration::from_millis(72));
    }

    #[tokio::test(start_paused = true)]
    async fn a_writer_waits_for_its_reader() {
        let _time = VirtualTime::begin();
        let (mut client, mut server) = connected().await;
        let sent: Vec<u8> = (0..3 * pipe::BUFFER_BYTES).map(|at| (at % 251) as u8).collect();
        let began = Instant::now();
        let write = async {
            client.write_all(&sent).await.unwrap();
            assert!(began.elapsed() >= Duration::from_secs(1));
        };
        let mut got = vec![0; sent.len()];
        let read = async {
            sleep(Duration::from_secs(1)).await;
            server.read_exact(&mut got).await.unwrap();
        };
        tokio::join!(write, read);
        assert!(got == sent);
    }
}
