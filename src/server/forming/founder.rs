//! Decides which process may form a cluster. `forming` explains the rules.

use crate::process::forming_state::FormingState;
use futures_util::future::join_all;
use meridian_base::error::Error;
use meridian_proto::internal::{Reservation, ReserveReply, ReserveRequest};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// Longest time from the first reservation until the cluster is formed. It is well below `RESERVED_FOR` (15 s), so no
/// reservation ends before.
const FORM_WITHIN: Duration = Duration::from_secs(7);

/// Which process may form the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Founder {
    /// This process, until this moment. The others, whose UUIDs these are, will join it.
    This(Instant, Vec<String>),
    /// The process at this address, which is forming the cluster, or belongs to one that has not let this process join
    /// yet.
    Other(String),
    /// None yet, because these processes do not answer. Each address has the reason.
    Unknown(Vec<String>),
}

/// How a process reaches the others.
pub(crate) trait Peers: Sync {
    /// Asks the process at `address` for its reservation.
    ///
    /// # Errors
    /// Why it does not answer, beginning with its address.
    fn ask_to_reserve(
        &self,
        address: &str,
        request: ReserveRequest,
    ) -> impl Future<Output = Result<ReserveReply, Error>> + Send;
}

/// A process that wants to form the cluster.
pub(crate) struct Candidate<'a> {
    pub(crate) forming: &'a FormingState,
    pub(crate) address: &'a str,
    /// The cluster that this process had begun to form before it was restarted.
    pub(crate) begun: Option<&'a str>,
}

