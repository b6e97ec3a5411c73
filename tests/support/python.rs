//! Runs the Python test clients.

use std::process::Command;

use quorate_harness::Cluster;

use crate::binaries;

/// Returns a command that runs a script in `tests/protocol` against all nodes.
#[must_use]
pub fn python(cluster: &Cluster, program: &str) -> Command {
    let mut command = Command::new("python3");
    command.arg(binaries::repository().join("tests/protocol").join(program));
    command.args(["--endpoints", &cluster.endpoints()]).env("PYTHONDONTWRITEBYTECODE", "1");
    command
}
