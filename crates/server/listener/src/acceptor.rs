//! TLS handshakes, and header checks that reject a request before it uses a slot or its body is
//! read.

use std::net::IpAddr;
use std::sync::Arc;

use hyper::http::header::AUTHORIZATION;
use hyper::http::request::Parts;
use quorate_admission::User;
use quorate_auth::{Access, AccessRule, AuthRequest, Caller};
use quorate_proto::grant::check_token_length;
use quorate_proto::method::Method;
use quorate_router::context::{REQUEST_ID_MAX, RequestContext};
use quorate_router::node_context::NodeContextCell;
use quorate_router::outcome::OutcomeScope;
use quorate_tls::{Acceptor, CertIdentity, MaybeTlsStream, TlsStatus};
use quorate_transport::PeerService;
use tokio::net::TcpStream;
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::bodies::{Api, RequestProfile};
use crate::protocol::{FORWARD_PROOF, REQUEST_ID};

/// Decides which connections and requests reach a listener's services.
#[derive(Clone)]
pub struct ConnectionAcceptor {
    tls: Acceptor,
    audience: Audience,
}

#[derive(Clone)]
enum Audience {
    Clients(NodeContextCell),
    Peers(PeerService),
    /// Clients and peers of a node without a secret.
    Shared(NodeContextCell),
    /// No checks, for test services without access rules.
    #[cfg(test)]
    Open,
}

impl ConnectionAcceptor {
    /// Creates an acceptor for clients, which are checked by the guard in `cell`.
    pub fn for_clients(tls: Acceptor, cell: NodeContextCell) -> Self {
        Self { tls, audience: Audience::Clients(cell) }
    }

    /// Creates an acceptor for peers, which `service` then authenticates with the cluster secret.
    pub fn for_peers(tls: Acceptor, service: PeerService) -> Self {
        Self { tls, audience: Audience::Peers(service) }
    }

    /// Creates an acceptor for clients and peers on one port. Only for a node without a secret,
    /// which has no TLS.
    pub fn shared(cell: NodeContextCell) -> Self {
        Self { tls: Acceptor::default(), audience: Audience::Shared(cell) }
    }

    /// Returns whether both clients and peers are accepted.
    pub(crate) fn is_shared(&self) -> bool {
        matches!(self.audience, Audience::Shared(_))
    }

    /// Returns whether a request is for the peer services, which authenticate it.
    pub(crate) fn is_peer_call(&self, request: &Parts) -> bool {
        let path = request.uri.path();
        match self.audience {
            Audience::Clients(_) => false,
            Audience::Peers(_) => true,
            Audience::Shared(_) => {
                request.headers.contains_key(&FORWARD_PROOF)
                    || AccessRule::of_path(path).is_some_and(|rule| rule.access == Access::Nodes)
            }
            #[cfg(test)]
            Audience::Open => path.starts_with("/grpc.health."),
        }
    }

    #[cfg(test)]
    pub(crate) fn open() -> Self {
        Self { tls: Acceptor::default(), audience: Audience::Open }
    }

    /// Returns whether only peers are accepted.
    pub(crate) fn is_for_peers(&self) -> bool {
        matches!(self.audience, Audience::Peers(_))
    }

    /// Completes the handshake and returns the stream and the caller's identity.
    pub(crate) async fn accept(
        &self,
        stream: TcpStream,
        address: IpAddr,
    ) -> std::io::Result<(MaybeTlsStream, Arc<Caller>)> {
        let (stream, tls_status) = self.tls.accept(stream).await?;
        Ok((stream, Arc::new(Caller { address: Some(address), tls_status, ..Caller::default() })))
    }

    /// Returns the user of a client's request.
    pub(crate) fn user(&self, caller: &Caller) -> User {
        match &self.audience {
            Audience::Clients(cell) | Audience::Shared(cell) => {
                Some(cell.authorizer.viewer(Some(caller)).ok()??.tag)
            }
            _ => None,
        }
    }

    /// Returns the name of the user whose valid credentials a client's request has.
    pub(crate) fn user_name(
        &self,
        request: &Parts,
        api: Api,
        connection: &Caller,
    ) -> Option<String> {
        let (Audience::Clients(cell) | Audience::Shared(cell)) = &self.audience else {
            return None;
        };
        let caller = Caller { token: token_of(request, api), ..connection.clone() };
        caller.token.as_deref().map_or(Ok(()), check_token_length).ok()?;
        Some(cell.authorizer.viewer(Some(&caller)).ok()??.name.clone())
    }

