//! `kvctl lock` and `elect`, and the processes that they run.

#![cfg(feature = "full")]

use std::assert_matches;
use std::os::unix::process::CommandExt as _;

use quorate_tests::cluster::TIMEOUT;
use quorate_tests::needs::{Need, met};
use quorate_tests::process::{process_state, until_gone};
use quorate_tests::{Exit, WatchedProcess, until};
use rustix::process::Signal;

use super::Shell;

/// Starts a child, and an orphan that ignores SIGTERM.
const JOB: &str = "\
    (trap '' TERM; sleep 60 & echo pid $!)\n\
    sleep 60 & echo pid $!\n\
    echo pid $$\n\
    wait";

/// Runs [`JOB`] under the lock `l`, and checks that `end` leaves none of its processes.
fn end_job(sh: &mut Shell, end: impl FnOnce(&mut Shell, &WatchedProcess)) -> Exit {
    sh.write("job", JOB);
    let mut holder = sh.spawn("kvctl lock l --no-wait --ttl 4s --kill-after 100ms -- sh job");
    let pids = [(); 3].map(|()| holder.line(&["pid "])[4..].parse().expect("a process id"));
    end(sh, &holder);
    let exit = holder.wait_exit();
    assert_eq!(pids.map(process_state), [None; 3]);
    exit
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_lock_or_a_signal_stops_the_command_and_its_descendants() {
    let sh = &mut Shell::start().await;
    assert_eq!(end_job(sh, |_, holder| holder.signal(Signal::TERM)), Exit::Code(143));
    for line in ["kvctl lease revoke $(kvctl leases -o raw)", "kvctl del l"] {
        assert_eq!(end_job(sh, |sh, _| drop(sh.ok(line))), Exit::Code(5), "{line}");
    }
    assert_eq!(end_job(sh, |sh, _| sh.cluster.kill_all()), Exit::Code(5));
}

#[tokio::test(flavor = "multi_thread")]
async fn waiters_give_up_or_take_over_and_leave_no_lease() {
    let sh = Shell::start().await;
    sh.says("kvctl lock e -- ./absent", 127, "./absent");
    sh.says("kvctl lock e --", 2, "no COMMAND");
    let mut observer = sh.spawn("kvctl elect e -o json");
    observer.line(&[r#""held":false"#]);
    let first = sh.spawn("kvctl elect e a --ttl 1h");
    observer.line(&[r#""value":"a""#]);
    sh.says("kvctl lock e --no-wait -- true", 1, "is taken");
    sh.says("kvctl lock e --wait 200ms -- true", 1, "is taken");
    assert_eq!(sh.ok("kvctl leases -o raw").lines().count(), 1);

    sh.ok("kvctl put data 1");
    let mut stuck = sh.spawn("kvctl lock data");
    stuck.line(&["a key without a lease"]);
    stuck.signal(Signal::TERM);
    assert_eq!(stuck.wait_exit(), Exit::Code(130));
    assert_eq!(sh.ok("kvctl leases -o raw").lines().count(), 1);

    let mut second = sh.spawn("kvctl elect e b");
    first.signal(Signal::TERM);
    second.line(&["e\tb"]);
    observer.line(&[r#""value":"b""#]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiter_outlasts_an_outage_that_ends_its_lease() {
    let mut sh = Shell::start().await;
    sh.ok("kvctl put taken 1");
    let mut waiter = sh.spawn("kvctl lock taken --ttl 3s -- true");
    waiter.line(&["a key without a lease"]);
    let mut holder = sh.spawn("kvctl elect e a --ttl 5s");
    holder.line(&["e\ta"]);
    sh.cluster.kill_all();
    assert_eq!(holder.wait_exit(), Exit::Code(5));
    sh.cluster.start_all().await;
    sh.ok("kvctl del taken");
    assert_eq!(waiter.wait_exit(), Exit::Code(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_command_can_use_the_terminal() {
    if !met("the_command_can_use_the_terminal", Need::Setsid) {
        return;
    }
    let sh = Shell::start().await;
    sh.write("job", "trap 'exit 7' INT; read word; echo got $word; while :; do sleep 0.1; done");
    let mut holder = WatchedProcess::spawn_controlled(&sh.command("exec kvctl lock l -- sh job"));
    holder.type_in("hello\n");
    holder.line(&["got hello"]);
    holder.type_in("\x03");
    assert_eq!(holder.wait_exit(), Exit::Code(7));
    sh.run("kvctl get l", 1);

    let hang_up = "nohup kvctl lock l -- sh -c 'kill -HUP $PPID $$; echo alive'";
    assert_eq!(sh.ok(hang_up), "alive");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_fatal_signal_ends_the_job_before_the_lock_is_released() {
    let sh = &mut Shell::start().await;
    for name in ["ALRM", "VTALRM", "PROF", "IO", "PWR", "USR1", "RTMIN", "RTMAX"] {
        let exit =
            end_job(sh, |sh, holder| drop(sh.ok(&format!("kill -s {name} {}", holder.pid()))));
        assert_matches!(exit, Exit::Code(129..), "{name}: {exit:?}");
    }
    let ignored = "trap '' ALRM; kvctl lock l -- sh -c 'kill -ALRM $PPID $$; echo alive'";
    assert_eq!(sh.ok(ignored), "alive");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_job_ends_even_if_kvctl_is_killed() {
    let sh = Shell::start().await;
    // The signal is passed on only once the watchdog knows the command.
    let job = "\
        trap '' TERM; sleep 60 & trap 'echo pid $!; echo pid $$' USR1\n\
        kill -USR1 $PPID; wait; wait";
    sh.write("job", job);
    for (name, signal) in [("a", Signal::FPE), ("b", Signal::KILL)] {
        let mut holder = sh.spawn(&format!("kvctl elect {name} v --kill-after 100ms -- sh job"));
        let pids = [(); 2].map(|()| holder.line(&["pid "])[4..].parse().expect("a process id"));
        holder.signal(signal);
        until_gone(&pids);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn kvctl_is_suspended_and_resumed_with_its_job() {
    let sh = Shell::start().await;
    sh.write("job", "(trap '' TSTP TTIN TTOU; sleep 60 & echo pid $!); echo pid $$; exec sleep 60");
    let mut holder =
        WatchedProcess::spawn(sh.command("exec kvctl lock l -- sh job").process_group(0));
    let [orphan, command] = [(); 2].map(|()| holder.line(&["pid "])[4..].parse().expect("an id"));
    for stop in [Signal::TSTP, Signal::TTIN, Signal::TTOU] {
        for (signal, is_stopped) in [(stop, true), (Signal::CONT, false)] {
            holder.signal(signal);
            until(&format!("all follow {signal:?}"), TIMEOUT, || {
                let states = [holder.pid(), command, orphan].map(process_state);
                states.iter().all(|it| (*it == Some('T')) == is_stopped).then_some(())
            });
        }
    }
    holder.signal(Signal::TERM);
    assert_eq!(holder.wait_exit(), Exit::Code(143));
}
