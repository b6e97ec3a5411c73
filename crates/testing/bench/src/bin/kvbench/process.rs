//! A server process that is killed on drop.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use quorate_testkit::process::Process;

use super::usage::{self, Usage};

/// How many bytes of a log to show in errors: about twenty lines.
const TAIL: u64 = 3_000;

/// Prefixes of the environment variables that would reconfigure a server or kvctl.
const SETTINGS: [&str; 3] = ["QUORATE_", "KVCTL_", "ETCD_"];

/// etcd requires this variable on some architectures.
const ARCHITECTURE: &str = "ETCD_UNSUPPORTED_ARCH";

/// Set by `deploy/pgo.sh`. Instrumented servers write their profile only if they exit normally.
const PROFILE: &str = "LLVM_PROFILE_FILE";
/// How long to wait for a normal exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// A running server.
#[derive(Debug)]
pub(super) struct ServerProcess {
    child: Process,
    log: PathBuf,
}

impl ServerProcess {
    /// Spawns a server whose output goes to the file `log`.
    ///
    /// Call this on the main thread: on Linux, `kvnode` is killed when the thread that spawned it
    /// exits.
    ///
    /// # Errors
    /// The log cannot be created, or the binary cannot be run.
    pub(super) fn start(
        program: &Path,
        arguments: &[String],
        log: PathBuf,
    ) -> io::Result<ServerProcess> {
        let output = File::options().create(true).append(true).open(&log)?;
        // mimalloc disables transparent huge pages for this process, and etcd would inherit that.
        // If this call fails, so did mimalloc's.
        #[cfg(target_os = "linux")]
        let _ = rustix::thread::disable_transparent_huge_pages(false);
        let mut command = Command::new(program);
        for (name, _) in std::env::vars_os() {
            let text = name.to_string_lossy();
            if SETTINGS.iter().any(|prefix| text.starts_with(prefix)) && text != ARCHITECTURE {
                command.env_remove(&name);
            }
        }
        command
            .args(arguments)
            // etcd would use an HTTP proxy for peers in other network namespaces.
            .env("NO_PROXY", "*")
            // The pipe closes when this process exits, for any reason.
            .stdin(Stdio::piped())
            .stdout(output.try_clone()?)
            .stderr(output)
            // Ctrl-C must reach only this process, which then stops its children.
            .process_group(0);
        Ok(ServerProcess { child: Process::spawn(&mut command)?, log })
    }

    /// Returns the process id.
    pub(super) fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns the exit status, or `None` if the process is still running.
    pub(super) fn exit_status(&mut self) -> Option<String> {
        match self.child.try_wait() {
            Ok(None) => None,
            Ok(Some(status)) => Some(status.to_string()),
            Err(error) => Some(error.to_string()),
        }
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub(super) fn kill(&mut self) {
        self.child.stop();
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub(super) fn terminate(&mut self) {
        self.child.terminate();
    }

    /// Closes standard input, which makes `kvnode` exit, and waits up to [`EXIT_TIMEOUT`].
    fn request_exit(&mut self) {
        drop(self.child.stdin.take());
        let began = Instant::now();
        while self.exit_status().is_none() && began.elapsed() < EXIT_TIMEOUT {
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Returns the process's resource usage.
    ///
    /// # Errors
    /// The process has exited.
    pub(super) fn usage(&self) -> io::Result<Usage> {
        usage::of_process(self.child.id())
    }

    /// Returns the most resident memory so far in bytes, unless the process has exited.
    pub(super) fn peak_resident(&self) -> Option<u64> {
        usage::peak_resident(self.child.id())
    }

    /// Returns the last lines of the process's output.
    pub(super) fn log_tail(&self) -> String {
        let read = || -> io::Result<String> {
            let mut file = File::open(&self.log)?;
            let begin = file.metadata()?.len().saturating_sub(TAIL);
            file.seek(SeekFrom::Start(begin))?;
            let mut bytes = Vec::new();
            file.read_to_end(&mut bytes)?;
            let text = String::from_utf8_lossy(&bytes);
            let whole = match text.split_once('\n') {
                Some((_, whole)) if begin > 0 => whole,
                _ => &text,
            };
            Ok(whole.trim_end().to_owned())
        };
        match read() {
            Ok(text) if text.is_empty() => "(its log is empty)".to_owned(),
            Ok(text) => text,
            Err(error) => format!("(its log cannot be read: {error})"),
        }
    }
}

impl Drop for ServerProcess {
    /// The data is discarded, so only a profile needs a graceful shutdown.
    fn drop(&mut self) {
        if std::env::var_os(PROFILE).is_some() {
            self.request_exit();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str, log: &Path) -> ServerProcess {
        let arguments = ["-c".to_owned(), script.to_owned()];
        ServerProcess::start(Path::new("sh"), &arguments, log.to_owned()).unwrap()
    }

    #[test]
    fn a_process_is_killed_on_drop() {
        let home = tempfile::tempdir().unwrap();
        let process = shell("read line", &home.path().join("log"));
        let pid = process.child.id();
        assert!(usage::of_process(pid).is_ok());
        drop(process);
        assert!(usage::of_process(pid).is_err(), "process {pid} is still there");
    }

    #[test]
    fn a_requested_exit_lets_the_process_finish() {
        let home = tempfile::tempdir().unwrap();
        let mut process = shell("read line; echo written", &home.path().join("log"));
        process.request_exit();
        assert_eq!(process.log_tail(), "written");
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_process_may_have_huge_pages() {
        let home = tempfile::tempdir().unwrap();
        let mut process = shell("grep THP_enabled /proc/self/status", &home.path().join("log"));
        process.request_exit();
        let kernel_has_them = Path::new("/sys/kernel/mm/transparent_hugepage").exists();
        assert_eq!(process.log_tail() == "THP_enabled:\t1", kernel_has_them);
    }

    #[test]
    fn the_log_tail_has_whole_lines_from_stdout_and_stderr() {
        let home = tempfile::tempdir().unwrap();
        let script = "seq 1 2000; echo the last line >&2; exit 3";
        let mut process = shell(script, &home.path().join("log"));
        let _ = process.child.wait();
        assert_eq!(process.exit_status().as_deref(), Some("exit status: 3"));
        let words = process.log_tail();
        assert!(words.ends_with("1999\n2000\nthe last line"), "{words}");
        let first: u32 = words.lines().next().unwrap().parse().unwrap();
        assert!(first > 1_000 && words.len() as u64 <= TAIL, "{first}");
        let process = shell("read line", &home.path().join("empty"));
        assert_eq!(process.log_tail(), "(its log is empty)");
    }
}
