//! The interactive console of a dev cluster.

use std::io::BufRead;

use tokio::sync::mpsc;

/// A console command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ConsoleCommand {
    /// `kill 2`: sends SIGKILL to the node.
    Kill(u16),
    /// `pause 2`: sends SIGSTOP to the node.
    Pause(u16),
    /// `start 2`: restarts or resumes the node.
    Start(u16),
    /// `add`: starts a new node, which joins the cluster.
    Add,
    /// `partition 1 2`: cuts the links between these nodes and all others.
    Partition(Vec<u16>),
    /// `cut 1 2`: cuts the link between two nodes.
    Cut(u16, u16),
    /// `heal`: restores all links.
    Heal,
    /// `status`: prints the state of each node.
    Status,
    /// `help`.
    Help,
    /// `quit`, or the end of the input.
    Quit,
}

/// The output of `help`.
pub(super) const HELP: &str = "  kill N          kill node N with SIGKILL
  pause N         suspend node N with SIGSTOP; its connections stay open
  start N         restart or resume node N
  add             start a new node, which joins the cluster and takes its share
  partition N...  cut these nodes off from the others; clients still reach every node
  cut N M         cut only the link between nodes N and M
  heal            restore all links
  status          print the state of each node
  quit            stop all nodes and exit (also Ctrl-C)";

/// Parses a line. Returns `None` if it is blank or a comment.
pub(super) fn parse(line: &str) -> Result<Option<ConsoleCommand>, String> {
    let line = line.trim_start_matches('\u{feff}').split('#').next().unwrap_or_default();
    let words: Vec<&str> = line.split(',').flat_map(str::split_whitespace).collect();
    let node = |verb: &str, text: &str| {
        text.trim_start_matches('n')
            .parse::<u16>()
            .map_err(|_| format!("{verb} expects a node id, for example: {verb} 2"))
    };
    let command = match words[..] {
        [] => return Ok(None),
        ["kill", id] => ConsoleCommand::Kill(node("kill", id)?),
        ["pause", id] => ConsoleCommand::Pause(node("pause", id)?),
        ["start", id] => ConsoleCommand::Start(node("start", id)?),
        ["kill" | "pause" | "start", ..] => {
            return Err(format!("{0} expects exactly one node id, for example: {0} 2", words[0]));
        }
        ["add"] => ConsoleCommand::Add,
        ["add", ..] => return Err("add takes no argument; the node gets the next id".into()),
        ["partition"] => return Err("partition expects node ids, for example: partition 1".into()),
        ["partition", ref ids @ ..] => {
            let ids = ids.iter().map(|id| node("partition", id));
            ConsoleCommand::Partition(ids.collect::<Result<_, _>>()?)
        }
        ["cut", ref ids @ ..] => {
            let ids: Vec<_> = ids.iter().map(|id| node("cut", id).ok()).collect();
            match ids[..] {
                [Some(one), Some(other)] if one != other => ConsoleCommand::Cut(one, other),
                _ => return Err("cut expects two different node ids, for example: cut 1 2".into()),
            }
        }
        ["heal"] => ConsoleCommand::Heal,
        ["heal", ..] => return Err("heal takes no node id; it restores all links".into()),
        ["status"] => ConsoleCommand::Status,
        ["help" | "?"] => ConsoleCommand::Help,
        ["quit" | "exit" | "q"] => ConsoleCommand::Quit,
        _ => return Err(format!("unknown command {:?}; type help for a list", line.trim())),
    };
    Ok(Some(command))
}

/// Spawns a thread that reads commands from standard input until it ends.
pub(super) fn read_commands() -> mpsc::Receiver<ConsoleCommand> {
    let (sender, receiver) = mpsc::channel(16);
    let read = move || {
        for line in std::io::stdin().lock().split(b'\n') {
            let Ok(line) = line else { break };
            match parse(&String::from_utf8_lossy(&line)) {
                Ok(None) => {}
                Ok(Some(command)) => {
                    if sender.blocking_send(command).is_err() {
                        return;
                    }
                }
                Err(message) => super::print_line(&message),
            }
        }
        let _ = sender.blocking_send(ConsoleCommand::Quit);
    };
    if let Err(error) = std::thread::Builder::new().name("console".to_owned()).spawn(read) {
        super::print_line(&format!("cannot start the console: {error}"));
    }
    receiver
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_parsed() {
        assert_eq!(parse("kill 2"), Ok(Some(ConsoleCommand::Kill(2))));
        assert_eq!(parse("  pause   n3 "), Ok(Some(ConsoleCommand::Pause(3))));
        assert_eq!(parse("start 1"), Ok(Some(ConsoleCommand::Start(1))));
        assert_eq!(parse("partition 1,2 n4"), Ok(Some(ConsoleCommand::Partition(vec![1, 2, 4]))));
        assert_eq!(parse("cut 3 1"), Ok(Some(ConsoleCommand::Cut(3, 1))));
        assert_eq!(parse("add"), Ok(Some(ConsoleCommand::Add)));
        assert_eq!(parse("heal"), Ok(Some(ConsoleCommand::Heal)));
        assert_eq!(parse("quit"), Ok(Some(ConsoleCommand::Quit)));
        assert_eq!(parse(" "), Ok(None));
    }

    #[test]
    fn invalid_commands_are_explained() {
        for (line, message) in [
            ("kill", "kill expects exactly one node id, for example: kill 2"),
            ("start 1 2", "start expects exactly one node id, for example: start 2"),
            ("pause two", "pause expects a node id, for example: pause 2"),
            ("partition", "partition expects node ids, for example: partition 1"),
            ("partition 1 x", "partition expects a node id, for example: partition 2"),
            ("cut 1", "cut expects two different node ids, for example: cut 1 2"),
            ("cut 1 n1", "cut expects two different node ids, for example: cut 1 2"),
            ("add 4", "add takes no argument; the node gets the next id"),
            ("heal 1", "heal takes no node id; it restores all links"),
            ("dance now", "unknown command \"dance now\"; type help for a list"),
        ] {
            assert_eq!(parse(line), Err(message.to_owned()));
        }
    }
}
