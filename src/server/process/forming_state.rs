//! What a process remembers while a cluster is formed: its reservation, and the processes that are to join it.
//!
//! `forming` describes how processes use reservations to form exactly one cluster.

use meridian_proto::internal::{self as pb, Reservation};
use parking_lot::Mutex;
use std::time::Duration;
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

/// How long a reservation is valid.
const RESERVED_FOR: Duration = Duration::from_secs(15);
/// How long a process that joins waits for those with lower addresses. All of them ask at nearly the same time.
const ORDERED_FOR: Duration = Duration::from_millis(1_500);

/// The reservation of this process, and the processes that are to join it.
pub(crate) struct FormingState {
    /// UUID of this process.
    pub(crate) me: String,
    state: Mutex<State>,
    /// Notified when an expected process has joined.
    joined: Notify,
    /// Notified when another process has taken the reservation.
    reserved: Notify,
}

#[derive(Default)]
struct State {
    reserved: Option<Reserved>,
    /// Address of the last other process that took the reservation. It may have formed a cluster since, or know one.
    asked_by: Option<String>,
    /// Id of the cluster that this process belongs to, also while it is still starting.
    cluster_id: String,
    /// Addresses of the processes that are to join this one, in order.
    expected: Vec<String>,
    /// Until when other processes that join wait for them. `None` before the cluster is being formed.
    expected_until: Option<Instant>,
}

struct Reserved {
    uuid: String,
    address: String,
    until: Instant,
}

impl FormingState {
    pub(crate) fn new(me: &str) -> Self {
        Self { me: me.to_owned(), state: Mutex::default(), joined: Notify::new(), reserved: Notify::new() }
    }

    /// Notes that this process belongs to a cluster.
    pub(crate) fn set_cluster(&self, cluster_id: &str) {
        cluster_id.clone_into(&mut self.state.lock().cluster_id);
    }

    /// Whether this process belongs to the cluster with this id. `None`: it belongs to none yet.
    pub(crate) fn belongs_to(&self, cluster_id: &str) -> Option<bool> {
        let state = self.state.lock();
        (!state.cluster_id.is_empty()).then(|| state.cluster_id == cluster_id)
    }

    /// Notes which processes will join the cluster that this one forms.
    pub(crate) fn expect(&self, mut addresses: Vec<String>) {
        // By length first, so that `node2` comes before `node10`.
        addresses.sort_by_key(|address| (address.len(), address.clone()));
        self.state.lock().expected = addresses;
    }

    /// Notes that the cluster is being formed, so the expected processes can join soon.
    pub(crate) fn open(&self, now: Instant) {
        self.state.lock().expected_until = Some(now + ORDERED_FOR);
    }

    /// Waits until all processes have joined that come before the one at `address`, for up to [`ORDERED_FOR`].
    pub(crate) async fn wait_for_turn(&self, address: &str) {
        loop {
            let mut joined = std::pin::pin!(self.joined.notified());
            joined.as_mut().enable();
            let until = {
                let state = self.state.lock();
                let is_next = state.expected.iter().position(|expected| expected == address).is_none_or(|at| at == 0);
                match state.expected_until {
                    Some(until) if !is_next && Instant::now() < until => until,
                    _ => return,
                }
            };
            let _late = timeout_at(until, joined).await;
        }
    }

    /// Notes that the process at `address` has joined.
    pub(crate) fn note_joined(&self, address: &str) {
        self.state.lock().expected.retain(|expected| expected != address);
        self.joined.notify_waiters();
    }

    /// Waits until another process takes the reservation of this one, to form the cluster.
    pub(crate) async fn reserved(&self) {
        self.reserved.notified().await;
    }

    /// Address of the last other process that took the reservation of this one.
    pub(crate) fn asked_by(&self) -> Option<String> {
        self.state.lock().asked_by.clone()
    }

