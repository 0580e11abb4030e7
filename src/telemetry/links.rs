//! The gauges of the links to other nodes. The recorder can remove no series, and nodes come and go. So these are kept here.

use super::{HANDLE, LINK_FULL_SECONDS, LINK_ROUND_TRIP_SECONDS, METRICS};
use meridian_base::key::NodeId;
use parking_lot::Mutex;
use std::{collections::BTreeMap, time::Duration};

/// The round trip of each link, and for how long it has been full.
static LINKS: Mutex<BTreeMap<NodeId, [Duration; 2]>> = Mutex::new(BTreeMap::new());

/// Sets the gauges of the link to a node.
pub fn set(peer: NodeId, round_trip: Duration, full_for: Duration) {
    if HANDLE.get().is_some() {
        LINKS.lock().insert(peer, [round_trip, full_for]);
    }
}

/// Removes the series of a node.
pub fn remove(peer: NodeId) {
    LINKS.lock().remove(&peer);
}

/// The gauges in the text format of Prometheus.
pub(super) fn render() -> String {
    let links = LINKS.lock();
    let mut text = String::new();
    if links.is_empty() {
        return text;
    }
    for (place, name) in [LINK_ROUND_TRIP_SECONDS, LINK_FULL_SECONDS].into_iter().enumerate() {
        let help = METRICS.iter().find(|metric| metric.name == name).map_or("", |metric| metric.help);
        text += &format!("# HELP {name} {help}\n# TYPE {name} gauge\n");
        for (peer, times) in links.iter() {
            text += &format!("{name}{{peer=\"{peer}\"}} {}\n", times[place].as_secs_f64());
        }
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{install_metrics, render_metrics};

    #[test]
    fn the_series_of_a_node_can_be_removed() {
        install_metrics();
        set(NodeId(7), Duration::from_millis(250), Duration::ZERO);
        assert!(render_metrics().contains("\nmeridian_link_round_trip_seconds{peer=\"n7\"} 0.25\n"));
        assert!(render_metrics().contains("\nmeridian_link_full_seconds{peer=\"n7\"} 0\n"));
        remove(NodeId(7));
        assert!(!render_metrics().contains("peer="));
    }
}