impl Candidate<'_> {
    /// Asks this process and the `others`, by address, for their reservations.
    pub(crate) async fn reserve(&self, others: &[String], peers: &impl Peers) -> Founder {
        let (began, me) = (Instant::now(), self.forming.me.as_str());
        let answers =
            others.iter().map(|address| peers.ask_to_reserve(address, self.request(Reservation::Unspecified)));
        let (mut found, mut silent) = (BTreeMap::from([(me.to_owned(), self.address.to_owned())]), Vec::new());
        for (address, answer) in others.iter().zip(join_all(answers).await) {
            match answer {
                Ok(reply) if reply.cluster_id.is_empty() => {
                    found.entry(reply.uuid).or_insert_with(|| address.clone());
                }
                Ok(reply) if self.begun == Some(reply.cluster_id.as_str()) => {}
                Ok(_) => return Founder::Other(address.clone()),
                Err(error) => silent.push(error.message.into_owned()),
            }
        }
        // If this process has begun to form the cluster, it has had all reservations before.
        if !silent.is_empty() && self.begun.is_none() {
            return Founder::Unknown(silent);
        }
        let mut asked = Vec::new();
        for (uuid, address) in &found {
            let answer = if uuid == me {
                Ok(self.forming.answer(&self.request(Reservation::Take), Instant::now()))
            } else {
                asked.push(address);
                peers.ask_to_reserve(address, self.request(Reservation::Take)).await
            };
            let refused = match answer {
                Ok(reply) if reply.holder == me && began.elapsed() < FORM_WITHIN => continue,
                Ok(reply) if reply.address.is_empty() => Founder::Other(address.clone()),
                Ok(reply) => Founder::Other(reply.address),
                Err(_) if self.begun.is_some() => continue,
                Err(error) => Founder::Unknown(vec![error.message.into_owned()]),
            };
            let returned = asked.iter().map(|address| peers.ask_to_reserve(address, self.request(Reservation::Return)));
            let _expires_by_itself = join_all(returned).await;
            self.forming.answer(&self.request(Reservation::Return), Instant::now());
            return refused;
        }
        found.remove(me);
        self.forming.expect(found.values().cloned().collect());
        Founder::This(began + FORM_WITHIN, found.into_keys().collect())
    }

    fn request(&self, want: Reservation) -> ReserveRequest {
        ReserveRequest { uuid: self.forming.me.clone(), address: self.address.to_owned(), want: want.into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_base::error::ErrorKind;
    use parking_lot::Mutex;
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
    use tokio::time::{sleep, sleep_until};

    /// Processes that are told to form a cluster, by address, with a network that delays and loses messages.
    struct World {
        processes: BTreeMap<String, Process>,
        random: Mutex<StdRng>,
        formed: Mutex<Vec<String>>,
    }

    struct Process {
        forming: FormingState,
        /// When it begins to answer.
        up: Instant,
    }

    impl World {
        fn draw(&self, end: u64) -> u64 {
            self.random.lock().random_range(0..end)
        }

        fn cluster_of(&self, address: &str) -> String {
            let asked = ReserveRequest { uuid: "nobody".to_owned(), ..Default::default() };
            self.processes[address].forming.answer(&asked, Instant::now()).cluster_id
        }

        /// What `meridian init` does at a process: joins a cluster if there is one, and otherwise tries to form one.
        async fn init(&self, address: &str, until: Instant) {
            sleep_until(self.processes[address].up).await;
            let others: Vec<String> = self.processes.keys().filter(|other| *other != address).cloned().collect();
            let forming = &self.processes[address].forming;
            while Instant::now() < until && self.cluster_of(address).is_empty() {
                let is_up = |other: &&String| self.processes[*other].up <= Instant::now();
                if let Some(joined) =
                    others.iter().filter(is_up).map(|other| self.cluster_of(other)).find(|id| !id.is_empty())
                {
                    return forming.set_cluster(&joined);
                }
                if let Founder::This(until, _) =
                    (Candidate { forming, address, begun: None }).reserve(&others, self).await
                {
                    sleep(Duration::from_millis(self.draw(8_000))).await;
                    if Instant::now() < until {
                        self.formed.lock().push(address.to_owned());
                        return forming.set_cluster(address);
                    }
                }
                sleep(Duration::from_millis(100)).await;
            }
        }
    }

    impl Peers for World {
        async fn ask_to_reserve(&self, address: &str, request: ReserveRequest) -> Result<ReserveReply, Error> {
            let lost = || Error::new(ErrorKind::Unreachable, format!("{address}: no answer"));
            sleep(Duration::from_millis(self.draw(50))).await;
            let process = &self.processes[address];
            if process.up > Instant::now() || self.draw(20) == 0 {
                return Err(lost());
            }
            let reply = process.forming.answer(&request, Instant::now());
            sleep(Duration::from_millis(self.draw(50))).await;
            if self.draw(20) == 0 { Err(lost()) } else { Ok(reply) }
        }
    }

    /// Several processes are told to form a cluster at about the same time. In half of the runs, one of the others has
    /// the rows of a cluster, and answers later.
    #[tokio::test(start_paused = true)]
    async fn exactly_one_cluster_is_formed_and_none_beside_one_that_is_down() {
        for seed in 0..300 {
            let (mut random, now) = (StdRng::seed_from_u64(seed), Instant::now());
            let count = random.random_range(2..6);
            let has_rows = seed % 2 == 0;
            let process = |n: u64| {
                // The UUIDs have another order than the addresses.
                let forming = FormingState::new(&format!("{}", (n * 7 + seed) % 11));
                let late_ms = if n == 0 { 20_000 } else { random.random_range(0..3_000) };
                if n == 0 && has_rows {
                    forming.set_cluster("old");
                }
                (format!("h{n}:1"), Process { forming, up: now + Duration::from_millis(late_ms) })
            };
            let processes = (0..count).map(process).collect();
            let world = World { processes, random: Mutex::new(random), formed: Mutex::default() };
            let told = world.processes.keys().skip(usize::from(has_rows));
            join_all(told.map(|address| world.init(address, now + Duration::from_secs(600)))).await;
            let formed = world.formed.lock().clone();
            assert_eq!(formed.len(), usize::from(!has_rows), "seed {seed}: {formed:?}");
            let clusters: Vec<String> = world.processes.keys().map(|address| world.cluster_of(address)).collect();
            assert!(
                clusters.iter().all(|cluster| !cluster.is_empty() && *cluster == clusters[0]),
                "{seed}: {clusters:?}"
            );
        }
    }
}
