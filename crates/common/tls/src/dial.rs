//! The client side of a connection.

use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;
use tonic::codegen::{BoxFuture, Service};
use tonic::transport::{Channel, Endpoint, Uri};

use crate::certificates::Certificates;
use crate::name::CertIdentity;
use crate::peer_rules::PeerRules;
use crate::stream::{MaybeTlsStream, Validity};
use crate::{explain, firewall};

/// How many round trips TLS may add to the connect timeout, each as long as opening TCP took.
const TLS_ROUND_TRIPS: u32 = 2;

/// Opens connections. The default has no TLS.
#[derive(Clone, Debug, Default)]
pub struct Dialer(Option<Connector>);

#[derive(Clone, Debug)]
struct Connector {
    certificates: Arc<Certificates>,
    expected: ExpectedServer,
}

/// The identity that the server's certificate must have.
#[derive(Clone, Debug)]
enum ExpectedServer {
    /// The given name, or else the host in the address.
    Host(Option<ServerName<'static>>),
    /// The given node, or else any node. Falls back to plaintext until `plain_until`.
    Node { id: Option<u64>, plain_until: Option<SystemTime>, rules: Arc<PeerRules> },
}

impl Dialer {
    /// Creates a client's dialer. It verifies `server_name`, or else the dialled host, and reloads
    /// its files for each connection.
    ///
    /// # Errors
    /// `server_name` is neither a DNS name nor an IP address.
    pub fn of_client(
        certificates: Arc<Certificates>,
        server_name: Option<&str>,
    ) -> Result<Self, String> {
        let expected = ExpectedServer::Host(server_name.map(server).transpose()?);
        Ok(Self(Some(Connector { certificates, expected })))
    }

    /// Creates a node's dialer, which accepts only node certificates, and falls back to plaintext
    /// until `plain_until`.
    #[must_use]
    pub fn of_node(certificates: Arc<Certificates>, plain_until: Option<SystemTime>) -> Self {
        Self(Some(Connector {
            certificates,
            expected: ExpectedServer::Node { id: None, plain_until, rules: Arc::default() },
        }))
    }

    /// Sets the rules by which a node's dialer matches certificates with nodes.
    #[must_use]
    pub fn with_rules(mut self, new: Arc<PeerRules>) -> Self {
        if let Some(Connector { expected: ExpectedServer::Node { rules, .. }, .. }) = &mut self.0 {
            *rules = new;
        }
        self
    }

    /// Applies those rules to a caller that claims to be `node`.
    ///
    /// # Errors
    /// See [`PeerRules::check`].
    pub fn check_caller(&self, certificate: &CertIdentity, node: u64) -> Result<(), String> {
        match self.0.as_ref().map(|connector| &connector.expected) {
            Some(ExpectedServer::Node { rules, .. }) => rules.check(certificate, Some(node)),
            _ => PeerRules::default().check(certificate, Some(node)),
        }
    }

    /// Returns a node dialer that accepts only the certificate of `node`.
    #[must_use]
    pub fn to_node(&self, node: u64) -> Self {
        let mut dialer = self.clone();
        if let Some(Connector { expected: ExpectedServer::Node { id, .. }, .. }) = &mut dialer.0 {
            *id = Some(node);
        }
        dialer
    }

    /// Returns a client dialer for the IP addresses of `host`. It verifies certificates against
    /// `host`, unless a server name was given.
    ///
    /// # Errors
    /// `host` is neither a DNS name nor an IP address.
    pub fn for_host(&self, host: &str) -> Result<Self, String> {
        let mut dialer = self.clone();
        if let Some(Connector { expected: ExpectedServer::Host(name @ None), .. }) = &mut dialer.0 {
            *name = Some(server(host)?);
        }
        Ok(dialer)
    }

    /// Returns whether the dialer uses TLS.
    #[must_use]
    pub fn has_tls(&self) -> bool {
        self.0.is_some()
    }

    /// Returns how long connecting can take at most, given the endpoint's connect timeout.
    #[must_use]
    pub fn time_max(&self, connect_timeout: Duration) -> Duration {
        connect_timeout.saturating_mul(if self.has_tls() { 1 + TLS_ROUND_TRIPS } else { 1 })
    }

    /// Connects to an endpoint, whose scheme must be `http` even with TLS. On a slow path, the TLS
    /// handshake may continue beyond the endpoint's connect timeout.
    ///
    /// # Errors
    /// The connection or the handshake failed. The root cause has a readable message.
    pub fn connect<'a>(
        &'a self,
        endpoint: &'a Endpoint,
    ) -> Pin<Box<dyn Future<Output = Result<Channel, tonic::transport::Error>> + Send + 'a>> {
        // An `async fn` would put a copy of the HTTP/2 client into each calling crate.
        match self.service(endpoint) {
            Some((service, endpoint)) => {
                Box::pin(async move { endpoint.connect_with_connector(service).await })
            }
            None => Box::pin(endpoint.connect()),
        }
    }

    /// Returns a channel that connects on first use.
    #[must_use]
    pub fn connect_lazy(&self, endpoint: &Endpoint) -> Channel {
        match self.service(endpoint) {
            Some((service, endpoint)) => endpoint.connect_with_connector_lazy(service),
            None => endpoint.connect_lazy(),
        }
    }

    /// Returns `None` if tonic's own connector suffices. The service takes over the connect timeout
    /// from the returned endpoint.
    fn service(&self, endpoint: &Endpoint) -> Option<(DialService, Endpoint)> {
        let is_name = host_of(endpoint.uri()).parse::<IpAddr>().is_err();
        (self.has_tls() || is_name || firewall::is_enabled()).then(|| {
            let limit = endpoint.get_connect_timeout().unwrap_or(Duration::MAX);
            let service = DialService { connector: self.0.clone(), limit };
            (service, endpoint.clone().connect_timeout(self.time_max(limit)))
        })
    }
}

