//! `lock` and `elect`. An election is a lock whose value names the leader.

use std::ffi::OsString;
use std::pin::pin;
use std::process::Command;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use quorate_client::{Error, Lease, Lock};

use self::job::Job;
use self::signals::Signals;
use self::watchdog::Watchdog;
use crate::cli::Encodings;
use crate::context::Context;
use crate::duration;
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::output::leases::LockKind;
use crate::wire::LockHolder;

mod job;
mod signals;
mod tree;
pub mod watchdog;

/// How long to wait for the revocation, which needs every shard, once the lock is released.
const REVOKE_WAIT: Duration = Duration::from_secs(2);

/// The pause between attempts to acquire the lock during an outage.
const RETRY_DELAY: Duration = Duration::from_millis(200);

const NOTES: &str = "\
COMMAND gets the fence in QUORATE_FENCE and the lease in QUORATE_LEASE, and a kvctl within it uses
the same cluster, keyspace and credentials. kvctl passes signals on and exits with COMMAND's code.
If the lock is lost, it stops COMMAND and its descendants, and exits with code 5.
Without COMMAND, kvctl prints the fence and holds the lock until it is interrupted.";

const EVENTS_AND_SIGNALS: &str = "\
Events and exit codes:
  COMMAND exits                  kvctl releases the lock, and exits with COMMAND's code. Background
                                 processes keep running, unless kvctl has passed on a signal.
  COMMAND dies of signal N       kvctl stops its descendants, releases the lock, and exits with
                                 128 + N.
  COMMAND cannot be started      kvctl releases the lock, and exits with 127 if COMMAND was not
                                 found, or with 126 if it is not executable.
  The lock is lost               kvctl stops COMMAND and its descendants, and exits with 5. A lock
                                 is lost if its lease ends or is not renewed in time, or if its key
                                 is deleted.
  The wait ends without a lock   kvctl runs nothing, and exits with 1, or with 130 if interrupted.
  The cluster fails in the wait  kvctl keeps waiting, with a new lease if necessary. It exits with
                                 3 if --wait ends first.
  A signal, without COMMAND      kvctl releases the lock, and exits with 0.
After releasing the lock, kvctl waits up to 2 s for its lease to be revoked, and otherwise leaves
the lease to expire.

Signals to kvctl:
  SIGINT, SIGTERM, SIGQUIT       Passed to COMMAND and its descendants.
  Real-time signals              Treated as SIGTERM.
  SIGTSTP, SIGTTIN, SIGTTOU      Passed to COMMAND and its descendants. Once COMMAND is suspended,
                                 kvctl suspends the remaining descendants and itself, and does not
                                 renew the lease until SIGCONT.
  SIGKILL, or a fault            kvctl dies, and a watchdog process stops COMMAND and its
                                 descendants. The lock expires with its lease, so keep --kill-after
                                 below half of --ttl.
  Any other fatal signal         Passed to COMMAND alone. SIGHUP and SIGALRM are examples.
In the foreground of a terminal, kvctl leaves the delivery of SIGINT, SIGQUIT and SIGTSTP to the
terminal. Only on Linux can kvctl find descendants whose parents have exited. The watchdog process
cannot find such descendants on any system.";

/// Arguments of `lock`.
#[derive(Debug, Args)]
#[command(after_help = NOTES, after_long_help = format!("{NOTES}\n\n{EVENTS_AND_SIGNALS}"))]
pub struct LockArgs {
    /// Name of the lock, which is a key
    name: OsString,

    #[command(flatten)]
    hold: HoldArgs,
}

/// Arguments of `elect`.
#[derive(Debug, Args)]
#[command(after_help = NOTES, after_long_help = format!("{NOTES}\n\n{EVENTS_AND_SIGNALS}"))]
pub struct ElectArgs {
    /// Name of the election, which is a lock
    name: OsString,

    /// Value to lead with, such as an address; without it, print each leader
    value: Option<OsString>,

    /// Print only the current leader; exit code 1 if there is none
    #[arg(long, conflicts_with = "value")]
    once: bool,

    #[command(flatten)]
    hold: HoldArgs,
}

#[derive(Debug, Args)]
struct HoldArgs {
    /// Program to run while holding the lock, and its arguments
    #[arg(last = true)]
    command: Vec<OsString>,

