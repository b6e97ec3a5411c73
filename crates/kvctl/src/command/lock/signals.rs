//! The signals that would otherwise end or stop the holder of a lock, but not its command.

use std::fs::File;
use std::task::Poll;

use quorate_util::platform::{ignored_signals, system_fatal_signals};
use rustix::process::{Signal, getpgrp};
use rustix::termios::tcgetpgrp;
use tokio::signal::unix::{self, SignalKind};

use crate::exit::Exit;
use crate::failure::{Failure, Result};

/// The signals that ask a whole job to end.
pub const TERMINATING: [Signal; 3] = [Signal::INT, Signal::TERM, Signal::QUIT];

/// The other signals that end a process. Those of faults, such as SIGSEGV, are left to the
/// watchdog, because the faulting instruction would run again after a handler.
const FATAL: [Signal; 9] = [
    Signal::HUP,
    Signal::USR1,
    Signal::USR2,
    Signal::ABORT,
    Signal::ALARM,
    Signal::VTALARM,
    Signal::PROF,
    Signal::XCPU,
    Signal::XFSZ,
];

/// Receives a set of signals.
pub struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    /// Listens for the signals that end a process. A real-time signal is reported as SIGTERM,
    /// because there is no safe interface for sending it on.
    pub fn fatal() -> Result<Signals> {
        let mut all = Self::unless_ignored(
            FATAL.map(Signal::as_raw).into_iter().chain(system_fatal_signals()),
        )?;
        for signal in TERMINATING {
            all.0.push((signal, listen_for(signal)?));
        }
        Ok(all)
    }

    /// Listens for the signals that stop a process.
    pub fn stopping() -> Result<Signals> {
        Self::unless_ignored([Signal::TSTP, Signal::TTIN, Signal::TTOU].map(Signal::as_raw))
    }

    /// A handler for an ignored signal would undo `nohup` or `trap ''` for the command.
    fn unless_ignored(numbers: impl IntoIterator<Item = i32>) -> Result<Signals> {
        let (ignored, mut all) = (ignored_signals(), Vec::new());
        for number in numbers.into_iter().filter(|number| !ignored.contains(number)) {
            if let Some(signal) = Signal::from_named_raw(number) {
                all.push((signal, listen_for(signal)?));
            } else if let Ok(stream) = unix::signal(SignalKind::from_raw(number)) {
                all.push((Signal::TERM, stream));
            }
        }
        Ok(Signals(all))
    }

    pub async fn next(&mut self) -> Signal {
        let next = std::future::poll_fn(|context| {
            for (signal, stream) in &mut self.0 {
                if stream.poll_recv(context).is_ready() {
                    return Poll::Ready(*signal);
                }
            }
            Poll::Pending
        });
        next.await
    }
}

pub fn listen_for(signal: Signal) -> Result<unix::Signal> {
    unix::signal(SignalKind::from_raw(signal.as_raw()))
        .map_err(|error| Failure::new(Exit::Bug, format!("cannot handle signals: {error}")))
}

/// Returns whether the signal presumably came from the keyboard, and so has reached the whole
/// process group. Many programs skip their cleanup at a second Ctrl-C.
pub fn is_from_terminal(signal: Signal) -> bool {
    [Signal::INT, Signal::QUIT, Signal::TSTP].contains(&signal)
        && File::open("/dev/tty").is_ok_and(|terminal| tcgetpgrp(terminal) == Ok(getpgrp()))
}
