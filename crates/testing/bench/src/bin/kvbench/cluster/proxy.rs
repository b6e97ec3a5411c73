//! A TCP proxy that adds latency between nodes, because loopback hides the cost of round trips.
//!
//! It uses threads, because tokio's timers have only millisecond resolution.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

/// The size of the read buffer.
const CHUNK_BYTES: usize = 64 << 10;
/// The number of chunks in flight per direction at which the sender blocks.
const CHUNKS_MAX: usize = 256;

/// Accepts connections until it is dropped. Established ones last until either side closes them.
#[derive(Debug)]
pub(super) struct DelayProxy {
    /// The listen address.
    pub(super) address: SocketAddr,
    stopped: Arc<AtomicBool>,
    cut: Arc<AtomicBool>,
}

impl DelayProxy {
    /// Starts a proxy to `to` that delays each direction by `delay`.
    ///
    /// # Errors
    /// No port is free.
    pub(super) fn start(to: String, delay: Duration) -> io::Result<DelayProxy> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?;
        let proxy = DelayProxy { address, stopped: Arc::default(), cut: Arc::default() };
        let (stopped, cut) = (proxy.stopped.clone(), proxy.cut.clone());
        thread::spawn(move || {
            let callers = listener.incoming().take_while(|_| !stopped.load(Ordering::Acquire));
            for caller in callers.flatten().filter(|_| !cut.load(Ordering::Acquire)) {
                // The server may not be listening yet. The caller will retry.
                let _ = TcpStream::connect(&to).and_then(|server| {
                    forward(caller.try_clone()?, server.try_clone()?, delay, cut.clone())?;
                    forward(server, caller, delay, cut.clone())
                });
            }
        });
        Ok(proxy)
    }

    /// While the proxy is cut, it closes connections instead of forwarding their data.
    pub(super) fn set_cut(&self, is_cut: bool) {
        self.cut.store(is_cut, Ordering::Release);
    }
}

impl Drop for DelayProxy {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::Release);
        // Wake the thread that is blocked in `accept`.
        let _ = TcpStream::connect(self.address);
    }
}

/// Forwards one direction. A separate thread keeps reading, so that delays do not accumulate.
fn forward(
    mut from: TcpStream,
    mut to: TcpStream,
    delay: Duration,
    cut: Arc<AtomicBool>,
) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (chunks, in_flight) = mpsc::sync_channel(CHUNKS_MAX);
    thread::spawn(move || {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(length @ 1..) = from.read(&mut buffer)
            && !cut.load(Ordering::Acquire)
            && chunks.send((Instant::now() + delay, buffer[..length].to_vec())).is_ok()
        {}
    });
    thread::spawn(move || {
        let passed = in_flight.iter().try_for_each(|(due, chunk): (Instant, Vec<u8>)| {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&chunk)
        });
        // The opposite direction detects a closed socket independently.
        let _ = passed.and_then(|()| to.shutdown(Shutdown::Write));
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_and_eof_are_delayed_in_both_directions() {
        let (server, delay) =
            (TcpListener::bind("127.0.0.1:0").unwrap(), Duration::from_millis(50));
        let proxy = DelayProxy::start(server.local_addr().unwrap().to_string(), delay).unwrap();
        let mut caller = TcpStream::connect(proxy.address).unwrap();
        let (mut called, _) = server.accept().unwrap();
        let send = |from: &mut TcpStream, to: &mut TcpStream| {
            let (started, sent) = (Instant::now(), b"0123456789".repeat(3));
            from.write_all(&sent).unwrap();
            from.shutdown(Shutdown::Write).unwrap();
            let mut received = Vec::new();
            to.read_to_end(&mut received).unwrap();
            assert_eq!(received, sent);
            assert!(started.elapsed() >= delay, "{:?}", started.elapsed());
        };
        send(&mut caller, &mut called);
        send(&mut called, &mut caller);
    }
}
