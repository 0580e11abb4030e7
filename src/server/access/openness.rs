//! How open the cluster is: whether it accepts plain connections, and requests without a token.
//!
//! An open cluster keeps working, but everybody who can reach its nodes can use it. So its nodes say that it is open, in
//! a metric and in findings.

use crate::Process;
use meridian_placement::{
    access::ANONYMOUS,
    diagnosis::{Finding, Kind},
};
use meridian_telemetry as telemetry;
use metrics::{counter, gauge};
use std::{net::IpAddr, sync::Arc, time::Duration};
use tokio::time::sleep;

/// How often metrics are published.
const PUBLISH_EVERY: Duration = Duration::from_secs(1);

impl Process {
    /// Whether the nodes accept plain connections.
    fn accepts_plain(&self) -> bool {
        !self.security.requires_tls()
    }

    /// Whether requests without a token can do anything.
    pub(crate) fn accepts_anonymous(&self) -> bool {
        self.running.load().as_ref().is_some_and(|running| {
            let map = running.responder.node().routing().look();
            map.users().account(ANONYMOUS).is_none_or(|anonymous| anonymous.user.all_grants().next().is_some())
        })
    }

    /// Says that others in the network can use the cluster, for people. Nothing if only this machine reaches the node.
    pub(crate) fn openness_warnings(&self) -> Vec<Finding> {
        let for_etcd =
            self.config.etcd_listen.iter().map(|port| port.address).find(|address| !address.ip().is_loopback());
        warnings(for_etcd.unwrap_or(self.config.listen).ip(), self.accepts_plain(), self.accepts_anonymous())
    }
}

/// The warnings of a node that listens on this address.
fn warnings(listens_on: IpAddr, accepts_plain: bool, accepts_anonymous: bool) -> Vec<Finding> {
    const PLAIN: &str = "the nodes accept plain connections: others in the network can read and change what is sent; see \
                         `meridian cluster encrypt`";
    const ANONYMOUS: &str = "requests without a token are accepted: whoever can reach a node can use the cluster; see \
                             \"Users\" in docs/operate/security.md (`meridian docs security#users`)";
    let found =
        [(accepts_plain, Kind::PlainConnections, PLAIN), (accepts_anonymous, Kind::AnonymousRequests, ANONYMOUS)];
    let found = found.into_iter().filter(|(is_open, ..)| *is_open && !listens_on.is_loopback());
    found.map(|(_, kind, what)| kind.finding(what, "", "")).collect()
}

/// Publishes metrics until the task is aborted.
pub(crate) async fn publish(process: Arc<Process>) {
    loop {
        sleep(PUBLISH_EVERY).await;
        let anonymous = process.audit.take_anonymous();
        if anonymous > 0 {
            counter!(telemetry::REQUESTS_ANONYMOUS_TOTAL).increment(anonymous);
        }
        for (by, is_open) in [("plain", process.accepts_plain()), ("anonymous", process.accepts_anonymous())] {
            gauge!(telemetry::CLUSTER_OPEN, "by" => by).set(u8::from(is_open));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_open_node_warns_if_other_machines_can_reach_it() {
        let warnings = |ip: &str, plain, anonymous| -> String {
            warnings(ip.parse().unwrap(), plain, anonymous).iter().map(Finding::to_string).collect()
        };
        for ip in ["0.0.0.0", "10.0.0.1", "::"] {
            assert!(warnings(ip, true, false).contains("plain connections"));
            assert!(warnings(ip, false, true).contains("without a token"));
            assert_eq!(warnings(ip, false, false), "");
        }
        assert_eq!(warnings("127.0.0.1", true, true) + &warnings("::1", true, true), "");
    }
}
