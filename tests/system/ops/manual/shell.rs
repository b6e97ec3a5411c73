//! Runs the commands of a page in a temporary directory, on leased ports.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use quorate_tests::binaries::{self, repository};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::ports::{Port, lease_at};
use quorate_tests::{Exit, WatchedProcess, slots, until};
use rustix::process::Signal;
use tempfile::TempDir;

use super::page::{self, Step};

/// The ports of the manual, as offsets from the first: clients, metrics, etcd, HTTP and peers.
const FIRST_PORT: u16 = 7401;
const OFFSETS: [u16; 17] = [0, 1, 2, 3, 4, 50, 51, 52, 53, 60, 61, 62, 79, 100, 101, 102, 103];

pub struct Shell {
    /// The commands that ended in `&`, in order.
    pub jobs: Vec<WatchedProcess>,
    exports: String,
    directory: TempDir,
    ports: Vec<Port>,
}

impl Shell {
    pub fn new() -> Shell {
        slots::reserve(3);
        let directory = tempfile::tempdir().expect("a directory");
        let bin = directory.path().join("bin");
        fs::create_dir(&bin).expect("a writable directory");
        for name in ["kvnode", "kvctl"] {
            let target = binaries::path(name).canonicalize().expect("the binary exists");
            symlink(target, bin.join(name)).expect("a writable directory");
        }
        symlink(repository().join("proto"), directory.path().join("proto")).expect("a link");
        let exports = "export PATH=\"$PWD/bin:$PATH\" XDG_DATA_HOME=\"$PWD\" \
            XDG_STATE_HOME=\"$PWD\" KVCTL_ENDPOINTS=127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403\n";
        Shell { jobs: Vec::new(), exports: exports.into(), directory, ports: lease_at(&OFFSETS) }
    }

    /// Replaces the addresses of the manual with those in use.
    pub fn with_leased_ports(&self, text: &str) -> String {
        let dev = format!("kvnode dev --base-port {}", self.ports[0].number());
        OFFSETS.iter().zip(&self.ports).fold(
            text.replace("kvnode dev", &dev).replace("127.0.0.1:2379", "127.0.0.1:7461"),
            |text, (at, port)| {
                text.replace(&format!("127.0.0.1:{}", FIRST_PORT + at), &port.address())
            },
        )
    }

    fn script(&self, line: &str) -> String {
        self.with_leased_ports(&format!("{}{line}", self.exports))
    }

    /// Returns a command whose process becomes the server that `line` starts.
    pub fn server(&self, line: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", &self.script(&format!("exec {line}"))]).current_dir(&self.directory);
        command
    }

    /// Runs a command. Returns its exit code, and its standard error and output in that order.
    pub fn output(&self, line: &str) -> (Option<i32>, String) {
        let mut command = Command::new("timeout");
        command.args(["180", "sh", "-c", &self.script(line)]).current_dir(&self.directory);
        let output = command.output().expect("sh starts");
        let printed = [output.stderr, output.stdout].concat();
        (output.status.code(), String::from_utf8_lossy(&printed).into_owned())
    }

    /// Runs a command that must succeed and print these lines.
    pub fn expect(&mut self, command: &str, output: &[&str]) {
        let output = output.iter().map(|line| (*line).to_owned()).collect();
        self.step(&Step { command: command.to_owned(), output });
    }

    pub fn step(&mut self, step: &Step) {
        let line = &step.command;
        eprintln!("$ {line}");
        if line.starts_with("export ") {
            self.exports.extend([line, "\n"]);
        } else if let Some(server) = line.strip_suffix(" &") {
            // Without its redirection, a failing test shows the node's log.
            let server = server.split_once(" 2>").map_or(server, |(server, _)| server);
            self.jobs.push(WatchedProcess::spawn(&mut self.server(server)));
        } else {
            let may_lag =
                ["stale", "kvctl status", "kvctl shards"].iter().any(|w| line.contains(w));
            let mut attempts = 0_u32;
            until(line, TIMEOUT, || {
                let (code, printed) = self.output(line);
                let is_right = code == Some(0) && step.matches(&printed);
                attempts += 1;
                if attempts.is_power_of_two() {
                    eprintln!("{}", printed.trim_end());
                }
                assert!(is_right || may_lag, "{step:?} exited with {code:?}:\n{printed}");
                is_right.then_some(())
            });
        }
    }

    /// Runs the blocks of a page in order. `prepare` gets the heading of each block first, does
    /// what the prose asks of the reader, and returns whether to run the block.
    pub fn run_with(&mut self, page: &str, mut prepare: impl FnMut(&mut Shell, &str) -> bool) {
        for block in page::blocks(&page::read(page)) {
            if block.is_skipped || !prepare(self, &block.heading) {
                continue;
            }
            if ["python", "toml"].contains(&block.language.as_str()) {
                let name = block.text.lines().next().and_then(|line| line.strip_prefix("# "));
                let path = self.directory.path().join(name.expect("the first line names the file"));
                fs::write(path, self.with_leased_ports(&block.text)).expect("a writable directory");
            }
            block.steps().iter().for_each(|step| self.step(step));
        }
    }

    pub fn run(&mut self, page: &str) {
        self.run_with(page, |_, _| true);
    }

    /// Stops all jobs, which must exit cleanly.
    pub fn stop(&mut self) {
        self.jobs.iter().for_each(|job| job.signal(Signal::TERM));
        for mut job in self.jobs.drain(..) {
            assert_eq!(job.wait_exit(), Exit::Code(0));
        }
    }
}
