//! Simulated network partitions for `kvnode dev`.
//!
//! A local file lists the ports that this process cannot reach. Connections from a `Dialer` consult
//! it before each read and write, so a rule also applies to connections that are already open, and
//! to a process that was paused or not yet running when the rule was added.

use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::{Duration, Instant};
use std::{fs, io};

use parking_lot::Mutex;

/// How long the file is cached, and so the time after which a change is in force.
pub const RELOAD_INTERVAL: Duration = Duration::from_millis(200);

static FIREWALL: OnceLock<Mutex<Firewall>> = OnceLock::new();

struct Firewall {
    file: PathBuf,
    blocked: Vec<u16>,
    expires: Instant,
}

/// Blocks the ports in `file`, which are separated by whitespace. A missing file blocks nothing.
/// Call it once, before opening any connection.
pub fn enable(file: PathBuf) {
    let firewall = Firewall { file, blocked: Vec::new(), expires: Instant::now() };
    FIREWALL.get_or_init(|| Mutex::new(firewall));
}

pub(crate) fn is_enabled() -> bool {
    FIREWALL.get().is_some()
}

/// Fails if the port is blocked.
pub(crate) fn check(port: u16) -> io::Result<()> {
    if FIREWALL.get().is_some_and(|firewall| firewall.lock().blocks(port, Instant::now())) {
        // A refused connection would tell the caller that the peer has exited.
        return Err(io::Error::new(io::ErrorKind::HostUnreachable, "kvnode dev has cut the link"));
    }
    Ok(())
}

impl Firewall {
    fn blocks(&mut self, port: u16, now: Instant) -> bool {
        if now >= self.expires {
            let text = fs::read_to_string(&self.file).unwrap_or_default();
            self.blocked = text.split_whitespace().filter_map(|port| port.parse().ok()).collect();
            self.expires = now + RELOAD_INTERVAL;
        }
        self.blocked.contains(&port)
    }
}
