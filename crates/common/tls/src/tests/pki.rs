//! Builds the chains and revocation lists that [`CertificateAuthority`] does not issue.

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, IsCa, Issuer,
    KeyIdMethod, KeyPair, RevokedCertParams,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::*;

/// A certificate with its key.
pub struct Cert {
    pub pem: String,
    pub key: KeyPair,
    pub params: CertificateParams,
}

impl Cert {
    /// The certificate is a CA if its name ends with "CA".
    fn new(name: &str, serial: u64, end: SystemTime, issuer: Option<&Self>) -> Self {
        let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        (params.serial_number, params.not_after) = (Some(serial.into()), end.into());
        if name.ends_with("CA") {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        let key = KeyPair::generate().unwrap();
        let signed = match issuer {
            Some(it) => params.signed_by(&key, &Issuer::from_params(&it.params, &it.key)),
            None => params.self_signed(&key),
        };
        Self { pem: signed.unwrap().pem(), key, params }
    }

    /// All roots have the same name.
    pub fn root(end: SystemTime) -> Self {
        Self::new("root CA", 1, end, None)
    }

    pub fn issue(&self, name: &str, serial: u64, end: SystemTime) -> Self {
        Self::new(name, serial, end, Some(self))
    }

    pub fn end(&self) -> SystemTime {
        self.params.not_after.replace_nanosecond(0).unwrap().into()
    }

    pub fn crl(&self, number: u64, serials: &[u64]) -> String {
        self.crl_with(number, serials, |_| {})
    }

    pub fn crl_with(
        &self,
        number: u64,
        serials: &[u64],
        edit: impl FnOnce(&mut CertificateRevocationListParams),
    ) -> String {
        let date = rcgen::date_time_ymd(2020, 1, 1);
        let revoked = serials.iter().map(|serial| RevokedCertParams {
            serial_number: (*serial).into(),
            revocation_time: date,
            reason_code: None,
            invalidity_date: None,
        });
        let mut params = CertificateRevocationListParams {
            this_update: date,
            next_update: later().into(),
            crl_number: number.into(),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        edit(&mut params);
        params.signed_by(&Issuer::from_params(&self.params, &self.key)).unwrap().pem().unwrap()
    }
}

pub fn bundle(chain: &[&Cert]) -> String {
    chain.iter().map(|it| it.pem.as_str()).collect()
}

/// Until when `by` accepts a chain, or why it does not.
pub fn verify(by: &Certificates, chain: &[&Cert]) -> Result<SystemTime, String> {
    let chain = chain.iter().map(|it| CertificateDer::from_pem_slice(it.pem.as_bytes()).unwrap());
    by.verify(&chain.collect()).map(|(_, end)| end)
}

pub struct Directory(pub tempfile::TempDir);

impl Directory {
    pub fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    pub fn write(&self, name: &str, contents: impl AsRef<[u8]>) -> PathBuf {
        let path = self.0.path().join(name);
        fs::write(&path, contents).unwrap();
        path
    }

    pub fn files(&self, chain: &[&Cert], roots: &[&Cert], crls: Option<&str>) -> Files {
        let key = chain.first().map(|leaf| self.write("own.key", leaf.key.serialize_pem()));
        Files {
            identity: key.map(|key| (self.write("own.crt", bundle(chain)), key)),
            authorities: Some(self.write("ca.crt", bundle(roots))),
            revoked: crls.map(|crls| self.write("ca.crl", crls)),
        }
    }
}

#[track_caller]
pub fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in {text:?}");
}
