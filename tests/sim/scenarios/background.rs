//! Clients that run a workload in the background of a scenario. In the end, their answers are checked.

use crate::{gateways::gateways, verdict::judged, world::World};
use meridian_proof::{
    history::{Kind, Process},
    recorder::Recorder,
    workload::{self, Running, Settings, Summary, Workload},
};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// Time for the final reads.
const READS_WITHIN: Duration = Duration::from_secs(30);

/// Clients that run a workload.
pub(crate) struct BackgroundClients {
    world: World,
    settings: Settings,
    recorder: Arc<Recorder>,
    running: Running,
}

impl BackgroundClients {
    /// Starts clients in the keyspace `default`, which use all nodes.
    pub(crate) async fn start(world: &World, workload: Workload, clients: u32, pause: Duration) -> Self {
        Self::start_in(world, "default", workload, clients, pause).await
    }

    /// The same in another keyspace.
    pub(crate) async fn start_in(
        world: &World,
        keyspace: &str,
        workload: Workload,
        clients: u32,
        pause: Duration,
    ) -> Self {
        let settings = Settings {
            clients,
            pause: pause / 2..=pause * 2,
            deadline: Duration::from_secs(2),
            ..Settings::new(workload, keyspace, world.draw(u64::MAX))
        };
        let recorder = Recorder::new(Instant::now(), None);
        let gateways = gateways(world, &world.all(), 1).await;
        workload::load(&settings, &gateways, &recorder, Instant::now() + READS_WITHIN).await.unwrap();
        let running = workload::start(settings.clone(), gateways, Arc::clone(&recorder));
        Self { world: world.clone(), settings, recorder, running }
    }

    /// Number of acknowledged writes so far.
    pub(crate) fn written(&self) -> usize {
        let is_write = |f: &str| !matches!(f, "read" | "scan" | "count");
        self.recorder.with_events(|events| {
            events.iter().filter(|e| e.kind == Kind::Ok && e.process != Process::Nemesis && is_write(&e.f)).count()
        })
    }

    /// Stops the clients, reads everything once more, and checks all answers.
    pub(crate) async fn finish(self) -> Summary {
        let sum = self.running.stop().await;
        let gateways = gateways(&self.world, &self.world.running(), 1).await;
        let until = Instant::now() + READS_WITHIN;
        let workload = self.settings.workload;
        workload::final_reads(self.settings, gateways, Arc::clone(&self.recorder), until).await.unwrap();
        let failures = judged(workload, &self.recorder.events()).1;
        assert!(failures.is_empty(), "{failures:#?}");
        sum
    }
}