impl Connector {
    async fn open(self, tcp: TcpStream, host: &str, port: u16) -> io::Result<MaybeTlsStream> {
        let (id, plain_until, rules) = match &self.expected {
            ExpectedServer::Host(name) => {
                return self.to_host(tcp, name.as_ref(), host).await;
            }
            ExpectedServer::Node { id, plain_until, rules } => (*id, *plain_until, rules),
        };
        let tls = TlsConnector::from(self.certificates.loaded().to_node.clone());
        // The name is sent as SNI, but not verified.
        let name = server("quorate.internal").map_err(io::Error::other)?;
        let stream = match (tls.connect(name, tcp).await, plain_until) {
            (Ok(stream), _) => stream,
            (Err(_), Some(until)) if SystemTime::now() < until => {
                let tcp = open_tcp(host, port).await?;
                return Ok(MaybeTlsStream::plain(tcp, Validity::Migration(until)));
            }
            (Err(error), _) => return Err(failed(error)),
        };
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        let (name, validity) =
            Validity::of_chain(&self.certificates, chain).map_err(|reason| rejected(&reason))?;
        rules.check(&name, id).map_err(|holder| rejected(&format!("it identifies {holder}")))?;
        Ok(MaybeTlsStream::tls(stream, validity))
    }

    async fn to_host(
        &self,
        stream: TcpStream,
        name: Option<&ServerName<'static>>,
        host: &str,
    ) -> io::Result<MaybeTlsStream> {
        // If the files are being replaced, the next connection picks them up.
        let _ = self.certificates.reload();
        let config = self.certificates.loaded().to_host.clone();
        let config = config.ok_or_else(|| rejected("no CA is configured"))?;
        let name = name.cloned().map_or_else(|| server(host), Ok).map_err(io::Error::other)?;
        let stream = TlsConnector::from(config).connect(name, stream).await;
        Ok(MaybeTlsStream::tls(stream.map_err(failed)?, Validity::Unlimited))
    }
}

/// Opens tonic's connections, with TLS if there is a connector.
struct DialService {
    connector: Option<Connector>,
    limit: Duration,
}

impl Service<Uri> for DialService {
    type Response = TokioIo<MaybeTlsStream>;
    type Error = io::Error;
    type Future = BoxFuture<Self::Response, io::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, address: Uri) -> Self::Future {
        let (connector, limit) = (self.connector.clone(), self.limit);
        Box::pin(async move {
            let host = host_of(&address);
            let port = address.port_u16().unwrap_or(if connector.is_some() { 443 } else { 80 });
            firewall::check(port)?;
            let secure = move |tcp| async move {
                match connector {
                    Some(connector) => connector.open(tcp, host, port).await,
                    None => Ok(MaybeTlsStream::plain(tcp, Validity::Unlimited)),
                }
            };
            let stream = open_within(limit, open_tcp(host, port), secure).await?;
            Ok(TokioIo::new(stream.filtered(port)))
        })
    }
}

/// Runs both steps of connecting. The second gets more time only if the first has shown the path
/// to be slow, so that a frozen server nearby is still given up after `limit`.
async fn open_within<T, S, F: Future<Output = io::Result<S>>>(
    limit: Duration,
    tcp: impl Future<Output = io::Result<T>>,
    secure: impl FnOnce(T) -> F,
) -> io::Result<S> {
    let late =
        || io::Error::new(io::ErrorKind::TimedOut, format!("not connected within {limit:?}"));
    let started = Instant::now();
    let tcp = timeout(limit, tcp).await.map_err(|_| late())??;
    let took = started.elapsed();
    let left = limit.saturating_sub(took).saturating_add(took * TLS_ROUND_TRIPS);
    timeout(left, secure(tcp)).await.map_err(|_| late())?
}

fn host_of(address: &Uri) -> &str {
    address.host().unwrap_or_default().trim_matches(['[', ']'])
}

async fn open_tcp(host: &str, port: u16) -> io::Result<TcpStream> {
    let stream = crate::tcp::connect(host, port).await?;
    stream.set_nodelay(true).map(|()| stream)
}

fn server(name: &str) -> Result<ServerName<'static>, String> {
    let parsed = ServerName::try_from(name.to_owned());
    parsed.map_err(|_| format!("{name:?} is neither a DNS name nor an IP address"))
}

fn rejected(reason: &str) -> io::Error {
    io::Error::other(explain::rejected(reason))
}

fn failed(error: io::Error) -> io::Error {
    match error.get_ref() {
        Some(cause) if cause.is::<rustls::Error>() => explain::connection(error),
        _ => io::Error::other(format!("the TLS handshake failed; it may have no TLS ({error})")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn step(millis: u64) -> io::Result<()> {
        tokio::time::sleep(Duration::from_millis(millis)).await;
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_slow_path_gives_the_handshake_more_time() {
        for (tcp, tls, opens) in [(1_900, 3_800, true), (1, 2_100, false), (2_100, 0, false)] {
            let opened = open_within(Duration::from_secs(2), step(tcp), |()| step(tls)).await;
            assert_eq!(opened.is_ok(), opens, "{tcp} ms and {tls} ms");
        }
    }
}
