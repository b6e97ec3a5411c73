//! Handling of Ctrl-C and SIGTERM, which are treated alike. Writes in flight are tracked, because
//! interrupting one leaves its outcome unknown.

use std::io;
use std::os::fd::AsFd as _;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_client::{WriteId, WriteIdSlot};
use tokio::io::Interest;
use tokio::net::unix::pipe;
use tokio::sync::watch;

use crate::exit::Exit;

/// How long an interrupted command may wait for its last responses, or write its last lines.
const GRACE: Duration = Duration::from_secs(5);

/// Listens for Ctrl-C and tracks the writes in flight. Clones share one state.
#[derive(Clone)]
pub struct Interrupt {
    seen: watch::Receiver<u32>,
    /// The signal count at which the process exits: 2 if the command handles the first signal.
    ends_at: Arc<AtomicU32>,
    in_flight: Arc<InFlight>,
}

#[derive(Default)]
struct InFlight {
    writes: AtomicUsize,
    counting: AtomicBool,
    single: Mutex<Option<SingleWrite>>,
}

/// The only write of a command.
struct SingleWrite {
    /// Receives its id, for a retry.
    slot: WriteIdSlot,
    /// Whether it is never sent without an id.
    needs_id: bool,
}

impl Interrupt {
    /// Installs the signal handlers. Must be called within the runtime.
    pub fn listen() -> Interrupt {
        use tokio::signal::unix::{SignalKind, signal};
        let (sender, seen) = watch::channel(0);
        // Registered here and not in the task, so that no signal is missed once the command runs.
        let signals = (signal(SignalKind::interrupt()), signal(SignalKind::terminate()));
        tokio::spawn(async move {
            if let (Ok(mut interrupts), Ok(mut ends)) = signals {
                loop {
                    tokio::select! {
                        _ = interrupts.recv() => {}
                        _ = ends.recv() => {}
                    }
                    sender.send_modify(|count| *count += 1);
                }
            }
            // Without a handler, the signal's default action terminates the process.
            std::future::pending::<()>().await;
        });
        Interrupt { seen, ends_at: Arc::new(AtomicU32::new(1)), in_flight: Arc::default() }
    }

    /// Lets the command handle the first Ctrl-C itself; only the second one ends the process.
    pub fn defer_first_signal(&self) {
        self.ends_at.store(2, Ordering::Relaxed);
    }

    /// Leaves all signals to the command.
    pub fn defer_all_signals(&self) {
        self.ends_at.store(u32::MAX, Ordering::Relaxed);
    }

    /// Waits until a command that streams its output should end: at Ctrl-C, or as soon as its
    /// reader has gone, since the next write may be hours away.
    pub async fn end_of_stream(self) -> Exit {
        self.defer_first_signal();
        let watchdog = self.clone();
        tokio::spawn(async move {
            // The command cannot see the signal while it is blocked on a full pipe.
            watchdog.grace_over().await;
            std::process::exit(Exit::Interrupted.code().into());
        });
        tokio::select! {
            () = self.first() => Exit::Interrupted,
            Ok(()) = stdout_closed() => Exit::Done,
        }
    }

    /// Waits for the first Ctrl-C.
    pub async fn first(&self) {
        self.after(|| 1).await;
    }

    /// Waits until a command that handles the first Ctrl-C must give up its remaining work.
    pub async fn grace_over(&self) {
        self.first().await;
        tokio::time::sleep(GRACE).await;
    }

    /// Waits for the Ctrl-C that ends the process.
    pub async fn last(&self) {
        self.after(|| self.ends_at.load(Ordering::Relaxed)).await;
    }

    async fn after(&self, count: impl Fn() -> u32) {
        let mut seen = self.seen.clone();
        if seen.wait_for(|seen| *seen >= count()).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Counts one of several writes as in flight until the guard is dropped.
    pub fn write_in_flight(&self) -> WriteInFlight {
        self.in_flight.writes.fetch_add(1, Ordering::Relaxed);
        WriteInFlight(Arc::clone(&self.in_flight))
    }

    /// Records that the command's writes are increments without ids, which are unsafe to repeat.
    pub fn mark_counting(&self) {
        self.in_flight.counting.store(true, Ordering::Relaxed);
    }

    /// Returns whether [`Self::mark_counting`] was called.
    pub fn is_counting(&self) -> bool {
        self.in_flight.counting.load(Ordering::Relaxed)
    }

    /// Tracks the command's only write, which is in flight from when `slot` has its id until the
    /// guard is dropped. A retried write, or one that needs no id, is in flight from the start.
    pub fn single_write_in_flight(&self, slot: &WriteIdSlot, needs_id: bool) -> WriteInFlight {
        *self.single() = Some(SingleWrite { slot: slot.clone(), needs_id });
        self.write_in_flight()
    }

    /// Returns the exit code for an interruption at this moment, and the id of a single write in
    /// flight.
    pub fn exit(&self) -> (Exit, Option<WriteId>) {
        if self.in_flight.writes.load(Ordering::Relaxed) == 0 {
            return (Exit::Interrupted, None);
        }
        match &*self.single() {
            None => (Exit::Unknown, None),
            Some(write) => match write.slot.get() {
                None if write.needs_id => (Exit::Interrupted, None),
                sent => (Exit::Unknown, sent),
            },
        }
    }

    fn single(&self) -> MutexGuard<'_, Option<SingleWrite>> {
        self.in_flight.single.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Waits until standard output has no reader. Fails if it cannot be polled, as for a file.
async fn stdout_closed() -> io::Result<()> {
    // The checked constructor would make the shared pipe non-blocking.
    let pipe = pipe::Sender::from_owned_fd_unchecked(io::stdout().as_fd().try_clone_to_owned()?)?;
    while !pipe.ready(Interest::ERROR).await?.is_error() {}
    Ok(())
}

/// A guard that counts a write as in flight.
#[must_use = "the write counts as in flight until the guard is dropped"]
pub struct WriteInFlight(Arc<InFlight>);

impl Drop for WriteInFlight {
    fn drop(&mut self) {
        self.0.writes.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_interrupted_write_in_flight_has_an_unknown_outcome() {
        let interrupt = Interrupt::listen();
        assert_eq!(interrupt.exit(), (Exit::Interrupted, None));
        let in_flight = interrupt.write_in_flight();
        assert_eq!(interrupt.exit(), (Exit::Unknown, None));
        drop(in_flight);
        assert_eq!(interrupt.exit().0, Exit::Interrupted);
        // A single write is not in flight before it has an id.
        let _in_flight = interrupt.single_write_in_flight(&WriteIdSlot::default(), true);
        assert_eq!(interrupt.exit(), (Exit::Interrupted, None));
        let _sessionless = interrupt.single_write_in_flight(&WriteIdSlot::default(), false);
        assert_eq!(interrupt.exit(), (Exit::Unknown, None));
    }
}
