//! The signals that would otherwise end the holder of a lock and leave its command running.

use std::fs::File;
use std::task::Poll;

use rustix::process::{Signal, getpgrp};
use rustix::termios::tcgetpgrp;
use tokio::signal::unix::{self, SignalKind};

use crate::exit::Exit;
use crate::failure::{Failure, Result};

/// Receives those signals.
pub struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    pub fn listen() -> Result<Signals> {
        // A handler would undo `nohup` for the command.
        let hangup = (!quorate_platform::ignores_hangups()).then_some(Signal::HUP);
        let others = [Signal::INT, Signal::TERM, Signal::QUIT, Signal::USR1, Signal::USR2];
        let all = others.into_iter().chain(hangup).map(|it| Ok((it, listen_for(it)?)));
        all.collect::<Result<_>>().map(Signals)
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
    [Signal::INT, Signal::QUIT].contains(&signal)
        && File::open("/dev/tty").is_ok_and(|terminal| tcgetpgrp(terminal) == Ok(getpgrp()))
}
