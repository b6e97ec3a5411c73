//! Runs external commands.

use std::io::{Error, Write};
use std::process::{Command, Stdio};

/// Runs a command with this standard input and returns its standard output.
///
/// # Errors
/// Returns the command line and its standard error.
pub(crate) fn run(program: &str, arguments: &[&str], input: &str) -> Result<String, String> {
    let failed = |error: Error| format!("{program}: {error}");
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut process = command.spawn().map_err(failed)?;
    let mut stdin = process.stdin.take().expect("its input is a pipe");
    // A program that does not read its input closes it.
    let _ = stdin.write_all(input.as_bytes());
    drop(stdin);
    let output = process.wait_with_output().map_err(failed)?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(format!("{program} {arguments:?}: {}", String::from_utf8_lossy(&output.stderr).trim()))
}
