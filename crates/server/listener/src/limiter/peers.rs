//! The interceptors that give a peer's connection its slot, once the peer has authenticated.

use std::sync::Arc;

use quorate_router::context::RequestContext;
use quorate_transport::{FORWARD_PROOF_HEADER, OnAuthenticated, PeerService};
use tonic::Request;
use tonic::service::Interceptor;

use super::{CallerKind, ConnectionSlot};

/// Returns the identity in the connection's certificate, if any.
fn certified(request: &Request<()>) -> Option<&quorate_tls::CertIdentity> {
    match &request.extensions().get::<Arc<quorate_auth::Caller>>()?.tls_status {
        quorate_tls::TlsStatus::Verified(identity) => Some(identity),
        _ => None,
    }
}

/// Returns the interceptor for peer streams. The connection stays pending until the handshake has
/// authenticated it, so unauthenticated callers cannot occupy peer slots.
pub(crate) fn admit_peer_stream() -> impl Interceptor + Clone {
    move |mut request: Request<()>| {
        if let Some(slot) = request.extensions().get::<Arc<ConnectionSlot>>().cloned() {
            let enter = move || {
                let taken = slot.take(CallerKind::Peer);
                taken.inspect_err(|message| slot.limiter.refused(CallerKind::Peer, message))
            };
            let on_authenticated = OnAuthenticated::new(certified(&request).cloned(), enter);
            request.extensions_mut().insert(on_authenticated);
        }
        Ok(request)
    }
}

/// Returns the interceptor for forwarded and other unary peer requests. `peer_service`
/// authenticates each request before it takes a slot.
pub(crate) fn admit_forwarded(peer_service: PeerService) -> impl Interceptor + Clone {
    move |request: Request<()>| {
        let slot = request.extensions().get::<Arc<ConnectionSlot>>();
        let given = request.metadata().get(FORWARD_PROOF_HEADER);
        let known = slot.and_then(|slot| slot.verified_proof.get());
        if known.is_none() || known != given {
            peer_service.verify_forwarded(request.metadata(), certified(&request))?;
        }
        if let Some(slot) = slot {
            if let Some(given) = given {
                slot.verified_proof.get_or_init(|| given.clone());
            }
            let admitted = slot.admit(CallerKind::Peer);
            admitted.map_err(|failure| RequestContext::of(request.metadata()).status(&failure))?;
        }
        Ok(request)
    }
}