    /// Checks a request's headers. Returns its caller, and whether it entitles its connection to a
    /// slot. A method without an access rule is always rejected.
    pub(crate) fn screen(
        &self,
        request: &Parts,
        profile: &RequestProfile,
        connection: &Arc<Caller>,
    ) -> Result<(Arc<Caller>, bool), Status> {
        let unknown = || match request.uri.path().starts_with("/etcdserverpb.") {
            true => Status::unimplemented("etcd's API is served on the ports of --etcd-listen"),
            false => Status::unimplemented("this listener has no such method"),
        };
        let rule = match profile.api {
            Api::Grpc => AccessRule::of_path(request.uri.path()),
            Api::Http | Api::Etcd => profile.method.map(AccessRule::of),
        };
        let rule = rule.ok_or_else(unknown);
        let (cell, rule) = match &self.audience {
            Audience::Peers(service) => {
                if let Some(reason) = peer_tls_error(&connection.tls_status) {
                    service.record_auth_failure(&reason);
                    return Err(Status::unauthenticated(reason));
                }
                return rule.map(|_| (connection.clone(), false));
            }
            #[cfg(test)]
            Audience::Open => return Ok((connection.clone(), true)),
            _ if self.is_peer_call(request) => return rule.map(|_| (connection.clone(), false)),
            Audience::Clients(cell) | Audience::Shared(cell) => (cell, rule?),
        };
        if rule.access == Access::Nodes {
            return Err(unknown());
        }
        let caller = match token_of(request, profile.api) {
            None => connection.clone(),
            token => Arc::new(Caller { token, ..Caller::clone(connection) }),
        };
        let caller = screen_caller(cell, rule, request, caller)?;
        // Anyone may call these methods, and must not be able to occupy all slots that way.
        let is_public = matches!(rule.access, Access::Everyone | Access::Password);
        let grants_slot = !is_public || !cell.authorizer.is_unauthenticated(&caller);
        Ok((caller, grants_slot))
    }
}

/// Returns the token in a request's headers.
fn token_of(request: &Parts, api: Api) -> Option<String> {
    let is_etcd = api == Api::Etcd;
    let own = is_etcd.then(|| request.headers.get("token")).flatten();
    let given = own.or_else(|| request.headers.get(AUTHORIZATION))?.to_str().unwrap_or_default();
    let bearer = given.split_once(' ').filter(|it| it.0.eq_ignore_ascii_case("bearer"));
    // Only etcd's clients name no scheme. For others, any scheme but this one counts as an invalid
    // token, and never falls back to the certificate.
    let bare = if is_etcd { given } else { "" };
    Some(bearer.map_or(bare, |it| it.1).trim().to_owned())
}

/// Runs the checks of a request that do not need its body.
fn screen_caller(
    cell: &NodeContextCell,
    rule: &'static AccessRule,
    request: &Parts,
    caller: Arc<Caller>,
) -> Result<Arc<Caller>, Status> {
    let text = |name| request.headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let (request_id, map_epoch) = (text(&REQUEST_ID).unwrap_or_default(), cell.map_epoch());
    let request_id = request_id.get(..REQUEST_ID_MAX).unwrap_or(request_id);
    let ask = AuthRequest { caller: &caller, rule, request: &(), request_id, map_epoch };
    let token = caller.token.as_deref();
    let screened =
        token.map_or(Ok(()), check_token_length).and_then(|()| cell.authorizer.precheck(ask));
    screened.map(|()| caller).map_err(|failure| {
        let subject =
            Method::named(rule.method()).map_or(OutcomeScope::Read, OutcomeScope::of_method);
        let context = RequestContext::of(&MetadataMap::from_headers(request.headers.clone()));
        context.status(&subject.report(failure))
    })
}

fn peer_tls_error(tls_status: &TlsStatus) -> Option<String> {
    let has = match tls_status {
        TlsStatus::Plaintext => "no TLS".to_owned(),
        TlsStatus::NoCertificate => "no certificate".to_owned(),
        TlsStatus::Rejected(why) => format!("a certificate that is refused: {why}"),
        TlsStatus::Verified(client @ CertIdentity::User(_)) => {
            format!("the certificate of {client}")
        }
        TlsStatus::NotRequired | TlsStatus::Verified(_) => return None,
    };
    Some(format!("this listener is for nodes with TLS (--peer-cert), and the caller has {has}"))
}
