//! Turns the names in `join` into the processes behind them.
//!
//! A name can stand for all nodes, as a headless service of Kubernetes does. So each of its addresses is a peer. But one
//! machine can have several addresses, too, and listen at only one: `localhost` is `::1` and `127.0.0.1`.

use crate::Process;
use futures_util::future::join_all;
use meridian_env::names;
use std::{io, net::SocketAddr, time::Duration};

/// How long one attempt waits for a look-up. A later answer serves the next attempt.
const LOOK_UP_MAX: Duration = Duration::from_secs(1);

impl Process {
    /// The addresses of a name, if it has several. Otherwise there are none.
    async fn several_addresses(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        if self.config.dial.contains_key(name) {
            return Ok(Vec::new());
        }
        let found = names::of_nodes().addresses(name, LOOK_UP_MAX).await?;
        Ok(if found.len() > 1 { found } else { Vec::new() })
    }

    /// The other processes behind a name. If the look-up fails, this is the name, and connecting to it tells the reason.
    pub(super) async fn peers_at(&self, name: &str) -> Vec<String> {
        let found = self.several_addresses(name).await.unwrap_or_default();
        let mut peers: Vec<String> = found.iter().map(ToString::to_string).collect();
        if peers.is_empty() {
            peers.push(name.to_owned());
        }
        // If no other address is of the same version of IP, the name means this machine. Its own answer then says so.
        let own = found.iter().find(|at| at.to_string() == self.advertised);
        if own.is_some_and(|own| found.iter().any(|at| at != own && at.is_ipv4() == own.is_ipv4())) {
            peers.retain(|peer| *peer != self.advertised);
        }
        peers
    }

    /// The other processes in `join`. A name that `is_of_a_node` stands for one process.
    pub(super) async fn peers_in_join(&self, is_of_a_node: impl Fn(&str) -> bool) -> Vec<String> {
        let others = self.config.join.iter().filter(|name| **name != self.advertised).cloned();
        let (mut peers, names): (Vec<String>, Vec<String>) = others.partition(|name| is_of_a_node(name));
        peers.extend(join_all(names.iter().map(|name| self.peers_at(name))).await.concat());
        peers
    }

    /// The processes behind a name that must agree before a cluster is formed.
    ///
    /// # Errors
    /// Why they are not known, beginning with the name.
    pub(super) async fn peers_to_reserve(&self, name: &str) -> Result<Vec<String>, String> {
        let found = self.several_addresses(name).await.map_err(|error| format!("{name}: {error}"))?;
        let replies = join_all(found.iter().copied().map(async |at| self.identify(&at.to_string()).await.ok())).await;
        if found.is_empty() || replies.iter().flatten().any(|reply| reply.advertised == name) {
            return Ok(vec![name.to_owned()]);
        }
        let answers: Vec<_> = found.into_iter().zip(replies.iter().map(Option::is_some)).collect();
        Ok(needed(&answers).iter().map(ToString::to_string).collect())
    }
}

/// Gets each address of a name, and whether it has answered. If all have that are of one version of IP, silent addresses of
/// the other version belong to the same machines, and are left out.
fn needed(answers: &[(SocketAddr, bool)]) -> Vec<SocketAddr> {
    let is_whole = |is_ipv4: bool| {
        let mut of_version = answers.iter().filter(|(at, _)| at.is_ipv4() == is_ipv4).peekable();
        of_version.peek().is_some() && of_version.all(|(_, has_answered)| *has_answered)
    };
    let has_all = is_whole(true) || is_whole(false);
    answers.iter().filter(|(_, has_answered)| *has_answered || !has_all).map(|(at, _)| *at).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_address_is_needed_unless_the_other_version_of_ip_has_answered_whole() {
        let [first, second, ipv6] = ["127.0.0.1:1", "127.0.0.2:1", "[::1]:1"].map(|at| at.parse().unwrap());
        assert_eq!(needed(&[(ipv6, false), (first, true)]), [first]);
        assert_eq!(needed(&[(first, true), (second, false)]), [first, second]);
        assert_eq!(needed(&[(first, true), (second, false), (ipv6, false)]), [first, second, ipv6]);
    }
}
