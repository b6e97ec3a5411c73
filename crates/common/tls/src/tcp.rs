//! TCP connections to a host with several addresses.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::lookup::lookup;

/// The head start of each address over the next, as in RFC 8305.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Connects to the first address of `host` that accepts. [`TcpStream::connect`] would spend the
/// caller's whole timeout on an address that drops packets.
pub(crate) async fn connect(host: &str, port: u16) -> io::Result<TcpStream> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return TcpStream::connect((address, port)).await;
    }
    let addresses = lookup(format!("{host}:{port}")).await?;
    first_success(addresses.into_iter().map(TcpStream::connect).collect()).await
}

/// Starts each attempt when the previous one has failed or has had its head start.
async fn first_success<T: Send + 'static>(
    attempts: Vec<impl Future<Output = io::Result<T>> + Send + 'static>,
) -> io::Result<T> {
    let (mut waiting, mut running) = (attempts.into_iter(), JoinSet::new());
    let mut last = io::Error::other("the name has no address");
    loop {
        if let Some(attempt) = waiting.next() {
            running.spawn(attempt);
        }
        match tokio::time::timeout(ATTEMPT_DELAY, running.join_next()).await {
            Ok(Some(ended)) => match ended? {
                Ok(stream) => return Ok(stream),
                Err(error) => last = error,
            },
            Ok(None) => return Err(last),
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind::ConnectionRefused;

    use super::*;

    async fn attempt(address: &'static str) -> io::Result<&'static str> {
        match address {
            "silent" => std::future::pending().await,
            "closed" => Err(ConnectionRefused.into()),
            _ => Ok(address),
        }
    }

    #[tokio::test]
    async fn a_silent_address_does_not_hide_the_others() {
        let connected = first_success(["silent", "closed", "open"].map(attempt).into());
        let connected = tokio::time::timeout(Duration::from_secs(20), connected).await;
        assert_eq!(connected.unwrap().unwrap(), "open");
        let failed = first_success(["closed", "closed"].map(attempt).into()).await;
        assert_eq!(failed.unwrap_err().kind(), ConnectionRefused);
    }
}
