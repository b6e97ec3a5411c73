//! Runs `kvnode` and connects to it.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use quorate_testkit::slots;
use quorate_testkit::wait::until_async;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tonic::transport::{Channel, Endpoint};

pub const KVNODE: &str = env!("CARGO_BIN_EXE_kvnode");

/// A generous timeout that only a failing test reaches.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the command that starts a node on this directory and address.
pub fn start(data: &Path, address: &str) -> Command {
    slots::reserve(1);
    let mut command = Command::new(KVNODE);
    command.args(["start", "--listen", address, "--data-dir"]).arg(data);
    command
}

/// Removes the inherited variables that a node would take as settings, or warn about.
pub fn clear_settings(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("QUORATE_") {
            command.env_remove(name);
        }
    }
}

/// Runs a command to its end. Returns the exit code, stdout and stderr.
pub fn output(command: &mut Command) -> (i32, String, String) {
    let output = command.output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

pub async fn channel(address: &str) -> Option<Channel> {
    Endpoint::from_shared(format!("http://{address}")).unwrap().connect().await.ok()
}

/// Connects to a node that has just been started.
pub async fn listening(address: &str) -> Channel {
    until_async("the node listens", TIMEOUT, || channel(address)).await
}

/// Together, the tests that flood a node open more sockets than the usual soft limit allows.
pub fn raise_file_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    // If this fails, the current limit may still suffice.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
}
