//! The server side of a connection.

use std::io;
use std::sync::Arc;
use std::time::SystemTime;

use rustls::ServerConfig;
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;

use crate::certificates::Certificates;
use crate::explain;
use crate::name::CertIdentity;
use crate::stream::{MaybeTlsStream, Validity};

/// The first byte of a TLS handshake. No HTTP request starts with it.
const HANDSHAKE: u8 = 0x16;

/// The result of authenticating a client at the TLS layer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum TlsStatus {
    /// No certificate is required: the listener has no TLS or no CAs, or still allows plaintext.
    #[default]
    NotRequired,
    /// The client used plaintext, but TLS is required.
    Plaintext,
    /// The client used TLS, but did not present the requested certificate.
    NoCertificate,
    /// The client's certificate was rejected for this reason.
    Rejected(String),
    /// The client's certificate is valid and has this identity.
    Verified(CertIdentity),
}

/// Performs the TLS handshakes of a listener. The default has no TLS.
#[derive(Clone, Debug, Default)]
pub struct Acceptor {
    certificates: Option<Arc<Certificates>>,
    plain_until: Option<SystemTime>,
    /// The protocols that are offered by ALPN, in order of preference.
    protocols: &'static [&'static str],
}

impl Acceptor {
    /// Creates an acceptor for gRPC, which also allows plaintext until `plain_until`.
    #[must_use]
    pub fn new(certificates: Option<Arc<Certificates>>, plain_until: Option<SystemTime>) -> Self {
        Self { certificates, plain_until, protocols: &["h2"] }
    }

    /// Offers HTTP/1.1 instead of HTTP/2.
    #[must_use]
    pub fn for_pages(self) -> Self {
        Self { protocols: &["http/1.1"], ..self }
    }

    /// Offers HTTP/1.1 in addition to HTTP/2.
    #[must_use]
    pub fn with_http1(self) -> Self {
        Self { protocols: &["h2", "http/1.1"], ..self }
    }

    /// Performs the handshake, if the client starts one. There is no timeout. The connection is
    /// returned even if authentication fails, so that requests can be rejected with an explanation.
    ///
    /// # Errors
    /// The connection or the handshake failed.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<(MaybeTlsStream, TlsStatus)> {
        let Some(certificates) = &self.certificates else {
            return Ok((
                MaybeTlsStream::plain(stream, Validity::Unlimited),
                TlsStatus::NotRequired,
            ));
        };
        let mut first = [0];
        stream.peek(&mut first).await?;
        if first != [HANDSHAKE] {
            return Ok(match self.plain_until.filter(|until| SystemTime::now() < *until) {
                Some(until) => (
                    MaybeTlsStream::plain(stream, Validity::Migration(until)),
                    TlsStatus::NotRequired,
                ),
                None => (MaybeTlsStream::plain(stream, Validity::Unlimited), TlsStatus::Plaintext),
            });
        }
        let config = certificates.loaded().server.clone();
        let config = config.ok_or_else(|| io::Error::other("the listener has no certificate"))?;
        let mut config = ServerConfig::clone(&config);
        config.alpn_protocols = self.protocols.iter().map(|&protocol| protocol.into()).collect();
        let stream = TlsAcceptor::from(Arc::new(config)).accept(stream).await;
        let stream = stream.map_err(explain::connection)?;
        let (standing, validity) = match stream.get_ref().1.peer_certificates() {
            None if certificates.has_authorities() => {
                (TlsStatus::NoCertificate, Validity::Unlimited)
            }
            None => (TlsStatus::NotRequired, Validity::Unlimited),
            Some(chain) => match Validity::of_chain(certificates, chain.to_vec()) {
                Ok((name, validity)) => (TlsStatus::Verified(name), validity),
                Err(reason) => (TlsStatus::Rejected(reason), Validity::Unlimited),
            },
        };
        Ok((MaybeTlsStream::tls(stream, validity), standing))
    }
}
