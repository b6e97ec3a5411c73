//! Verification of the remote certificate chain.

use std::sync::Arc;
use std::time::SystemTime;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore,
    SignatureScheme,
};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath};

use crate::crl::Ca;
use crate::explain::{self, MALFORMED};
use crate::name::{self, CertIdentity};
use crate::pem_file::{PemFile, in_file};
use crate::revocation::Revocations;

/// A leaf certificate, followed by its intermediates.
pub(crate) type Chain = Vec<CertificateDer<'static>>;

/// The key usage for which a certificate is verified.
#[derive(Clone, Copy)]
enum CertUsage {
    Client,
    Server,
}

/// The trusted CAs and their revocation lists.
#[derive(Debug)]
pub(crate) struct TrustStore {
    store: RootCertStore,
    /// The CAs of `store`, in the same order.
    roots: Vec<Ca>,
    pub revocations: Option<Revocations>,
    provider: Arc<CryptoProvider>,
}

impl TrustStore {
    pub fn load(
        authorities: &PemFile,
        revoked: Option<&PemFile>,
        previous: Option<&Self>,
        provider: Arc<CryptoProvider>,
    ) -> Result<Self, String> {
        let (mut store, mut roots) = (RootCertStore::empty(), Vec::new());
        for der in authorities.certificates()? {
            roots.push(Ca::new(&name::parse(&der).map_err(in_file(&authorities.path))?));
            store.add(der).map_err(|_| in_file(&authorities.path)(MALFORMED))?;
        }
        let previous = previous.and_then(|it| it.revocations.as_ref());
        let revocations = revoked.map(|it| Revocations::load(it, &roots, previous)).transpose()?;
        Ok(Self { store, roots, revocations, provider })
    }

    /// Verifies a chain for client authentication, which node certificates also allow, and returns
    /// its identity and expiry. Host names are ignored, because nodes are identified by id.
    pub fn verify(&self, chain: &Chain) -> Result<(CertIdentity, SystemTime), String> {
        let (own, others) = chain.split_first().ok_or("no certificate was presented")?;
        let end = self.verify_chain(own, others, CertUsage::Client, UnixTime::now());
        let end = end.map_err(|error| explain_chain(&error, own))?;
        Ok((CertIdentity::of(own)?, end))
    }

    /// Returns the earliest expiry of the leaf and the intermediates that lead to a root.
    fn verify_chain(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        role: CertUsage,
        now: UnixTime,
    ) -> Result<SystemTime, webpki::Error> {
        let parsed = EndEntityCert::try_from(leaf)?;
        let path = parsed.verify_for_usage(
            self.provider.signature_verification_algorithms.all,
            &self.store.roots,
            intermediates,
            now,
            match role {
                CertUsage::Client => KeyUsage::client_auth(),
                CertUsage::Server => KeyUsage::server_auth(),
            },
            None,
            Some(&|path| self.check_revocation(path, role)),
        )?;
        let not_after = |der: &[u8]| name::not_after(der).map_err(|_| webpki::Error::BadDer);
        let mut intermediates = path.intermediate_certificates();
        intermediates.try_fold(not_after(leaf)?, |end, it| Ok(end.min(not_after(&it.der())?)))
    }

    fn check_revocation(
        &self,
        path: &VerifiedPath<'_>,
        role: CertUsage,
    ) -> Result<(), webpki::Error> {
        let Some(revocations) = &self.revocations else { return Ok(()) };
        let check = |ca: &Ca, serial: &[u8]| match role {
            // A client has no status in which to report the list, so it refuses the server.
            CertUsage::Server if revocations.is_mismatched(ca) => {
                Err(webpki::Error::InvalidCrlSignatureForPublicKey)
            }
            _ => revocations.check(ca, serial),
        };
        let root = self.store.roots.iter().position(|root| root == path.anchor());
        let mut issuer = self.roots[root.ok_or(webpki::Error::UnknownIssuer)?].clone();
        for intermediate in path.intermediate_certificates().rev() {
            check(&issuer, intermediate.serial())?;
            issuer = Ca::new(&name::parse(&intermediate.der()).map_err(|_| webpki::Error::BadDer)?);
        }
        check(&issuer, path.end_entity().serial())
    }
}

/// Explains a rejection, and points to the intermediate if the leaf is not what has expired.
fn explain_chain(error: &webpki::Error, leaf: &[u8]) -> String {
    let is_current = name::not_after(leaf).is_ok_and(|end| SystemTime::now() < end);
    match error {
        webpki::Error::CertExpired { .. } if is_current => {
            "an intermediate certificate in its chain has expired".to_owned()
        }
        _ => explain::certificate(error),
    }
}

/// A verifier that checks only that the remote side holds its certificate's key. Every such
/// connection must pass [`TrustStore::verify`] before it is used.
#[derive(Debug)]
pub(crate) struct DeferredVerifier {
    pub provider: Arc<CryptoProvider>,
}

/// The handshake signature checks that all verifiers share.
macro_rules! signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let algorithms = &self.provider.signature_verification_algorithms;
            verify_tls12_signature(message, certificate, signed, algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let algorithms = &self.provider.signature_verification_algorithms;
            verify_tls13_signature(message, certificate, signed, algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.provider.signature_verification_algorithms.supported_schemes()
        }
    };
}

impl ClientCertVerifier for DeferredVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    signatures!();
}

impl ServerCertVerifier for DeferredVerifier {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    signatures!();
}

impl ServerCertVerifier for TrustStore {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify_chain(leaf, intermediates, CertUsage::Server, now)
            .and_then(|_| EndEntityCert::try_from(leaf)?.verify_is_valid_for_subject_name(host))
            .map(|()| ServerCertVerified::assertion())
            .map_err(|error| {
                let reason = explain::Rejection(explain_chain(&error, leaf));
                CertificateError::Other(OtherError(Arc::new(reason))).into()
            })
    }

    signatures!();
}
