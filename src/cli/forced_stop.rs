//! Ends a node that cannot stop in an orderly way, for example because its disk hangs. As in a crash, no acknowledged
//! write is lost.

use meridian_telemetry as telemetry;
use std::{
    io,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};
use tokio::signal::unix::{SignalKind, signal};

/// Most time from the signal to the end of the process. The hand-over and the last answers take up to 9 s.
const STOP_MAX: Duration = Duration::from_secs(15);
/// A start that ends within this time after the signal is followed by an orderly stop.
const START_MAX: Duration = Duration::from_secs(1);

static IS_STARTING: AtomicBool = AtomicBool::new(false);

/// Runs the start of a node, which a signal may interrupt. The node has accepted no request by then.
pub(crate) async fn interruptible<T>(start: impl Future<Output = T>) -> T {
    IS_STARTING.store(true, Ordering::Relaxed);
    let started = start.await;
    IS_STARTING.store(false, Ordering::Relaxed);
    started
}

/// Ends the process [`STOP_MAX`] after SIGTERM or Ctrl-C. This has its own thread and runtime, because a hung disk can block
/// all threads of the node.
pub(crate) fn arm() -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let entered = runtime.enter();
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    drop(entered);
    let watch = move || {
        runtime.block_on(async {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
        });

        thread::sleep(START_MAX);
        if IS_STARTING.load(Ordering::Relaxed) {
            tracing::info!("the start is interrupted");
            telemetry::flush_logs();
            std::process::exit(0);
        }

        thread::sleep(STOP_MAX - START_MAX);
        exit("it did not stop in time");
    };
    thread::Builder::new().name("forced-stop".into()).spawn(watch).map(drop)
}

/// Ends the process now.
pub(crate) fn exit(why: &str) -> ! {
    tracing::error!("this node exits without closing its log, because {why}");
    telemetry::flush_logs();
    std::process::exit(1)
}