    /// How long the lock outlasts a holder that has crashed or is cut off
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_ttl, default_value = "10s")]
    #[arg(allow_negative_numbers = true)]
    ttl: Duration,

    /// Exit with code 1 if the lock is still taken after this time [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    wait: Option<Duration>,

    /// Exit with code 1 if the lock is taken
    #[arg(long, conflicts_with = "wait")]
    no_wait: bool,

    /// Time from SIGTERM to SIGKILL when stopping COMMAND
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, default_value = "2s")]
    kill_after: Duration,

    #[command(flatten)]
    encodings: Encodings,
}

pub async fn lock(context: &mut Context, args: LockArgs) -> Result<Exit> {
    let name = args.hold.encodings.key(&args.name).map_err(Failure::usage)?;
    // Tells an operator who holds the lock.
    let system = rustix::system::uname();
    let value = format!("{}:{}", system.nodename().to_string_lossy(), std::process::id()).into();
    Contender { kind: LockKind::Lock, name, value, args: args.hold }.run(context).await
}

pub async fn elect(context: &mut Context, args: ElectArgs) -> Result<Exit> {
    let encodings = args.hold.encodings;
    let name = encodings.key(&args.name).map_err(Failure::usage)?;
    let Some(value) = args.value else {
        return observe(context, name, args.once, &encodings).await;
    };
    let value = encodings.value(value.as_encoded_bytes()).map_err(Failure::usage)?;
    if value.is_empty() {
        return Err(Failure::usage("the value of a candidate must not be empty"));
    }
    Contender { kind: LockKind::Election, name, value, args: args.hold }.run(context).await
}

async fn observe(
    context: &mut Context,
    name: Bytes,
    once: bool,
    encodings: &Encodings,
) -> Result<Exit> {
    let of_candidates = ["command", "ttl", "wait", "no-wait", "kill-after"];
    if of_candidates.iter().any(|option| context.global.has_option(option)) {
        return Err(Failure::usage("a candidate needs a VALUE; without one, elect only observes"));
    }
    // Unlike the observer, this request fails if the cluster cannot be reached.
    let leader = context.wait_for("the leader", context.client.lock_holder(name.clone())).await?;
    if once {
        context.output.holder(LockKind::Election, &name, leader.as_ref(), encodings)?;
        return Ok(if leader.is_some() { Exit::Done } else { Exit::No });
    }
    context.run_indefinitely();
    let mut observer = context.client.observe(name.clone());
    let mut end = pin!(context.interrupt.clone().end_of_stream());
    loop {
        let leader = tokio::select! {
            biased;
            exit = &mut end => return Ok(exit),
            leader = observer.next() => leader?,
        };
        context.output.holder(LockKind::Election, &name, leader.as_ref(), encodings)?;
        context.output.flush()?;
    }
}

/// Acquires a lock under a lease of its own, uses it and releases it.
struct Contender {
    kind: LockKind,
    name: Bytes,
    value: Bytes,
    args: HoldArgs,
}

impl Contender {
    async fn run(&self, context: &mut Context) -> Result<Exit> {
        // An empty `$COMMAND` in a script must not hold the lock forever.
        if self.args.command.is_empty()
            && std::env::args_os().next_back().is_some_and(|it| it == "--")
        {
            return Err(Failure::usage(
                "no COMMAND follows --; omit -- to hold the lock without one",
            ));
        }
        context.run_indefinitely();
        let mut lease = context.wait_for("a lease", context.client.lease(self.args.ttl)).await?;
        // From here on, no signal may end the process before it has cleaned up.
        let mut signals = Signals::fatal()?;
        context.interrupt.defer_all_signals();
        let acquired = tokio::select! {
            biased;
            () = context.interrupt.first() => Err(interrupted()),
            _ = signals.next() => Err(interrupted()),
            lock = context.wait_for("the lock", self.acquire(context, &mut lease)) => lock,
        };
        // Only timeouts cut the cleanup short, because signals often come twice, as from `timeout`.
        let (exit, is_brief) = match acquired {
            Ok(lock) => {
                let exit = self.hold(context, &lock, &mut signals).await;
                let released = context.wait_for("the release", lock.release()).await;
                // An outage that has cost the lease is not worth a second full timeout.
                (exit, released.is_ok() || lease.is_lost())
            }
            Err(failure) => (Err(failure), false),
        };
        // Revoking also frees a lock that an abandoned request has acquired.
        let cause = tokio::select! {
            biased;
            revoked = context.wait_for("the release", lease.revoke()) => {
                revoked.err().map(|error| error.to_string())
            }
            () = tokio::time::sleep(REVOKE_WAIT), if is_brief => {
                Some(format!("its revocation was not confirmed within {REVOKE_WAIT:?}"))
            }
        };
        if let Some(cause) = cause {
            context.remark(format!("lease {} is left to expire: {cause}", lease.id()));
        }
        exit
    }

