//! The counters and histograms that etcd's own alerts and dashboard read. Each store has its own, because tenants may read them.

use crate::{
    LOG_SYNC_SECONDS,
    histograms::{self, Durations},
};
use meridian_base::key::NodeId;
use std::{collections::BTreeMap, time::Duration};

/// The codes of gRPC by their numbers, as Go writes them.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// What one node has counted for one store.
#[derive(Debug, Default)]
pub struct StoreSeries {
    /// By the number of the method.
    methods: BTreeMap<u8, Box<MethodSeries>>,
    /// Bytes of the requests of clients.
    pub received_bytes: u64,
    /// Bytes of their replies.
    pub sent_bytes: u64,
    /// Writes that have found no leader, or have timed out.
    pub failed_writes: u64,
    /// The term of the last leader that was seen.
    term: u64,
    leader_changes: u64,
    peers: BTreeMap<NodeId, PeerSeries>,
}

#[derive(Debug, Default)]
struct MethodSeries {
    open_streams: u64,
    handled: [u64; CODES.len()],
    times: Durations,
}

#[derive(Debug, Default)]
struct PeerSeries {
    round_trips: Durations,
    /// The samples at which it was out of contact.
    failures: u64,
}

impl StoreSeries {
    /// Counts a call that has ended with this code of gRPC.
    pub fn count_call(&mut self, method: u8, code: u8, time: Duration) {
        let series = self.methods.entry(method).or_default();
        series.handled.get_mut(usize::from(code)).into_iter().for_each(|count| *count += 1);
        series.times.add(time);
    }

    /// Counts a stream that begins (1) or ends (-1).
    pub fn count_stream(&mut self, method: u8, change: i64) {
        let series = self.methods.entry(method).or_default();
        series.open_streams = series.open_streams.saturating_add_signed(change);
    }

    /// Notes the term if it has a leader, and the round trip to each other member if it is in contact.
    pub fn sample(&mut self, led_term: Option<u64>, round_trips: BTreeMap<NodeId, Option<Duration>>) {
        if let Some(term) = led_term.filter(|term| *term != self.term) {
            self.term = term;
            self.leader_changes += 1;
        }

        self.peers.retain(|peer, _| round_trips.contains_key(peer));
        for (peer, round_trip) in round_trips {
            let series = self.peers.entry(peer).or_default();
            match round_trip {
                Some(time) => series.round_trips.add(time),
                None => series.failures += 1,
            }
        }
    }

    /// The text for Prometheus. `labels_of` gives the labels of a method.
    #[must_use]
    pub fn render(&self, labels_of: fn(u8) -> String) -> String {
        let mut page = Families::default();
        page.counter("etcd_network_client_grpc_received_bytes_total", "", self.received_bytes);
        page.counter("etcd_network_client_grpc_sent_bytes_total", "", self.sent_bytes);
        page.counter("etcd_server_leader_changes_seen_total", "", self.leader_changes);
        page.counter("etcd_server_proposals_failed_total", "", self.failed_writes);
        page.histogram("etcd_disk_wal_fsync_duration_seconds", |name| histograms::render_as(LOG_SYNC_SECONDS, name));

        for (method, MethodSeries { open_streams, handled, times }) in
            self.methods.iter().map(|(id, one)| (*id, &**one))
        {
            let labels = labels_of(method);
            page.counter("grpc_server_started_total", &labels, open_streams + handled.iter().sum::<u64>());
            // The dashboard subtracts these from the started streams, so one must exist.
            for (code, count) in CODES.iter().zip(handled).filter(|(code, count)| **count > 0 || **code == CODES[0]) {
                page.counter("grpc_server_handled_total", &format!("grpc_code=\"{code}\",{labels}"), *count);
            }
            page.histogram("grpc_server_handling_seconds", |name| times.render(name, labels));
        }

        for (peer, PeerSeries { round_trips, failures }) in &self.peers {
            let labels = format!("To=\"{:x}\"", peer.0);
            page.counter("etcd_network_peer_sent_failures_total", &labels, *failures);
            page.histogram("etcd_network_peer_round_trip_time_seconds", |name| round_trips.render(name, labels));
        }
        page.0.into_values().collect()
    }
}

/// The lines of each metric, which must stand together.
#[derive(Default)]
struct Families(BTreeMap<&'static str, String>);

impl Families {
    fn add(&mut self, name: &'static str, kind: &str, lines: &str) {
        *self.0.entry(name).or_insert_with(|| format!("# TYPE {name} {kind}\n")) += lines;
    }

    fn counter(&mut self, name: &'static str, labels: &str, count: u64) {
        let labels = if labels.is_empty() { String::new() } else { format!("{{{labels}}}") };
        self.add(name, "counter", &format!("{name}{labels} {count}\n"));
    }

    fn histogram(&mut self, name: &'static str, lines: impl FnOnce(&str) -> String) {
        self.add(name, "histogram", &lines(name));
    }
}
