//! Checks the surroundings of the process regularly. The node itself checks its data directory.
//!
//! Each check returns the faults that it finds. They go to all nodes with the pings, and
//! [`meridian_placement::diagnosis`] turns them into findings.
//!
//! Invariant: a host check that cannot run is a fault.

mod certificates;
mod descriptors;
pub(crate) mod memory;
mod names;
pub(crate) mod restarts;
pub(crate) mod shortage;

use crate::{Process, process::memory::meter};
use meridian_base::error::{Error, ErrorKind};
use meridian_placement::diagnosis::Kind;
use std::{
    net::SocketAddr,
    path::Path,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep},
};

/// Pause between two rounds of checks.
const CHECK_EVERY: Duration = Duration::from_secs(2);
/// The pause is also this many times as long as counting the descriptors took, up to [`CHECK_EVERY_MAX`].
const PAUSE_FACTOR: u32 = 100;
const CHECK_EVERY_MAX: Duration = Duration::from_secs(15);
/// How often a process that is no node yet looks whether it has become one.
const WAIT_EVERY: Duration = Duration::from_millis(200);
/// The faults that the node sets itself.
const OF_NODE: [Kind; 9] = [
    Kind::FilesUnusable,
    Kind::ClientsWait,
    Kind::DroppedPurged,
    Kind::DroppedKept,
    Kind::FilesLost,
    Kind::DiskUnchecked,
    Kind::ChangeStuck,
    Kind::ChildUnwritten,
    Kind::FailingReads,
];

/// Faults with their causes.
type Faults = Vec<(Kind, String)>;

/// The data directory and the targets of its links, as the value of systemd's `ReadWritePaths=`.
pub(crate) fn real_folders(data: &Path) -> String {
    let real = [".", "log", "snapshots"].map(|name| data.join(name).canonicalize().ok());
    let mut folders: Vec<_> = real.into_iter().flatten().collect();
    if folders.is_empty() {
        folders.push(std::path::absolute(data).unwrap_or_else(|_| data.to_owned()));
    }
    let first = folders[0].clone();
    folders.retain(|folder| *folder == first || !folder.starts_with(&first));
    let quoted = |folder: &std::path::PathBuf| {
        format!("\"{}\"", folder.to_string_lossy().replace('\\', "\\\\").replace('"', "\\\"").replace('%', "%%"))
    };
    Vec::from_iter(folders.iter().map(quoted)).join(" ")
}

fn with_fork_advice(fork: &str, process: &Process) -> String {
    format!(
        "{fork}. The other nodes probably run from older copies of their disks; see `meridian docs restore#from-volume-snapshots`. This \
         node has writes that they lack: save them with `meridian backup create TARGET --data {}`. Then `{}` lets it join again, and \
         loses these writes",
        crate::data_word(&process.config),
        crate::replace_command(&process.config)
    )
}

/// Checks until the task is aborted.
pub(crate) async fn run(process: Arc<Process>) {
    let mut certificates = certificates::Check::default();
    let mut memory = memory::Check::new(process.budgets);
    let mut names = names::Check::default();
    let mut restarts = restarts::Check::default();
    let tmpfs = memory::files_in_memory(&process.config).await;
    let mut measured = Weak::new();
    loop {
        let mut faults = certificates.look(&process).await;
        let Ok(node) = process.running().map(|running| Arc::clone(running.responder.node())) else {
            sleep(WAIT_EVERY).await;
            continue;
        };
        if let Some(fork) = node.fork() {
            process.failed.send_replace(Some(Error::new(ErrorKind::Corrupt, with_fork_advice(fork, &process))));
        }

        let is_new = !std::mem::replace(&mut measured, Arc::downgrade(&node)).ptr_eq(&measured);
        if is_new {
            node.measure_process(meter(&process.config, tmpfs.clone()));
        }

        faults.extend(restarts.look(&process, node.clock().wall_ms()).await);
        let began = Instant::now();
        faults.extend(blocking(descriptors::look).await.unwrap_or_else(|why| Some((Kind::CheckFailed, why))));
        let pause = (PAUSE_FACTOR * began.elapsed()).clamp(CHECK_EVERY, CHECK_EVERY_MAX);

        let budgets_before = memory.budgets;
        faults.extend(memory.look(&process.config, Path::new("/")).await);
        faults.extend(memory::look_at_sharing(tmpfs.is_some()).await);
        if is_new || memory.budgets != budgets_before {
            node.resize_memory(&memory.budgets);
        }

        faults.extend(unsupported(meridian_env::os::UNSUPPORTED, process.config.listen));
        faults.extend(names.look(&node));
        let stores = process.running().map(|running| running.responder.etcd().with_large_revisions());
        faults.extend(stores.into_iter().flatten().map(|store| (Kind::EtcdRevisionLarge, store)));
        let unwritten = process.running().ok().and_then(|running| running.owners.as_ref()?.failure());
        faults.extend(unwritten.map(|cause| (Kind::OwnerUnwritten, cause)));
        for fault in Kind::of_host().filter(|fault| !OF_NODE.contains(fault)) {
            let causes: Vec<&str> =
                faults.iter().filter(|(kind, _)| *kind == fault).map(|(_, cause)| &**cause).collect();
            node.set_host_fault(fault, (!causes.is_empty()).then(|| causes.join("; ")).as_deref());
        }
        node.set_host_checked();
        drop(node);
        sleep(pause).await;
    }
}

/// Names the checks that this system lacks. A node that only its own machine can reach is for development, and stays quiet.
fn unsupported(lacking: Option<&str>, listen: SocketAddr) -> Option<(Kind, String)> {
    let lacking = lacking.filter(|_| !listen.ip().is_loopback())?;
    Some((Kind::CheckFailed, format!("on {}, {lacking}", std::env::consts::OS)))
}

/// Runs work that reads files on another thread.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, String> {
    spawn_blocking(work).await.map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_that_serves_other_machines_names_what_its_system_lacks() {
        let fault = |lacking, listen: &str| unsupported(lacking, listen.parse().unwrap());
        assert!(fault(Some("no scrubs"), "0.0.0.0:1").unwrap().1.ends_with("no scrubs"));
        assert_eq!([fault(Some("no scrubs"), "127.0.0.1:1"), fault(None, "0.0.0.0:1")], [None, None]);
    }
}
