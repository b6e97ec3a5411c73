//! The input to authorization: a request and its caller's credentials.

use std::net::IpAddr;
use std::time::Duration;

use quorate_tls::TlsStatus;

use crate::needs::RequiredPermissions;
use crate::rules::AccessRule;

/// A caller's address and credentials.
#[derive(Clone, Default)]
pub struct Caller {
    /// The remote address.
    pub address: Option<IpAddr>,
    /// The result of TLS authentication.
    pub tls_status: TlsStatus,
    /// The bearer token.
    pub token: Option<String>,
    /// If set, each use of a login token keeps it valid on this node for so long.
    pub renewal: Option<Duration>,
}

/// Omits the token.
impl std::fmt::Debug for Caller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Caller").field(&self.address).field(&self.tls_status).finish()
    }
}

/// A request to be authorized.
#[derive(Clone, Copy)]
pub struct AuthRequest<'a> {
    /// The caller.
    pub caller: &'a Caller,
    /// The method's access rule.
    pub rule: &'static AccessRule,
    /// The request body.
    pub request: &'a dyn RequiredPermissions,
    /// The id of the request.
    pub request_id: &'a str,
    /// The epoch of the node's cluster map, or 0 if it has none.
    pub map_epoch: u64,
}
