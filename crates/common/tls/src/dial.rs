//! The client side of a connection.

use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::SystemTime;

use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::codegen::{BoxFuture, Service};
use tonic::transport::{Channel, Endpoint, Uri};

use crate::certificates::Certificates;
use crate::name::CertIdentity;
use crate::peer_rules::PeerRules;
use crate::stream::{MaybeTlsStream, Validity};
use crate::{explain, firewall};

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

    /// Connects to an endpoint, whose scheme must be `http` even with TLS.
    ///
    /// # Errors
    /// The connection or the handshake failed. The root cause has a readable message.
    pub fn connect<'a>(
        &'a self,
        endpoint: &'a Endpoint,
    ) -> Pin<Box<dyn Future<Output = Result<Channel, tonic::transport::Error>> + Send + 'a>> {
        // An `async fn` would put a copy of the HTTP/2 client into each calling crate.
        match self.service(endpoint) {
            Some(service) => Box::pin(endpoint.connect_with_connector(service)),
            None => Box::pin(endpoint.connect()),
        }
    }

    /// Returns a channel that connects on first use.
    #[must_use]
    pub fn connect_lazy(&self, endpoint: &Endpoint) -> Channel {
        match self.service(endpoint) {
            Some(service) => endpoint.connect_with_connector_lazy(service),
            None => endpoint.connect_lazy(),
        }
    }

    /// Returns `None` if tonic's own connector suffices.
    fn service(&self, endpoint: &Endpoint) -> Option<DialService> {
        let is_name = host_of(endpoint.uri()).parse::<IpAddr>().is_err();
        (self.has_tls() || is_name || firewall::is_enabled()).then(|| DialService(self.0.clone()))
    }
}

impl Connector {
    async fn open(self, host: &str, port: u16) -> io::Result<MaybeTlsStream> {
        let dial = || open_tcp(host, port);
        let (id, plain_until, rules) = match &self.expected {
            ExpectedServer::Host(name) => {
                return self.to_host(dial().await?, name.as_ref(), host).await;
            }
            ExpectedServer::Node { id, plain_until, rules } => (*id, *plain_until, rules),
        };
        let tls = TlsConnector::from(self.certificates.loaded().to_node.clone());
        // The name is sent as SNI, but not verified.
        let name = server("quorate.internal").map_err(io::Error::other)?;
        let stream = match (tls.connect(name, dial().await?).await, plain_until) {
            (Ok(stream), _) => stream,
            (Err(_), Some(until)) if SystemTime::now() < until => {
                return Ok(MaybeTlsStream::plain(dial().await?, Validity::Migration(until)));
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
struct DialService(Option<Connector>);

impl Service<Uri> for DialService {
    type Response = TokioIo<MaybeTlsStream>;
    type Error = io::Error;
    type Future = BoxFuture<Self::Response, io::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, address: Uri) -> Self::Future {
        let connector = self.0.clone();
        Box::pin(async move {
            let host = host_of(&address);
            let port = address.port_u16().unwrap_or(if connector.is_some() { 443 } else { 80 });
            firewall::check(port)?;
            let stream = match connector {
                Some(connector) => connector.open(host, port).await?,
                None => MaybeTlsStream::plain(open_tcp(host, port).await?, Validity::Unlimited),
            };
            Ok(TokioIo::new(stream.filtered(port)))
        })
    }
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