    /// Waits through outages, so that one that ends the holder does not also end its standbys.
    async fn acquire(&self, context: &Context, lease: &mut Lease) -> Result<Lock> {
        let limit = if self.args.no_wait { Some(Duration::ZERO) } else { self.args.wait };
        let started = Instant::now();
        let remaining = || limit.map(|limit| limit.saturating_sub(started.elapsed()));
        loop {
            match self.attempt(context, lease, remaining).await {
                Err(Failure { exit: Exit::Unavailable | Exit::Unknown, .. })
                    if remaining() != Some(Duration::ZERO) =>
                {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                result => return result,
            }
        }
    }

    async fn attempt(
        &self,
        context: &Context,
        lease: &mut Lease,
        remaining: impl Fn() -> Option<Duration>,
    ) -> Result<Lock> {
        let (client, name) = (&context.client, self.shown_name());
        if lease.is_lost() {
            *lease = client.lease(self.args.ttl).await?;
        }
        let call = || client.lock(self.name.clone(), lease.id()).value(self.value.clone());
        if let Some(lock) = call().try_for(Duration::ZERO).await? {
            return Ok(lock);
        }
        // Only for the message, so a failure does not matter.
        let holder = client.lock_holder(self.name.clone()).await.ok().flatten();
        if holder.is_some_and(|holder| holder.lease_id == 0) {
            context
                .remark(format!("{name} is a key without a lease, and taken until it is deleted"));
        }
        let lock = match remaining() {
            Some(Duration::ZERO) => None,
            Some(wait) => call().try_for(wait).await?,
            None => Some(call().await?),
        };
        lock.ok_or_else(|| Failure::new(Exit::No, format!("the lock {name} is taken")))
    }

    async fn hold(
        &self,
        context: &mut Context,
        lock: &Lock,
        signals: &mut Signals,
    ) -> Result<Exit> {
        let (fence, lease_id) = (lock.fence(), lock.lease_id());
        let lost = async { self.lost(lock.lost().await) };
        let Some((program, arguments)) = self.args.command.split_first() else {
            let holder = LockHolder { fence, lease_id, value: self.value.clone(), revision: fence };
            context.output.holder(self.kind, &self.name, Some(&holder), &self.args.encodings)?;
            context.output.flush()?;
            return tokio::select! {
                biased;
                failure = lost => Err(failure),
                _ = signals.next() => Ok(Exit::Done),
            };
        };
        if context.global.verbose {
            context.remark(format!("holding {} with fence {fence}", self.shown_name()));
        }
        let mut command = Command::new(program);
        command.args(arguments).env("QUORATE_FENCE", fence.to_string());
        context.global.export_to(command.env("QUORATE_LEASE", lease_id.to_string()));
        // An upgrade may have replaced the binary during the wait, which must not fail the job.
        let watchdog = Watchdog::spawn().inspect_err(|error| {
            context
                .remark(format!("no watchdog will stop the command if kvctl is killed: {error}"));
        });
        Job::spawn(&mut command, self.args.kill_after, watchdog.ok())?
            .supervise(lost, signals)
            .await
    }

    /// Not "unavailable" even in an outage: that code promises that nothing was done.
    fn lost(&self, cause: Error) -> Failure {
        let cause = Failure::from(cause);
        let message = format!("lost the lock {}: {}", self.shown_name(), cause.message);
        Failure { exit: Exit::Refused, message, ..cause }
    }

    fn shown_name(&self) -> String {
        self.args.encodings.key_encoding.field(&self.name)
    }
}

fn interrupted() -> Failure {
    Failure::new(Exit::Interrupted, "interrupted")
}
