//! Tests of the console commands, with shell scripts as nodes.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use clap::Parser;
use quorate_testkit::wait::until_async;
use tokio::sync::mpsc;

use super::console::ConsoleCommand;
use super::*;

#[derive(Parser)]
struct Cli {
    #[command(flatten)]
    dev: DevArgs,
}

/// A fake node that appends its pid to `pids` in its data directory. Uses only shell builtins.
const NODE: &str = "#!/bin/sh
for flag in \"$@\"; do case $flag in --data-dir=*) dir=${flag#*=};; esac; done
echo $$ >> \"$dir/pids\"
while read -r line; do :; done
";

async fn until<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    until_async(what, Duration::from_secs(30), || std::future::ready(look())).await
}

/// Returns the pids that a node has had, oldest first.
fn pids(dir: &ClusterDir, id: u16) -> Vec<u32> {
    let text = fs::read_to_string(dir.node(id).join("pids")).unwrap_or_default();
    text.lines().map(|line| line.parse().unwrap()).collect()
}

/// Returns the state letter of a process, or `None` once it has been reaped.
fn state(pid: u32) -> Option<char> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(')')?.1.trim_start().chars().next()
}

#[tokio::test]
async fn nodes_are_killed_paused_and_started_by_command() {
    let home = tempfile::tempdir().unwrap();
    let binary = home.path().join("node.sh");
    fs::write(&binary, NODE).unwrap();
    fs::set_permissions(&binary, fs::Permissions::from_mode(0o755)).unwrap();
    let data = home.path().join("data");
    let args = Cli::parse_from(["dev", "--data-dir", data.to_str().unwrap()]).dev;
    let dir = ClusterDir::open(&args).unwrap();
    for id in 1..=3 {
        fs::create_dir_all(dir.node(id)).unwrap();
    }
    let supervisor =
        Supervisor::new(binary, specs(&args, &dir, None, &addresses(&args, 1)), args.clone(), None);

    let (commands, receiver) = mpsc::channel(1);
    let script = async {
        let first = until("n2 runs", || pids(&dir, 2).first().copied()).await;
        let other = until("n1 runs", || pids(&dir, 1).first().copied()).await;

        commands.send(ConsoleCommand::Kill(2)).await.unwrap();
        until("n2 is gone", || state(first).is_none().then_some(())).await;
        // Commands for stopped or unknown nodes have no effect.
        commands.send(ConsoleCommand::Pause(2)).await.unwrap();
        commands.send(ConsoleCommand::Kill(9)).await.unwrap();
        commands.send(ConsoleCommand::Start(2)).await.unwrap();
        let second = until("n2 runs again", || pids(&dir, 2).get(1).copied()).await;

        commands.send(ConsoleCommand::Pause(2)).await.unwrap();
        until("n2 is stopped", || (state(second) == Some('T')).then_some(())).await;
        commands.send(ConsoleCommand::Start(2)).await.unwrap();
        until("n2 continues", || (state(second) != Some('T')).then_some(())).await;
        commands.send(ConsoleCommand::Start(2)).await.unwrap();

        // `quit` also stops a paused node.
        commands.send(ConsoleCommand::Pause(1)).await.unwrap();
        until("n1 is stopped", || (state(other) == Some('T')).then_some(())).await;
        commands.send(ConsoleCommand::Quit).await.unwrap();
        (first, second, other)
    };
    let (result, (_, second, other)) =
        tokio::join!(supervisor.run(&dir, Some(receiver), None), script);
    assert_eq!(result, Ok(0));
    assert_eq!((state(second), state(other)), (None, None));
    assert_eq!((pids(&dir, 1).len(), pids(&dir, 2).len()), (1, 2));
}

#[test]
fn no_node_is_added_to_the_smallest_or_the_largest_cluster() {
    for (nodes, reason) in [
        ("1", "a dev cluster of one node cannot grow (--nodes)"),
        ("15", "kvnode dev runs at most 15 nodes"),
    ] {
        let args = Cli::parse_from(["dev", "--ephemeral", "--nodes", nodes]).dev;
        let dir = ClusterDir::open(&args).unwrap();
        let refusal = prepare_added(&args, &dir, None, args.nodes + 1);
        dir.close();
        assert_eq!(refusal, Err(Fatal::Usage(reason.to_owned())));
    }
}