    /// Answers a process that wants to form the cluster.
    pub(crate) fn answer(&self, request: &pb::ReserveRequest, now: Instant) -> pb::ReserveReply {
        let is_self = request.uuid == self.me;
        let mut state = self.state.lock();
        state.reserved.take_if(|reserved| reserved.until <= now);
        let is_available = state.reserved.as_ref().is_none_or(|reserved| reserved.uuid == request.uuid);
        match request.want() {
            Reservation::Take if is_available && (is_self || state.cluster_id.is_empty()) => {
                let (uuid, address) = (request.uuid.clone(), request.address.clone());
                if !is_self {
                    state.asked_by = Some(address.clone());
                    self.reserved.notify_one();
                }
                state.reserved = Some(Reserved { uuid, address, until: now + RESERVED_FOR });
            }
            Reservation::Return if is_available => state.reserved = None,
            _ => {}
        }
        let (holder, address) = match &state.reserved {
            Some(reserved) => (reserved.uuid.clone(), reserved.address.clone()),
            None => Default::default(),
        };
        pb::ReserveReply {
            uuid: self.me.clone(),
            holder,
            address,
            cluster_id: state.cluster_id.clone(),
            ..Default::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::sleep;

    fn ask(of: &FormingState, uuid: &str, want: Reservation, now: Instant) -> pb::ReserveReply {
        let address = format!("{uuid}:7170");
        of.answer(&pb::ReserveRequest { uuid: uuid.to_owned(), address, want: want.into() }, now)
    }

    #[tokio::test(start_paused = true)]
    async fn a_reservation_is_given_to_one_process_at_a_time() {
        let (forming, now) = (FormingState::new("b"), Instant::now());
        let holder = |uuid: &str, want, now| ask(&forming, uuid, want, now).holder;
        assert_eq!(holder("a", Reservation::Unspecified, now), "", "a question takes nothing");
        assert_eq!(holder("a", Reservation::Take, now), "a");
        let refused = ask(&forming, "b", Reservation::Take, now);
        assert_eq!((refused.holder.as_str(), refused.address.as_str()), ("a", "a:7170"));
        assert_eq!(holder("c", Reservation::Return, now), "a", "nobody returns what another one has");
        assert_eq!(holder("a", Reservation::Return, now), "");
        assert_eq!(holder("c", Reservation::Take, now), "c");
        assert_eq!(holder("b", Reservation::Take, now + RESERVED_FOR), "b", "the one before has died");
        assert_eq!(forming.asked_by().as_deref(), Some("c:7170"));
    }

    #[tokio::test(start_paused = true)]
    async fn expected_processes_join_in_order_and_none_waits_for_long() {
        let forming = FormingState::new("a");
        forming.expect(["h10:1", "h3:1", "h2:1"].map(str::to_owned).to_vec());
        let began = Instant::now();
        forming.wait_for_turn("h10:1").await;
        forming.open(began);
        forming.wait_for_turn("h2:1").await;
        forming.wait_for_turn("unexpected:1").await;
        assert_eq!(began.elapsed(), Duration::ZERO);
        let second = async {
            forming.wait_for_turn("h3:1").await;
            began.elapsed()
        };
        let first = async {
            sleep(Duration::from_millis(5)).await;
            forming.note_joined("h2:1");
        };
        assert_eq!(tokio::join!(second, first).0, Duration::from_millis(5));
        forming.wait_for_turn("h10:1").await;
        assert_eq!(began.elapsed(), ORDERED_FOR, "h3 has not come");
    }

    #[tokio::test(start_paused = true)]
    async fn a_process_of_a_cluster_is_reserved_by_nobody_but_itself() {
        let (forming, now) = (FormingState::new("b"), Instant::now());
        forming.set_cluster("x");
        let refused = ask(&forming, "a", Reservation::Take, now);
        assert_eq!((refused.holder.as_str(), refused.cluster_id.as_str()), ("", "x"));
        assert_eq!(ask(&forming, "b", Reservation::Take, now).holder, "b", "it goes on with what it has begun");
    }
}
