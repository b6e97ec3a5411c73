//! Messages for errors of rustls and webpki, whose `Display` prints the names of enum variants.

use std::io;

use rustls::{AlertDescription, CertificateError};

pub(crate) const KEY_TYPES: &str = "ECDSA P-256 or P-384, Ed25519, or RSA with 2048 to 4096 bits";
pub(crate) const MALFORMED: &str = "it is not a well-formed X.509 certificate; reissue it";
pub(crate) const VERSION_1: &str = "it is an X.509 version 1 certificate, and version 3 is \
    required; reissue it with an extension such as subjectAltName (`openssl x509 -req -extfile`), \
    or with `kvctl cert`";

/// Carries the reason for rejecting a certificate through rustls.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Rejection(pub String);

/// Explains why a certificate is rejected.
pub(crate) fn certificate(error: &webpki::Error) -> String {
    use webpki::Error::*;
    let message = match error {
        CertExpired { .. } | InvalidCertValidity => "it has expired",
        CertNotValidYet { .. } => "it is not valid yet; a clock may be wrong",
        CertRevoked => "it is revoked",
        UnknownIssuer | InvalidSignatureForPublicKey => "it is not signed by a trusted CA",
        InvalidCrlSignatureForPublicKey => {
            "the key of its CA does not verify the revocation list in that CA's name; install the \
             CA's current list (--crl)"
        }
        CaUsedAsEndEntity => {
            "it is a CA certificate (CA:TRUE, the default for self-signed ones), which cannot \
             identify a node or client; use a separate certificate signed by the CA, as \
             `kvctl cert` issues"
        }
        EndEntityUsedAsCa => {
            "its issuer is not a CA; reissue the issuer's certificate with CA:TRUE"
        }
        UnsupportedCertVersion => VERSION_1,
        RequiredEkuNotFoundContext(_) | EmptyEkuExtension => {
            "its extended key usage does not allow this use; reissue it with clientAuth for a \
             client, or with serverAuth and clientAuth for a node"
        }
        PathLenConstraintViolated => "its chain has more intermediates than a CA's pathlen allows",
        NameConstraintViolation => "it has a name that the name constraints of its CA exclude",
        UnsupportedCriticalExtension => {
            "its chain has an unsupported critical extension; reissue it without that extension"
        }
        MaximumPathDepthExceeded
        | MaximumPathBuildCallsExceeded
        | MaximumSignatureChecksExceeded
        | MaximumNameConstraintComparisonsExceeded => {
            "its chain is too complex to verify; remove the certificates that it does not need"
        }
        UnsupportedSignatureAlgorithmContext(_)
        | UnsupportedSignatureAlgorithmForPublicKeyContext(_) => {
            return format!(
                "its chain is signed with an unsupported algorithm, such as P-521 or SHA-1, or by \
                 another CA with the name of a trusted one; sign with SHA-256 or SHA-384 and \
                 {KEY_TYPES}"
            );
        }
        CertNotValidForName(names) => return wrong_name(names),
        _ => MALFORMED,
    };
    message.to_owned()
}

fn wrong_name(names: &webpki::InvalidNameContext) -> String {
    // webpki provides them only as `DnsName("a")` and `IpAddress(::1)`.
    let bare = |name: &String| {
        let name = name.strip_prefix("DnsName(").or_else(|| name.strip_prefix("IpAddress("))?;
        Some(name.trim_matches(['"', ')']).escape_default().to_string())
    };
    let valid: Vec<String> = names.presented.iter().filter_map(bare).collect();
    let valid = if valid.is_empty() { "no host".to_owned() } else { valid.join(", ") };
    format!(
        "it is not valid for name \"{}\": its subjectAltName lists {valid}; reissue it with that \
         name (`kvctl cert node --host`), or expect a listed one (--server-name)",
        names.expected.to_str()
    )
}

/// Explains why a revocation list cannot be parsed.
pub(crate) fn crl(error: &webpki::Error) -> &'static str {
    use webpki::Error::*;
    match error {
        UnsupportedCrlVersion => {
            "it holds a version 1 revocation list, and version 2 is required; set `crlnumber` in \
             the CA's openssl.cnf and run `openssl ca -gencrl` again"
        }
        UnsupportedDeltaCrl
        | UnsupportedIndirectCrl
        | UnsupportedRevocationReasonsPartitioning
        | UnsupportedCrlIssuingDistributionPoint => {
            "it holds a delta, indirect or partial revocation list; use the CA's complete list"
        }
        UnsupportedCriticalExtension => {
            "a revocation list has an unsupported critical extension; reissue it without that"
        }
        _ => "a revocation list is malformed, or lacks nextUpdate or a CRL number; reissue it",
    }
}

/// Replaces the message of a TLS error. Other I/O errors are returned unchanged.
pub(crate) fn connection(error: io::Error) -> io::Error {
    use AlertDescription::{HandshakeFailure, InsufficientSecurity, ProtocolVersion};
    use rustls::Error::*;
    let Some(cause) = error.get_ref().and_then(|cause| cause.downcast_ref()) else { return error };
    let message = match cause {
        InvalidCertificate(CertificateError::Other(other)) => {
            rejected(&other.0.downcast_ref().map_or_else(|| other.to_string(), certificate))
        }
        InvalidCertificate(CertificateError::BadEncoding) => rejected(MALFORMED),
        InvalidCertificate(_) => {
            rejected(&format!("its key does not verify the handshake; use {KEY_TYPES}"))
        }
        InvalidMessage(_) => "the other end sent no valid TLS record; it may have no TLS".into(),
        PeerIncompatible(_)
        | AlertReceived(HandshakeFailure | InsufficientSecurity | ProtocolVersion) => format!(
            "the two ends share no TLS version, cipher or key type; use TLS 1.2 or 1.3 and \
             {KEY_TYPES}"
        ),
        NoApplicationProtocol | AlertReceived(AlertDescription::NoApplicationProtocol) => {
            "the two ends share no application protocol (ALPN); check the port".into()
        }
        AlertReceived(alert) => match u8::from(*alert) {
            // The alerts about certificates in RFC 8446, section 6.
            code @ (42..=46 | 48 | 116) => format!(
                "the other end requires a valid certificate from a CA that it trusts (TLS alert \
                 {code})"
            ),
            code => format!("the other end closed the connection with TLS alert {code}"),
        },
        _ => "the other end violated the TLS protocol, or data was damaged in transit".into(),
    };
    io::Error::new(error.kind(), message)
}

pub(crate) fn rejected(why: &str) -> String {
    format!("its certificate is not accepted: {why}")
}
