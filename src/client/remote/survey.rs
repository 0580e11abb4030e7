//! Finds a node that is in contact with the placement driver, if the one that a client uses is not.
//!
//! Such a node answers as any other, but its map stays old, and it can forward nothing. So a client that misses something asks
//! it to confirm its map. If it cannot, or is silent, the client asks other nodes. That is a *survey*.
//!
//! Invariant: requests for rows share surveys, and a client pauses between two of them.

use super::RemoteCaller;
use crate::channel::{Channel, ConnectLimit, attempts::race};
use meridian_base::{
    error::{Error, ErrorKind},
    plant::{Bug, planted},
};
use meridian_env as env;
use meridian_proto::{
    error_of,
    stream::{MAP_CONFIRMED_HEADER, MAP_VERSION_HEADER},
    v1::{self, topology_client::TopologyClient},
};
use parking_lot::Mutex;
use std::time::Duration;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout, timeout_at},
};
use tonic::{Code, Request, metadata::MetadataValue};

/// Among the addresses of a survey, this stands for the connection that the client has already.
const OPEN_CONNECTION: &str = "";
/// Most other nodes that one survey asks.
const ASKED_MAX: usize = 8;
/// A node in contact sends a new map within this time. It is also the pause after a survey that such a node has answered.
const MAP_DELAY: Duration = Duration::from_millis(100);
/// Pause after any other survey, which has opened connections.
const SURVEY_PAUSE: Duration = Duration::from_millis(500);
/// A request fails after this time in which nodes have answered, and none was in contact.
const UNCONFIRMED_MAX: Duration = Duration::from_millis(1_200);

/// A connection to a node.
#[derive(Clone, Debug)]
pub(super) struct Reached {
    pub(super) address: String,
    pub(super) channel: Channel,
}

/// What a node says of its map. Of two reports, the greater one is better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct MapReport {
    is_confirmed: bool,
    /// `None`: the node could not be asked, and its map is believed.
    version: Option<u64>,
}

/// The surveys for the map of one client.
#[derive(Debug, Default)]
pub(super) struct Surveys {
    pub(super) wanted: Notify,
    /// When the latest one began, and its best report.
    latest: Mutex<Option<(Instant, MapReport)>>,
    ended: Notify,
}

impl RemoteCaller {
    /// Makes surveys when requests want them, while `source` sends the map. Returns a better source.
    pub(super) async fn find_better_source(&self, source: &Reached) -> Reached {
        loop {
            self.surveys.wanted.notified().await;
            let began = Instant::now();
            let mut addresses = self.others_than(source);
            addresses.insert(0, OPEN_CONNECTION.to_owned());
            let Some((report, best)) = self.survey(source, addresses).await else {
                sleep(SURVEY_PAUSE).await;
                continue;
            };

            *self.surveys.latest.lock() = Some((began, report));
            self.surveys.ended.notify_waiters();

            let is_other = best.address != OPEN_CONNECTION;
            let arrival = self.until_version(report.version.unwrap_or(u64::MAX));
            if is_other && timeout(MAP_DELAY + source.channel.round_trip(), arrival).await.is_err() {
                return best;
            }
            sleep(if is_other || !report.is_confirmed { SURVEY_PAUSE } else { MAP_DELAY }).await;
        }
    }

    /// Waits for a map newer than this version, and lets surveys look for one if none comes by itself.
    pub(super) async fn wait_for_newer_map(&self, than: u64) {
        while timeout(MAP_DELAY, self.routing.newer_than(than)).await.is_err() {
            self.surveys.wanted.notify_one();
        }
    }

