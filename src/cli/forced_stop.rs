//! Ends a node that cannot stop in an orderly way, for example because its disk hangs. As in a crash, no acknowledged
//! write is lost.

use meridian_telemetry as telemetry;
use std::{io, thread, time::Duration};
use tokio::signal::unix::{SignalKind, signal};

/// Most time from the signal to the end of the process. The hand-over and the last answers take up to 9 s.
const STOP_MAX: Duration = Duration::from_secs(15);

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
        thread::sleep(STOP_MAX);
        exit("it has not stopped in time");
    };
    thread::Builder::new().name("forced-stop".into()).spawn(watch).map(drop)
}

/// Ends the process now.
pub(crate) fn exit(why: &str) -> ! {
    tracing::error!("this node exits without closing its log, because {why}");
    telemetry::flush_logs();
    std::process::exit(1)
}
