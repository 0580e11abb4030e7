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
        // Listening would undo `nohup`. Without a listener, SIGHUP ends a process that was started without it.
        let is_heard = |signal: &Signal| *signal != Signal::HUP || !meridian_env::os::may_ignore_hangup();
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_are_those_of_shells() {
        assert_eq!((exit_code(Signal::TERM.as_raw()), exit_code(Signal::KILL.as_raw())), (143, 137));
    }
}