    /// See [`Caller::confirm_map`](crate::router::Caller::confirm_map).
    pub(super) async fn wait_for_confirmed_map(&self, deadline: Instant) -> Result<(), Error> {
        let called = Instant::now();
        loop {
            let ended = self.surveys.ended.notified();
            let latest = self.surveys.latest.lock().filter(|(began, _)| *began >= called).map(|(_, report)| report);
            let is_late = Instant::now() >= deadline;
            match latest {
                Some(MapReport { is_confirmed: true, version }) if version <= Some(self.routing.map().version()) => {
                    return Ok(());
                }
                Some(MapReport { is_confirmed: false, .. }) if is_late || called.elapsed() >= UNCONFIRMED_MAX => {
                    return Err(unconfirmed(
                        ErrorKind::NoQuorum,
                        "no node has contact with a quorum of the placement driver",
                    ));
                }
                _ if is_late => {
                    let error = unconfirmed(ErrorKind::Unreachable, "no node has sent the current map in time");
                    return Err(self.contact.lock().denied.clone().unwrap_or(error));
                }
                _ => {}
            }

            // A survey ends without a result if the stream of maps fails meanwhile.
            self.surveys.wanted.notify_one();
            let _either = timeout_at(deadline.min(Instant::now() + MAP_DELAY), ended).await;
        }
    }

    /// Another node that is in contact, if this one says that it is not. A node that is only slow keeps its calls.
    pub(super) async fn substitute_for(&self, node: &Reached) -> Option<Reached> {
        report_of(&node.channel).await.ok().filter(|report| !report.is_confirmed)?;
        let (report, other) = self.survey(node, self.others_than(node)).await?;
        (report.is_confirmed && report.version.is_some()).then_some(other)
    }

    /// Asks nodes until one confirms its map. Without one, returns the node with the newest map.
    async fn survey(&self, known: &Reached, addresses: Vec<String>) -> Option<(MapReport, Reached)> {
        let limit = ConnectLimit::FIRST.over(known.channel.round_trip());
        let ask = |address: String| async move {
            let channel = match address == OPEN_CONNECTION {
                true => known.channel.clone(),
                false => self.connector.connect_within(&address, limit).await?,
            };
            Ok((report_of(&channel).await?, Reached { address, channel }))
        };

        let mut best: Option<(MapReport, Reached)> = None;
        let mut answers = race(addresses, limit, ask);
        while !best.as_ref().is_some_and(|(report, _)| report.is_confirmed)
            && let Some((_, answer)) = answers.next().await
        {
            best = answer.into_iter().chain(best).max_by_key(|(report, _)| *report);
        }
        best
    }

    /// Some random addresses, so that clients do not all turn to one node. Those of the user come first: a client may reach no
    /// others.
    fn others_than(&self, node: &Reached) -> Vec<String> {
        let mut addresses = self.addresses();
        addresses.retain(|address| *address != node.address);
        addresses.sort_by_cached_key(|address| (!self.seeds.contains(address), env::fast_random_u64()));
        addresses.truncate(ASKED_MAX);

        // Behind a load balancer, a new connection to the same address can lead to another node.
        let is_of_node = self.routing.look().nodes().values().any(|known| known.address == node.address);
        addresses.extend((!is_of_node).then(|| node.address.clone()));
        addresses
    }

    async fn until_version(&self, version: u64) {
        self.routing.newer_than(version.saturating_sub(1)).await;
    }
}

async fn report_of(channel: &Channel) -> Result<MapReport, Error> {
    const BELIEVED: MapReport = MapReport { is_confirmed: true, version: None };
    if planted(Bug::MapOfOneNode) {
        return Ok(BELIEVED);
    }

    let mut request = Request::new(v1::ListEndpointsRequest {});
    request.metadata_mut().insert(MAP_CONFIRMED_HEADER, MetadataValue::from_static("true"));
    let answer = match TopologyClient::new(channel.clone()).list_endpoints(request).await {
        Ok(answer) => answer,
        // A proxy may not pass the method on.
        Err(status) if matches!(status.code(), Code::Unimplemented | Code::PermissionDenied) => {
            return Ok(BELIEVED);
        }
        Err(status) => return Err(error_of(&status)),
    };

    let header = |name: &str| answer.metadata().get(name)?.to_str().ok();
    Ok(MapReport {
        is_confirmed: header(MAP_CONFIRMED_HEADER) != Some("false"),
        version: header(MAP_VERSION_HEADER).and_then(|version| version.parse().ok()),
    })
}

fn unconfirmed(kind: ErrorKind, why: &str) -> Error {
    let error = Error::new(kind, format!("this client cannot tell whether the keyspace exists, because {why}"));
    error.with("next", "check the name of the keyspace, and run `meridian cluster doctor`")
}
