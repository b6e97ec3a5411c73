//! The verdict on the certificate of the other end, after the handshake.

use std::sync::Arc;
use std::time::SystemTime;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};

use crate::name::{self, Name};

/// A certificate, followed by those that lead to its authority.
pub(crate) type Chain = Vec<CertificateDer<'static>>;

/// The authorities that are trusted, and what they have revoked.
#[derive(Debug)]
pub(crate) struct Trust(Arc<dyn ClientCertVerifier>);

impl Trust {
    pub fn new(
        roots: Arc<RootCertStore>,
        revoked: Vec<CertificateRevocationListDer<'static>>,
        provider: Arc<CryptoProvider>,
    ) -> Result<Self, String> {
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider)
            .with_crls(revoked)
            // While two authorities are trusted, one of them may have revoked nothing.
            .allow_unknown_revocation_status();
        verifier.build().map(Self).map_err(|error| error.to_string())
    }

    /// Whom a chain names, and until when. It is checked as that of a TLS client, which a node is
    /// too; host names do not count, because nodes know each other by their ids.
    pub fn verify(&self, chain: &Chain) -> Result<(Name, SystemTime), String> {
        let (own, others) = chain.split_first().ok_or("there is none")?;
        let verified = self.0.verify_client_cert(own, others, UnixTime::now());
        verified.map_err(|error| sentence(&error))?;
        Ok((Name::of(own)?, name::end_of(own)?))
    }
}

/// What is wrong with a certificate or a handshake, for people.
pub(crate) fn sentence(error: &Error) -> String {
    use CertificateError::*;
    match error {
        Error::InvalidCertificate(Expired | ExpiredContext { .. }) => "it has expired".into(),
        Error::InvalidCertificate(NotValidYet | NotValidYetContext { .. }) => {
            "it is not valid yet; a clock may be wrong".into()
        }
        Error::InvalidCertificate(Revoked) => "it is revoked".into(),
        Error::InvalidCertificate(UnknownIssuer | BadSignature) => {
            "it is not signed by an authority that is trusted here".into()
        }
        Error::InvalidCertificate(other) => other.to_string(),
        other => other.to_string(),
    }
}

/// Lets the handshake prove that the other end has the key of its certificate, and nothing else.
/// Every connection that is made with it goes through [`Trust::verify`] before it is used.
#[derive(Debug)]
pub(crate) struct Possession(pub Arc<CryptoProvider>);

/// What both verifiers do with signatures.
macro_rules! signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let algorithms = &self.0.signature_verification_algorithms;
            verify_tls12_signature(message, certificate, signed, algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let algorithms = &self.0.signature_verification_algorithms;
            verify_tls13_signature(message, certificate, signed, algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.0.signature_verification_algorithms.supported_schemes()
        }
    };
}

impl ClientCertVerifier for Possession {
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

impl ServerCertVerifier for Possession {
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
