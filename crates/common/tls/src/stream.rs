//! A TLS or plaintext connection that checks on each read and write whether it is still trusted.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::SystemTime;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;

use crate::certificates::Certificates;
use crate::name::CertIdentity;
use crate::verify::Chain;
use crate::{explain, firewall};

/// A connection. Once the remote certificate expires, is revoked or loses its trusted CA, the
/// connection fails before another byte is read or written.
#[derive(Debug)]
pub struct MaybeTlsStream {
    socket: Socket,
    validity: Validity,
    /// The remote port, if the connection is subject to the firewall.
    filtered_port: Option<u16>,
}

#[derive(Debug)]
enum Socket {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

/// How long a connection may last.
#[derive(Debug)]
pub(crate) enum Validity {
    Unlimited,
    /// Until the end of a migration to TLS.
    Migration(SystemTime),
    /// While `chain` is valid. It is verified again at `until`, or when `generation` is outdated.
    Certified {
        by: Arc<Certificates>,
        chain: Chain,
        generation: u64,
        until: SystemTime,
    },
}

impl Validity {
    /// Verifies the remote chain, and returns its identity and the connection's validity.
    pub fn of_chain(by: &Arc<Certificates>, chain: Chain) -> Result<(CertIdentity, Self), String> {
        let generation = by.generation();
        let (name, until) = by.verify(&chain)?;
        Ok((name, Self::Certified { by: by.clone(), chain, generation, until }))
    }

    fn check(&mut self) -> io::Result<()> {
        let why = match self {
            Self::Unlimited => return Ok(()),
            Self::Migration(until) if SystemTime::now() < *until => return Ok(()),
            Self::Migration(_) => {
                "the migration period for connections without TLS has ended".to_owned()
            }
            Self::Certified { by, chain, generation, until } => {
                let now = by.generation();
                if now == *generation && SystemTime::now() < *until {
                    return Ok(());
                }
                let why = match by.verify(chain) {
                    Ok((_, end)) => {
                        (*generation, *until) = (now, end);
                        return Ok(());
                    }
                    Err(why) => why,
                };
                format!("the certificate of the other end is no longer accepted: {why}")
            }
        };
        Err(io::Error::new(io::ErrorKind::ConnectionAborted, why))
    }
}

impl MaybeTlsStream {
    pub(crate) fn plain(stream: TcpStream, validity: Validity) -> Self {
        Self { socket: Socket::Plain(stream), validity, filtered_port: None }
    }

    pub(crate) fn tls(stream: impl Into<TlsStream<TcpStream>>, validity: Validity) -> Self {
        Self { socket: Socket::Tls(Box::new(stream.into())), validity, filtered_port: None }
    }

    /// Makes the connection fail once the firewall blocks `port`.
    pub(crate) fn filtered(self, port: u16) -> Self {
        Self { filtered_port: Some(port), ..self }
    }

    fn check(&mut self) -> io::Result<()> {
        self.filtered_port.map_or(Ok(()), firewall::check)?;
        self.validity.check()
    }
}

/// Delegates a method to the underlying socket.
macro_rules! delegate {
    ($stream:ident.$method:ident($($argument:expr),*)) => {
        match &mut $stream.socket {
            Socket::Plain(socket) => Pin::new(socket).$method($($argument),*),
            Socket::Tls(socket) => Pin::new(socket).$method($($argument),*),
        }
    };
}

impl AsyncRead for MaybeTlsStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check()?;
        delegate!(self.poll_read(context, buffer)).map_err(explain::connection)
    }
}

impl AsyncWrite for MaybeTlsStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check()?;
        delegate!(self.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check()?;
        delegate!(self.poll_write_vectored(context, bytes))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self.poll_flush(context))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self.poll_shutdown(context))
    }
}
