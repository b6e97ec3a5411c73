//! TLS for nodes and clients, with reloadable certificates and a minimal CA.
//!
//! | item | purpose |
//! |---|---|
//! | [`Certificates`] | an endpoint's reloadable configuration |
//! | [`Acceptor`] | the server side, which yields each client's [`TlsStatus`] |
//! | [`Dialer`] | the client side, for tonic |
//! | [`MaybeTlsStream`] | a connection that fails once the remote certificate becomes invalid |
//! | [`issue`] | creates CAs, certificates and revocation lists |
//! | [`text`] | decodes other credential files: secrets, tokens, passwords |
//!
//! **Client certificates are verified after the handshake**, which only proves possession of the
//! key. A failed handshake would give the client no explanation, so each request is instead
//! rejected with an error message before its body is read.
//!
//! This crate only authenticates. It makes no authorization decisions.

mod accept;
mod certificates;
mod crl;
mod dial;
mod expiry;
mod explain;
#[doc(hidden)]
pub mod firewall;
mod identity;
pub mod issue;
mod lookup;
mod name;
mod peer_rules;
mod pem_file;
mod revocation;
mod stream;
mod tcp;
#[cfg(test)]
mod tests;
pub mod text;
mod verify;

pub use accept::{Acceptor, TlsStatus};
pub use certificates::{Certificates, Files};
pub use dial::Dialer;
pub use expiry::Expiry;
pub use lookup::lookup;
pub use name::CertIdentity;
pub use peer_rules::PeerRules;
pub use stream::MaybeTlsStream;
