//! Asks Linux how many bytes wait in the node's TCP connections, as `ss` does (`sock_diag(7)`).
//!
//! A write to a socket succeeds long after the link is full, because the kernel buffers megabytes. So only the kernel knows.
//!
//! Bytes wait for the node's own link if they are in the queue of its device, or if TCP holds them back on a short path.
//! A slow reader, a long path and a connection within the machine do not count: another node would fare no better.

use socket2::{Domain, Socket, Type};
use std::{
    collections::BTreeSet,
    io::{self, Read as _},
    time::Duration,
};

/// A path is short up to this round trip.
const NEAR_US: u32 = 2_000;
const TIMEOUT: Duration = Duration::from_secs(1);
/// The kernel sends no longer datagram.
const DATAGRAM_BYTES: usize = 32 << 10;

// From the headers of Linux.
const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const AF_NETLINK: i32 = 16;
const NETLINK_SOCK_DIAG: i32 = 4;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST_DUMP: u16 = 0x301;
const NLMSG_DONE: u16 = 3;
const IPPROTO_TCP: u8 = 6;
const TCPF_ESTABLISHED: u32 = 2;
const INET_DIAG_INFO: u16 = 2;
const INET_DIAG_SKMEMINFO: u16 = 7;
const NLMSGHDR_BYTES: usize = 16;
const INET_DIAG_REQ_BYTES: usize = 56;
const INET_DIAG_MSG_BYTES: usize = 72;

/// Sums over connections.
#[derive(Clone, Copy, Debug, Default)]
pub struct SendQueues {
    /// Bytes that wait for the link.
    pub waiting: u64,
    /// Bytes that the open connections have delivered so far.
    pub delivered: u64,
}

/// Sums up the connections to other machines that have one of these ports at either end.
///
/// # Errors
/// `Unsupported` on other systems, and in some sandboxes.
pub fn measure(ports: &BTreeSet<u16>) -> io::Result<SendQueues> {
    let mut sums = SendQueues::default();
    for family in [AF_INET, AF_INET6] {
        for_each_connection(family, |one| {
            if !one.is_local && one.ports.iter().any(|port| ports.contains(port)) {
                sums.waiting += u64::from(one.waiting());
                sums.delivered += one.delivered;
            }
        })?;
    }
    Ok(sums)
}

#[derive(Clone, Copy, Debug, Default)]
struct Connection {
    /// Here and there.
    ports: [u16; 2],
    is_local: bool,
    /// Bytes that are not acknowledged, including the unsent ones.
    queued: u32,
    unsent: u32,
    /// Memory of the packets in the device's queue.
    in_device: u32,
    segment_bytes: u32,
    /// What the receiver accepts. 0 before Linux 5.4.
    window: u32,
    round_trip_min_us: u32,
    delivered: u64,
}

impl Connection {
    /// Reads an `inet_diag_msg` with its attributes. The offsets in `info` are those of `tcp_info`.
    fn parse(message: &[u8]) -> Option<Self> {
        let attributes = message.get(INET_DIAG_MSG_BYTES..)?;
        let info = attribute(attributes, INET_DIAG_INFO)?;
        Some(Self {
            ports: [bytes_at(message, 4)?, bytes_at(message, 6)?].map(u16::from_be_bytes),
            is_local: message[8..24] == message[24..40],
            queued: u32_at(message, 60)?,
            unsent: u32_at(info, 144)?,
            in_device: u32_at(attribute(attributes, INET_DIAG_SKMEMINFO)?, 8)?,
            segment_bytes: u32_at(info, 16)?,
            window: u32_at(info, 228).unwrap_or(0),
            round_trip_min_us: u32_at(info, 148)?,
            delivered: u64::from_ne_bytes(bytes_at(info, 120)?),
        })
    }

    fn waiting(&self) -> u32 {
        let in_flight = self.queued.saturating_sub(self.unsent);
        let has_window = in_flight.saturating_add(self.segment_bytes) <= self.window;
        let held_back = if has_window && self.round_trip_min_us <= NEAR_US { self.unsent } else { 0 };
        self.in_device.min(in_flight) + held_back
    }
}

fn bytes_at<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    bytes_at(bytes, at).map(u16::from_ne_bytes)
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    bytes_at(bytes, at).map(u32::from_ne_bytes)
}

fn attribute(mut all: &[u8], kind: u16) -> Option<&[u8]> {
    loop {
        let length = usize::from(u16_at(all, 0)?);
        let value = all.get(4..length)?;
        if u16_at(all, 2)? == kind {
            return Some(value);
        }
        all = all.get(length.next_multiple_of(4)..)?;
    }
}

fn request(family: u8) -> Vec<u8> {
    let length = NLMSGHDR_BYTES + INET_DIAG_REQ_BYTES;
    let mut request = Vec::from((length as u32).to_ne_bytes());
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend(NLM_F_REQUEST_DUMP.to_ne_bytes());
    request.resize(NLMSGHDR_BYTES, 0);
    request.extend([family, IPPROTO_TCP, 1 << (INET_DIAG_INFO - 1) | 1 << (INET_DIAG_SKMEMINFO - 1), 0]);
    request.extend(TCPF_ESTABLISHED.to_ne_bytes());
    request.resize(length, 0);
    request
}

fn for_each_connection(family: u8, mut visit: impl FnMut(Connection)) -> io::Result<()> {
    if !cfg!(target_os = "linux") {
        return Err(io::ErrorKind::Unsupported.into());
    }
    let mut socket = Socket::new(Domain::from(AF_NETLINK), Type::DGRAM, Some(NETLINK_SOCK_DIAG.into()))?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.send(&request(family))?;
    let mut datagram = vec![0; DATAGRAM_BYTES];
    loop {
        let received = socket.read(&mut datagram)?;
        let mut rest = &datagram[..received];
        while let Some(length) = u32_at(rest, 0).map(|length| length as usize) {
            let body = rest.get(NLMSGHDR_BYTES..length).ok_or(io::ErrorKind::InvalidData)?;
            match u16_at(rest, 4) {
                Some(SOCK_DIAG_BY_FAMILY) => Connection::parse(body).into_iter().for_each(&mut visit),
                Some(NLMSG_DONE) if u32_at(body, 0) == Some(0) => return Ok(()),
                _ => return Err(io::ErrorKind::Unsupported.into()),
            }
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_reader_and_a_long_path_are_no_full_link() {
        let near =
            Connection { queued: 9_000, unsent: 6_000, segment_bytes: 1_000, window: 64_000, ..Connection::default() };
        let far = Connection { round_trip_min_us: 30_000, ..near };
        let all = [near, Connection { window: 3_500, ..near }, far, Connection { in_device: 4_000, ..far }];
        assert_eq!(all.map(|one| one.waiting()), [6_000, 0, 0, 3_000]);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn the_kernel_tells_of_a_connection_that_is_not_read() {
        use std::{io::Write as _, net};
        let listener = net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut stream = net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        stream.set_nonblocking(true).unwrap();
        let written: usize = (0..1_000).map_while(|_| stream.write(&vec![0; 1 << 20]).ok()).sum();
        let ports = [stream.local_addr(), stream.peer_addr()].map(|address| address.unwrap().port());
        let mut found = Vec::new();
        for_each_connection(AF_INET, |one| found.extend((one.ports == ports).then_some(one))).unwrap();
        let one = found[0];
        assert!(
            one.is_local && one.unsent > 0 && one.unsent <= one.queued && one.queued as usize <= written,
            "{one:?}"
        );
        assert_eq!(measure(&[ports[1]].into()).unwrap().delivered, 0);
    }
}
