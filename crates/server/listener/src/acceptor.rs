//! The door of a listener: the handshake of each connection, and the refusal of calls by their
//! headers, before a body is read or a place is taken.

use std::net::IpAddr;
use std::sync::Arc;

use hyper::http::request::Parts;
use quorate_auth::{Access, Ask, Caller, Rule};
use quorate_proto::grant::{AUTHORIZATION, check_token_length};
use quorate_service::context::{Context, REQUEST_ID, REQUEST_ID_MAX};
use quorate_service::metrics::Method;
use quorate_service::outcome::Subject;
use quorate_service::shared::SharedCell;
use quorate_tls::{Acceptor, Name, Standing, Stream};
use quorate_transport::{CALL_PROOF, PeerService};
use tokio::net::TcpStream;
use tonic::Status;
use tonic::metadata::MetadataMap;

/// Who is let through to the services of a listener.
#[derive(Clone)]
pub struct ConnectionAcceptor {
    tls: Acceptor,
    audience: Audience,
}

#[derive(Clone)]
enum Audience {
    Clients(SharedCell),
    Peers(PeerService),
    /// Clients and peers of a node without a secret.
    Shared(SharedCell),
    /// For services that have no rules.
    #[cfg(test)]
    Open,
}

impl ConnectionAcceptor {
    /// That of clients, whose calls the guard of this cell checks.
    pub fn for_clients(tls: Acceptor, cell: SharedCell) -> Self {
        Self { tls, audience: Audience::Clients(cell) }
    }

    /// That of nodes, which then prove the secret to this service.
    pub fn for_peers(tls: Acceptor, service: PeerService) -> Self {
        Self { tls, audience: Audience::Peers(service) }
    }

    /// That of clients and peers on one port. Only for a node without a secret, which has no TLS.
    pub fn shared(cell: SharedCell) -> Self {
        Self { tls: Acceptor::default(), audience: Audience::Shared(cell) }
    }

    /// Whether it admits both clients and peers.
    pub(crate) fn is_shared(&self) -> bool {
        matches!(self.audience, Audience::Shared(_))
    }

    #[cfg(test)]
    pub(crate) fn open() -> Self {
        Self { tls: Acceptor::default(), audience: Audience::Open }
    }

    /// Whether it is that of nodes.
    pub(crate) fn is_for_peers(&self) -> bool {
        matches!(self.audience, Audience::Peers(_))
    }

    /// The connection after its handshake, and what that has shown of the caller.
    pub(crate) async fn accept(
        &self,
        stream: TcpStream,
        address: IpAddr,
    ) -> std::io::Result<(Stream, Arc<Caller>)> {
        let (stream, standing) = self.tls.accept(stream).await?;
        Ok((stream, Arc::new(Caller { address: Some(address), standing, token: None })))
    }

    /// Whether a call that is let through earns its connection a place. One that is open to
    /// everyone does not by itself, or strangers could keep all places.
    pub(crate) fn grants_slot(&self, path: &str, caller: &Caller) -> bool {
        let Audience::Clients(cell) = &self.audience else { return true };
        let access = Rule::of_path(path).map(|rule| rule.access);
        !matches!(access, Some(Access::Everyone | Access::Password))
            || !cell.guard.is_stranger(caller)
    }

    /// The caller of a call on a connection. A method without a rule is not served, whatever the
    /// listener has.
    pub(crate) fn screen(
        &self,
        request: &Parts,
        connection: &Arc<Caller>,
    ) -> Result<Arc<Caller>, Status> {
        let unknown = || Status::unimplemented("this listener has no such method");
        let rule = Rule::of_path(request.uri.path()).ok_or_else(unknown);
        match &self.audience {
            Audience::Shared(_) if is_peer_call(request) => rule.map(|_| connection.clone()),
            Audience::Clients(cell) | Audience::Shared(cell) => match rule? {
                Rule { access: Access::Nodes, .. } => Err(unknown()),
                rule => screen_client(cell, rule, request, connection),
            },
            Audience::Peers(service) => {
                let refusal =
                    peer_tls_error(&connection.standing).inspect(|why| service.refused(why));
                refusal
                    .map_or(rule, |why| Err(Status::unauthenticated(why)))
                    .map(|_| connection.clone())
            }
            #[cfg(test)]
            Audience::Open => Ok(connection.clone()),
        }
    }
}

/// Whether a call on a shared listener is for the peer services, which then check its proof.
pub(crate) fn is_peer_call(request: &Parts) -> bool {
    request.headers.contains_key(CALL_PROOF)
        || Rule::of_path(request.uri.path()).is_some_and(|rule| rule.access == Access::Nodes)
}

fn screen_client(
    cell: &SharedCell,
    rule: &'static Rule,
    request: &Parts,
    connection: &Arc<Caller>,
) -> Result<Arc<Caller>, Status> {
    let text = |name| request.headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let caller = text(AUTHORIZATION).map_or_else(
        || connection.clone(),
        |given| {
            // What is not a bearer token is a wrong one, and never means the certificate.
            let bearer = given.split_once(' ').filter(|it| it.0.eq_ignore_ascii_case("bearer"));
            let token = Some(bearer.unwrap_or_default().1.trim().to_owned());
            Arc::new(Caller { token, ..Caller::clone(connection) })
        },
    );
    let (request_id, map_epoch) = (text(REQUEST_ID).unwrap_or_default(), cell.map_epoch());
    let request_id = request_id.get(..REQUEST_ID_MAX).unwrap_or(request_id);
    let ask = Ask { caller: &caller, rule, request: &(), request_id, map_epoch };
    let token = caller.token.as_deref();
    let screened = token.map_or(Ok(()), check_token_length).and_then(|()| cell.guard.screen(ask));
    screened.map(|()| caller).map_err(|failure| {
        let subject = Method::named(rule.method()).map_or(Subject::Read, Subject::of_unread);
        let context = Context::of(&MetadataMap::from_headers(request.headers.clone()));
        context.status(&subject.report(failure))
    })
}

fn peer_tls_error(standing: &Standing) -> Option<String> {
    let has = match standing {
        Standing::Unasked | Standing::Certified(Name::Node(_)) => return None,
        Standing::Plain => "no TLS".to_owned(),
        Standing::Uncertified => "no certificate".to_owned(),
        Standing::Rejected(why) => format!("a certificate that is refused: {why}"),
        Standing::Certified(client) => format!("the certificate of {client}"),
    };
    Some(format!("this listener is for nodes with TLS (--peer-cert), and the caller has {has}"))
}
