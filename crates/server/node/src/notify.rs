//! Reports startup, status and shutdown to systemd with the `sd_notify` protocol.
//!
//! `READY=1` is sent once and lets `systemctl start` return. It is sent when the node accepts
//! requests, when its storage has failed, or when it starts waiting for the other initial members,
//! since machines provisioned in sequence would otherwise deadlock. Use `/readyz` or
//! `quorate_ready` for actual readiness. `STATUS=` gives the phase and its details.
//!
//! The `sd-notify` crate is not used because its sends can block and it does not support abstract
//! socket addresses.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;
use std::time::Duration;

use quorate_proto::v1::NodePhase;
use quorate_router::lifecycle::Lifecycle;
use quorate_util::platform::abstract_socket_address;
use tracing::warn;

/// The environment variable that holds the service manager's socket address.
const VARIABLE: &str = "NOTIFY_SOCKET";
/// The delay before a failed send is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The service manager of this process.
#[derive(Debug)]
pub(crate) struct ServiceManager {
    socket: UnixDatagram,
    address: SocketAddr,
}

impl ServiceManager {
    /// Reads `NOTIFY_SOCKET`. Returns `None` if it is unset or, after a warning, if it is unusable.
    pub(crate) fn from_env() -> Option<Self> {
        let name = std::env::var_os(VARIABLE).filter(|name| !name.is_empty())?;
        Self::at(name.as_bytes())
            .inspect_err(|error| {
                let name = name.to_string_lossy();
                warn!(%name, %error, "service manager: {VARIABLE} cannot be used");
            })
            .ok()
    }

    /// Creates a client for an absolute path or an abstract name that starts with `@`.
    fn at(name: &[u8]) -> io::Result<Self> {
        let address = match name {
            [b'/', ..] => SocketAddr::from_pathname(std::ffi::OsStr::from_bytes(name))?,
            [b'@', name @ ..] => abstract_socket_address(name)?,
            _ => {
                let reason = "expected an absolute path, or @ and a name";
                return Err(io::Error::new(io::ErrorKind::InvalidInput, reason));
            }
        };
        let socket = UnixDatagram::unbound()?;
        // A stalled service manager must not block the node.
        socket.set_nonblocking(true)?;
        Ok(Self { socket, address })
    }

    /// Reports that the node is shutting down.
    pub(crate) fn stopping(&self) {
        if let Err(error) = self.send("STOPPING=1\nSTATUS=draining") {
            warn!(%error, "service manager: not notified");
        }
    }

    /// Reports each status change until the node drains. Failed sends are retried.
    pub(crate) async fn report(self: Arc<Self>, lifecycle: Arc<Lifecycle>) {
        let mut reported = Reported::default();
        let mut is_failing = false;
        let mut changes = lifecycle.subscribe();
        changes.mark_changed();
        while changes.changed().await.is_ok() {
            let phase = lifecycle.phase();
            if phase == NodePhase::Draining {
                return;
            }
            let mut next = reported.clone();
            let Some(update) = next.update(phase, &lifecycle.detail()) else { continue };
            match self.send(&update) {
                Ok(()) => (reported, is_failing) = (next, false),
                Err(error) => {
                    if !std::mem::replace(&mut is_failing, true) {
                        warn!(%error, "service manager: not notified; retrying");
                    }
                    tokio::time::sleep(RETRY_DELAY).await;
                    changes.mark_changed();
                }
            }
        }
    }

    fn send(&self, text: &str) -> io::Result<()> {
        self.socket.send_to_addr(text.as_bytes(), &self.address).map(drop)
    }
}

/// The last reported state.
#[derive(Clone, Debug, Default)]
struct Reported {
    has_started: bool,
    status: String,
}

impl Reported {
    /// Records the state and returns the message to send, or `None` if nothing changed.
    fn update(&mut self, phase: NodePhase, detail: &str) -> Option<String> {
        let has_started = match phase {
            NodePhase::Ready | NodePhase::StorageFailed => true,
            // The detail is set after one second of waiting.
            NodePhase::Forming => !detail.is_empty(),
            _ => false,
        };
        let name = phase.as_str_name().trim_start_matches("NODE_PHASE_").to_lowercase();
        let mut status = name.replace('_', " ");
        if !detail.is_empty() {
            // A newline would end the assignment.
            status.push_str(": ");
            status.push_str(&detail.replace('\n', " "));
        }
        let begins = has_started && !self.has_started;
        if !begins && status == self.status {
            return None;
        }
        self.has_started |= has_started;
        self.status.clone_from(&status);
        let ready = if begins { "READY=1\n" } else { "" };
        Some(format!("{ready}STATUS={status}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_change_is_reported_once_and_the_end_of_the_start_once() {
        let mut reported = Reported::default();
        let mut update = |phase, detail| reported.update(phase, detail);
        assert_eq!(update(NodePhase::Forming, "").unwrap(), "STATUS=forming");
        assert_eq!(update(NodePhase::Forming, ""), None);
        let starting = update(NodePhase::Starting, "opening\nthe storage").unwrap();
        assert_eq!(starting, "STATUS=starting: opening the storage");
        assert_eq!(update(NodePhase::Ready, "").unwrap(), "READY=1\nSTATUS=ready");
        assert_eq!(update(NodePhase::Ready, ""), None);
    }

    #[test]
    fn a_start_that_waits_for_founders_or_failed_is_over() {
        let waiting = Reported::default().update(NodePhase::Forming, "waiting for node 2");
        assert_eq!(waiting.unwrap(), "READY=1\nSTATUS=forming: waiting for node 2");
        let failed = Reported::default().update(NodePhase::StorageFailed, "no");
        assert_eq!(failed.unwrap(), "READY=1\nSTATUS=storage failed: no");
        let starting = Reported::default().update(NodePhase::Starting, "no map");
        assert_eq!(starting.unwrap(), "STATUS=starting: no map");
    }

    #[tokio::test(start_paused = true)]
    async fn readiness_is_sent_again_until_it_is_delivered() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("notify");
        let lifecycle = Arc::new(Lifecycle::default());
        lifecycle.enter(NodePhase::Ready, "");
        tokio::spawn(
            Arc::new(ServiceManager::at(path.as_os_str().as_bytes()).unwrap()).report(lifecycle),
        );
        tokio::time::sleep(3 * RETRY_DELAY).await;
        let socket = UnixDatagram::bind(&path).unwrap();
        socket.set_nonblocking(true).unwrap();
        tokio::time::sleep(3 * RETRY_DELAY).await;
        let mut text = [0; 64];
        let length = socket.recv(&mut text).unwrap();
        assert_eq!(&text[..length], b"READY=1\nSTATUS=ready");
        assert!(socket.recv(&mut text).is_err(), "it was delivered twice");
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn an_abstract_name_is_reached_and_others_are_refused() {
        let name = format!("quorate-test-{}", std::process::id());
        let address = abstract_socket_address(name.as_bytes()).unwrap();
        let socket = UnixDatagram::bind_addr(&address).unwrap();
        ServiceManager::at(format!("@{name}").as_bytes()).unwrap().stopping();
        let mut text = [0; 64];
        let length = socket.recv(&mut text).unwrap();
        assert_eq!(&text[..length], b"STOPPING=1\nSTATUS=draining");
        let refused = ServiceManager::at(b"vsock:2:1").unwrap_err();
        assert_eq!(refused.to_string(), "expected an absolute path, or @ and a name");
    }
}
