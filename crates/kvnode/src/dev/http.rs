//! The HTTP ports of a dev cluster.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};

use quorate_node::Fatal;

/// Offset from the first client port to the default port of the console: 7480.
const OFFSET: u16 = 79;

/// The console's listener, and a free port for each node.
pub(super) struct HttpPorts {
    /// `None` with TLS, because a proxy would hide the client's certificate. The first node then
    /// has this port.
    pub proxy: Option<TcpListener>,
    pub nodes: Vec<SocketAddr>,
}

pub(super) fn parse_address(text: &str) -> Result<SocketAddr, &'static str> {
    let address = text.replacen("localhost", "127.0.0.1", 1).parse::<SocketAddr>().ok();
    address.filter(|it| it.ip().is_loopback()).ok_or(
        "expected a loopback address, such as 127.0.0.1:7480; `kvnode start --http-listen` serves \
         other addresses",
    )
}

/// Finds a free port for a node that was added.
pub(super) fn free_address() -> Result<SocketAddr, Fatal> {
    let address = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|it| it.local_addr());
    address.map_err(|error| Fatal::AddressTaken(format!("no port is free for HTTP: {error}")))
}

impl HttpPorts {
    /// Uses any free port if the default one is taken. A `given` one must be free.
    pub fn bind(
        given: Option<SocketAddr>,
        first_port: u16,
        nodes: u16,
        has_tls: bool,
    ) -> Result<Self, Fatal> {
        let on = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port));
        let bind = || -> io::Result<Self> {
            let mut proxy = Some(match given {
                Some(address) => TcpListener::bind(address)?,
                None => on(first_port + OFFSET).or_else(|_| on(0))?,
            });
            let listeners =
                (0..nodes).map(|_| proxy.take_if(|_| has_tls).map_or_else(|| on(0), Ok));
            let listeners: Vec<_> = listeners.collect::<io::Result<_>>()?;
            Ok(Self {
                proxy,
                nodes: listeners.iter().map(TcpListener::local_addr).collect::<io::Result<_>>()?,
            })
        };
        bind().map_err(|error| {
            let place = given.map(|it| format!(" on {it}")).unwrap_or_default();
            Fatal::AddressTaken(format!("cannot serve the console{place}: {error} (--http)"))
        })
    }
}
