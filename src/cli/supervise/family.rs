//! The processes that this one has started, and all that they have started in turn.
//!
//! On Linux, this process becomes the parent of each descendant whose own parent has ended. So it finds all of them, also
//! those that have made a session of their own. Other systems lose such descendants.
//!
//! Invariants:
//! * all children are waited for here, so that none of their ids can belong to another process yet;
//! * this process has no children if and only if it has no descendants (on Linux).

use crate::output::print_message;
use meridian_env::os;
use rustix::{
    io::Errno,
    process::{Pid, Signal, WaitOptions, WaitStatus, getpid, kill_process, wait},
};
use std::{collections::BTreeMap, io, pin::pin, time::Duration};
use tokio::{
    signal::unix::{self, SignalKind, signal},
    time::{Instant, timeout},
};

/// Pause between two attempts to kill what is left. New processes can appear until their parents have ended.
const KILL_EVERY: Duration = Duration::from_millis(20);
/// How long killed processes may take to end. Longer than that takes only what this user may not kill.
const KILL_MAX: Duration = Duration::from_secs(5);

/// All descendants of this process.
pub(crate) struct Family {
    /// Arrives when a child has ended.
    ended: unix::Signal,
    /// A child that has not been waited for. It gets its signals even if processes cannot be listed.
    known: Option<Pid>,
    has_warned: bool,
}

impl Family {
    /// Begins to adopt descendants.
    pub(crate) fn new() -> io::Result<Self> {
        os::adopt_descendants(true)?;
        Ok(Self { ended: signal(SignalKind::child())?, known: None, has_warned: false })
    }

    /// Takes the id of a child that was just started.
    pub(crate) const fn note_child(&mut self, child: Pid) {
        self.known = Some(child);
    }

    /// Waits until a child may have ended.
    pub(crate) async fn changed(&mut self) {
        self.ended.recv().await;
    }

    /// Calls `each` for every child that has ended. Returns whether there are others.
    pub(crate) fn reap(&mut self, mut each: impl FnMut(Pid, WaitStatus)) -> io::Result<bool> {
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((child, status))) => {
                    self.known.take_if(|known| *known == child);
                    each(child, status);
                }
                Ok(None) => return Ok(true),
                Err(Errno::CHILD) => return Ok(false),
                Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Ends all descendants: with SIGTERM at first, and with SIGKILL when it is `late`. Returns false if this user may not
    /// end some of them. `each` is called as by [`Self::reap`].
    pub(crate) async fn end(
        &mut self,
        late: impl Future<Output = ()>,
        mut each: impl FnMut(Pid, WaitStatus),
    ) -> io::Result<bool> {
        self.send_all(Signal::TERM);
        // A stopped process gets no other signal before this one.
        self.send_all(Signal::CONT);
        let mut late = pin!(late);
        loop {
            if !self.reap(&mut each)? {
                return Ok(true);
            }
            tokio::select! {
                () = self.changed() => {}
                () = &mut late => break,
            }
        }
        let began = Instant::now();
        while began.elapsed() < KILL_MAX {
            self.send_all(Signal::KILL);
            let _ended = timeout(KILL_EVERY, self.changed()).await;
            if !self.reap(&mut each)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn send_all(&mut self, signal: Signal) {
        let listed = match os::processes() {
            Ok(processes) => descendants(getpid().as_raw_nonzero().get(), &processes),
            Err(error) => {
                // The known child must still be stopped before its lock ends.
                if !std::mem::replace(&mut self.has_warned, true) {
                    print_message(&format!(
                        "warning: processes cannot be listed, so those of the command may go on: {error}"
                    ));
                }
                Vec::new()
            }
        };

        let others = listed.into_iter().filter_map(Pid::from_raw).filter(|pid| Some(*pid) != self.known);
        for pid in self.known.into_iter().chain(others) {
            // It may have ended just now.
            let _ended = kill_process(pid, signal);
        }
    }
}

impl Drop for Family {
    fn drop(&mut self) {
        let _refused = os::adopt_descendants(false);
    }
}

/// The descendants of a process. `processes` has the parent of each.
fn descendants(of: i32, processes: &BTreeMap<i32, i32>) -> Vec<i32> {
    let mut found = vec![of];
    let mut next = 0;
    while let Some(parent) = found.get(next).copied() {
        let children = processes.iter().filter(|(pid, of)| **of == parent && !found.contains(pid));
        let children: Vec<i32> = children.map(|(pid, _)| *pid).collect();
        found.extend(children);
        next += 1;
    }
    found.split_off(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descendants_are_found_over_several_generations() {
        let processes = BTreeMap::from([(1, 0), (7, 1), (8, 7), (9, 8), (3, 9), (10, 1), (11, 7)]);
        assert_eq!(descendants(7, &processes), [8, 11, 9, 3]);
        assert!(descendants(3, &processes).is_empty());
        // The list is not made at one moment. Ids that were used again can make a circle.
        assert_eq!(descendants(1, &BTreeMap::from([(1, 2), (2, 1)])), [2]);
    }
}
