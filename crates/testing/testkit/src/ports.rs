//! Leases TCP ports through lock files, so that tests can run concurrently.

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, TcpStream};
use std::process;
use std::sync::Arc;

use crate::locks;

/// Below Linux's ephemeral range, so that no outgoing connection takes the port of a stopped node.
const RANGE: std::ops::Range<u16> = 21_000..31_000;

/// A leased port, released when its last clone is dropped.
#[derive(Clone, Debug)]
pub struct Port {
    number: u16,
    _lock: Arc<File>,
}

impl Port {
    /// Returns the port number.
    #[must_use]
    pub fn number(&self) -> u16 {
        self.number
    }

    /// `127.0.0.1:port`.
    #[must_use]
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.number)
    }
}

/// Leases `count` ports.
///
/// # Panics
/// If [`try_lease`] fails.
#[must_use]
pub fn lease(count: usize) -> Vec<Port> {
    try_lease(count).unwrap_or_else(|error| panic!("{error}"))
}

/// Leases a port until the process exits, and returns `127.0.0.1:port`.
///
/// # Panics
/// If no port is free.
#[must_use]
pub fn lease_until_exit() -> String {
    lease(1).leak()[0].address()
}

/// Leases `count` ports.
///
/// # Errors
/// Fails if too few ports are free or the lock files cannot be created.
pub fn try_lease(count: usize) -> io::Result<Vec<Port>> {
    // Each process starts at a different offset, to reduce contention.
    let length = usize::from(RANGE.end - RANGE.start);
    let begin = process::id() as usize * 61 % length;
    let numbers = (0..length).map(|at| RANGE.start + ((begin + at) % length) as u16);
    let ports: Vec<Port> = numbers.filter_map(lock).take(count).collect();
    if ports.len() < count {
        let locks = locks::directory("ports");
        let message = format!("cannot lock {count} ports of {RANGE:?} in {}", locks.display());
        return Err(io::Error::other(message));
    }
    Ok(ports)
}

/// Leases ports at these offsets from a common base.
///
/// # Panics
/// If no such set of ports is free.
#[must_use]
pub fn lease_at(distances: &[u16]) -> Vec<Port> {
    let reach = distances.iter().max().copied().unwrap_or(0);
    let length = usize::from(RANGE.end - RANGE.start - reach);
    let begin = process::id() as usize * 61 % length;
    let bases = (0..length).map(|at| RANGE.start + ((begin + at) % length) as u16);
    let mut leased = bases.filter_map(|base| {
        distances.iter().map(|distance| lock(base + distance)).collect::<Option<Vec<Port>>>()
    });
    leased.next().unwrap_or_else(|| panic!("no ports are free at {distances:?} in {RANGE:?}"))
}

fn lock(number: u16) -> Option<Port> {
    let lock = locks::try_lock(&locks::directory("ports"), number.into()).ok()??;
    // Another program may be listening. Probe by connecting, because a socket bound here could
    // briefly survive in a child that another thread is spawning.
    let is_free = TcpStream::connect((Ipv4Addr::LOCALHOST, number)).is_err();
    is_free.then(|| Port { number, _lock: Arc::new(lock) })
}
