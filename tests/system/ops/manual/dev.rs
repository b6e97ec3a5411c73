//! Follows pages on `kvnode dev`, and types into its terminal what their prose asks for.

use quorate_tests::cluster::TIMEOUT;
use quorate_tests::needs::{Need, met};
use quorate_tests::{Exit, WatchedProcess, until};
use rustix::process::Signal;

use super::shell::Shell;

pub struct Dev {
    terminal: WatchedProcess,
    pub shell: Shell,
}

impl Dev {
    pub fn start() -> Dev {
        let shell = Shell::new();
        Dev { terminal: launch(&shell, "kvnode dev"), shell }
    }

    pub fn follow(&mut self, page: &str) {
        if page == "docs/etcd.md" {
            self.stop();
            self.terminal = launch(&self.shell, "kvnode dev --etcd 127.0.0.1:2379");
            await_all_nodes(&self.shell);
        }
        let terminal = &mut self.terminal;
        let mut enter = |command: &str, confirmation: &str| {
            terminal.type_in(&format!("{command}\n"));
            terminal.line(&[confirmation]);
        };
        self.shell.run_with(page, |shell, heading| {
            match heading {
                "Lose a node" => enter("kill 2", "n2 was killed"),
                "Bring it back" => {
                    enter("start 2", "n2 started");
                    await_all_nodes(shell);
                }
                "Add a node" if page == "docs/tutorial.md" => enter("add", "n4 started"),
                "Cut the links" => enter("partition 1", "n1-n3"),
                "Heal" => {
                    enter("heal", "all links are up");
                    await_success(shell, "kvctl health && kvctl -k votes scan --exact");
                }
                // The first is done above, and the second starts a node of its own.
                "Start with listeners" | "Set up" => return false,
                "grpcurl" => return met("grpcurl", Need::Grpcurl),
                _ => {}
            }
            true
        });
        if page == "docs/tutorial.md" {
            self.stop();
            self.terminal = launch(&self.shell, "kvnode dev --fresh");
        }
    }

    pub fn stop(&mut self) {
        self.terminal.signal(Signal::INT);
        assert_eq!(self.terminal.wait_exit(), Exit::Code(0));
    }
}

fn launch(shell: &Shell, command: &str) -> WatchedProcess {
    let mut terminal = WatchedProcess::spawn_on_terminal(&mut shell.server(command));
    terminal.line(&["ready: "]);
    terminal
}

fn await_success(shell: &Shell, command: &str) {
    until(command, TIMEOUT, || (shell.output(command).0 == Some(0)).then_some(()));
}

fn await_all_nodes(shell: &Shell) {
    for port in 7401..=7403 {
        await_success(shell, &format!("kvnode health --caught-up --endpoint 127.0.0.1:{port}"));
    }
}
