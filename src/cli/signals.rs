//! Signals that a command handles, so that it can end in an orderly way.

use super::options::Options;
use rustix::process::Signal;
use std::{future::poll_fn, io, task::Poll};
use tokio::signal::unix::{self, SignalKind};

/// What users and other programs send to a process.
const ALL: [Signal; 6] = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::USR1, Signal::USR2, Signal::TERM];
/// The signals that `meridian shell` handles itself. Tokio takes a signal over for good, so the others would have no
/// effect on the shell after the command.
const IN_SHELL: [Signal; 2] = [Signal::INT, Signal::TERM];
/// What a shell adds to the number of a signal that ended a command.
const SIGNALLED: i32 = 128;

/// Listens to signals for as long as it exists.
pub(super) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    /// Begins to listen.
    pub(super) fn listen(options: &Options) -> io::Result<Self> {
        let signals = if options.kept.is_some() { &IN_SHELL[..] } else { &ALL };
        let is_heard = |signal: &Signal| *signal != Signal::HUP || !ignores_hangup();
        let listen = |signal: Signal| Ok((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        signals.iter().copied().filter(is_heard).map(listen).collect::<io::Result<_>>().map(Self)
    }

    /// Waits for the next signal.
    pub(super) async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            let arrived = |(signal, arrivals): &mut (Signal, unix::Signal)| {
                arrivals.poll_recv(context).is_ready().then_some(*signal)
            };
            self.0.iter_mut().find_map(arrived).map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// The exit code of a process that this signal has ended, as in shells.
pub(super) fn exit_code(signal: i32) -> u8 {
    u8::try_from(SIGNALLED + signal).unwrap_or(u8::MAX)
}

/// Whether this process was started with `nohup`. Listening would undo that.
#[cfg(target_os = "linux")]
fn ignores_hangup() -> bool {
    std::fs::read("/proc/self/status").is_ok_and(|status| is_ignored(&String::from_utf8_lossy(&status), Signal::HUP))
}

/// Other systems do not tell. Without a listener, SIGHUP ends a process that was started without `nohup`.
#[cfg(not(target_os = "linux"))]
fn ignores_hangup() -> bool {
    true
}

/// Whether a process with this `/proc/PID/status` ignores a signal.
#[cfg(any(target_os = "linux", test))]
fn is_ignored(status: &str, signal: Signal) -> bool {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|digits| u64::from_str_radix(digits.trim(), 16).ok()).unwrap_or_default();
    mask >> (signal.as_raw() - 1) & 1 == 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_of_a_process_tells_what_it_ignores() {
        let status =
            "Name:\tmeridian\nSigBlk:\t0000000000000000\nSigIgn:\t0000000000001001\nSigCgt:\t0000000000000002\n";
        assert!(is_ignored(status, Signal::HUP) && is_ignored(status, Signal::PIPE));
        assert!(!is_ignored(status, Signal::INT) && !is_ignored("", Signal::HUP));
    }

    #[test]
    fn exit_codes_are_those_of_shells() {
        assert_eq!((exit_code(Signal::TERM.as_raw()), exit_code(Signal::KILL.as_raw())), (143, 137));
    }
}
