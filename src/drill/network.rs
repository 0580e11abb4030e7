//! The network between the nodes of a drill. It consists of proxies, or of network namespaces, which need root.

use super::{
    Error,
    namespaces::Namespaces,
    proxy::{Mode, Proxy},
};
use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, TcpListener, UdpSocket},
};

/// The range in which free ports are searched. It is below the ports that operating systems assign by themselves.
/// Otherwise another program could get the port of a node while the node is down.
const PORTS: std::ops::Range<u16> = 10_240..20_480;
/// The distance between the ports at which two drills with consecutive process ids begin their search. So a drill seldom gets the
/// ports of one that has just ended.
const SEARCH_DISTANCE: u64 = 64;

/// The network between nodes. Clients do not use it: they connect to each node directly.
#[derive(Debug)]
pub enum Network {
    /// All nodes are on loopback and connect to each other through proxies.
    Proxies {
        /// The address of each node as `host:port`.
        addresses: Vec<String>,
        /// The proxies by (from, to).
        links: BTreeMap<(usize, usize), Proxy>,
        /// Keeps other drills from the ports of the nodes. See `claim_ports`.
        claims: Vec<UdpSocket>,
    },
    /// Each node has a network namespace.
    Namespaces(Namespaces),
}

impl Network {
    /// Chooses free ports for the nodes, and starts the proxies between them. Different values of `place` lead to
    /// different ports.
    ///
    /// # Errors
    /// When there are not enough free ports.
    pub async fn proxies(nodes: usize, place: u64) -> Result<Self, Error> {
        let (ports, claims): (Vec<u16>, Vec<UdpSocket>) = claim_ports(nodes, place)?.into_iter().unzip();
        let addresses: Vec<String> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();

        let mut links = BTreeMap::new();
        for from in 0..nodes {
            for to in (0..nodes).filter(|to| *to != from) {
                let proxy = Proxy::start(addresses[to].clone()).await.map_err(Error::io("starting a proxy"))?;
                links.insert((from, to), proxy);
            }
        }
        Ok(Self::Proxies { addresses, links, claims })
    }

    /// The address of a node as `host:port`.
    #[must_use]
    pub fn address(&self, index: usize) -> String {
        match self {
            Self::Proxies { addresses, .. } => addresses[index].clone(),
            Self::Namespaces(spaces) => spaces.address(index),
        }
    }

    /// The words before a command that make it run in the namespace of a node. Empty for proxies.
    #[must_use]
    pub fn command_prefix(&self, index: usize) -> Vec<String> {
        match self {
            Self::Proxies { .. } => Vec::new(),
            Self::Namespaces(spaces) => spaces.command_prefix(index),
        }
    }

    /// The arguments that make a node connect to the others through the proxies.
    #[must_use]
    pub fn dial_arguments(&self, index: usize) -> Vec<String> {
        let Self::Proxies { addresses, links, .. } = self else { return Vec::new() };
        let of_this = links.iter().filter(|((from, _), _)| *from == index);
        of_this
            .flat_map(|((_, to), proxy)| ["--dial".to_owned(), format!("{}={}", addresses[*to], proxy.address())])
            .collect()
    }

    /// Stops data from `from` to `to`. Connections stay open.
    ///
    /// # Errors
    /// When the system refuses.
    pub fn disconnect(&mut self, from: usize, to: usize) -> Result<(), Error> {
        match self {
            Self::Proxies { links, .. } => links[&(from, to)].set(Mode::Disconnected),
            Self::Namespaces(spaces) => spaces.disconnect(from, to)?,
        }
        Ok(())
    }

    /// Whether [`Network::set_link`] has an effect.
    #[must_use]
    pub const fn can_set_links(&self) -> bool {
        matches!(self, Self::Proxies { .. })
    }

    /// Sets the mode of the proxy from `from` to `to`. Does nothing for namespaces.
    pub fn set_link(&self, from: usize, to: usize, mode: Mode) {
        if let Self::Proxies { links, .. } = self {
            links[&(from, to)].set(mode);
        }
    }

    /// Connects all nodes again.
    ///
    /// # Errors
    /// When the system refuses.
    pub fn heal(&mut self) -> Result<(), Error> {
        match self {
            Self::Proxies { links, .. } => links.values().for_each(|proxy| proxy.set(Mode::Open)),
            Self::Namespaces(spaces) => spaces.heal()?,
        }
        Ok(())
    }
}

/// Finds ports on which no process listens, and which no other drill has claimed. The search begins at a port that depends on
/// `place`.
///
/// The TCP port of a killed node is free. If another drill started a node there, this drill would judge the answers of that
/// cluster. So a drill claims each port by holding the UDP port of the same number.
fn claim_ports(count: usize, place: u64) -> Result<Vec<(u16, UdpSocket)>, Error> {
    let begin = (place.wrapping_mul(SEARCH_DISTANCE) % u64::from(PORTS.end - PORTS.start)) as u16;
    let mut claimed = Vec::new();
    for offset in 0..PORTS.end - PORTS.start {
        let port = PORTS.start + (begin + offset) % (PORTS.end - PORTS.start);
        let address = (Ipv4Addr::LOCALHOST, port);

        // The claim comes first, so that this test never takes a port at the moment when its node starts again.
        if let Ok(claim) = UdpSocket::bind(address)
            && TcpListener::bind(address).is_ok()
        {
            claimed.push((port, claim));
        }
        if claimed.len() == count {
            return Ok(claimed);
        }
    }
    Err(Error::Impossible(format!("there are no {count} free ports between {} and {}", PORTS.start, PORTS.end)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drills_that_begin_at_the_same_place_get_different_ports_although_no_node_listens() {
        let drills = [(); 3].map(|()| claim_ports(9, 6_101).unwrap());
        let all: std::collections::BTreeSet<u16> = drills.iter().flatten().map(|(port, _)| *port).collect();
        assert_eq!(all.len(), 27, "{drills:?}");
    }
}
