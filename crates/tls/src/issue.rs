//! Making certificates: an authority, those of nodes and clients, and revocation lists. All keys
//! are ECDSA on P-256.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    RevokedCertParams, SerialNumber,
};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_parser::prelude::{CertificateRevocationList, FromDer};

use crate::certificates::{Files, all_in, in_file};
use crate::name;

/// A certificate is valid this long before it is made, for clocks that are behind.
const BACKDATED: Duration = Duration::from_secs(3_600);

/// The names of a node's own machine, which its certificate always has.
const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// The certificate authority in a directory: `ca.crt` and `ca.key`. What it issues is written
/// beside them, as `NAME.crt` and `NAME.key`, in place of what was there; keys are for their owner
/// alone. Every error is a sentence.
pub struct Authority {
    directory: PathBuf,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    /// Makes one that is valid until `end`, and its directory.
    ///
    /// # Errors
    /// There is one already, or the files cannot be written.
    pub fn create(directory: &Path, end: SystemTime) -> Result<Self, String> {
        let (file, key_file) = pair(directory, "ca");
        if key_file.exists() || file.exists() {
            let directory = directory.display();
            return Err(format!("{directory} has an authority already, which is never replaced"));
        }
        let made = DirBuilder::new().recursive(true).mode(0o700).create(directory);
        made.map_err(in_file(directory))?;
        let key = KeyPair::generate().map_err(in_file(&key_file))?;
        // Two authorities that are trusted together need two names.
        let mark: String =
            key.public_key_raw()[1..5].iter().map(|it| format!("{it:02x}")).collect();
        let mut params = params(&format!("Quorate CA {mark}"), Vec::new(), end)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key).map_err(in_file(&file))?;
        replace(&key_file, &key.serialize_pem(), 0o600)?;
        replace(&file, &certificate.pem(), 0o644)?;
        Self::open(directory)
    }

    /// The one that was made in a directory.
    ///
    /// # Errors
    /// Its files cannot be used.
    pub fn open(directory: &Path) -> Result<Self, String> {
        let (file, key_file) = pair(directory, "ca");
        let certificate = all_in::<CertificateDer>(&file, "certificate")?.swap_remove(0);
        let key = fs::read_to_string(&key_file).map_err(in_file(&key_file))?;
        let key = KeyPair::from_pem(&key).map_err(|_| in_file(&key_file)("it has no key"))?;
        let issuer = Issuer::from_ca_cert_der(&certificate, key).map_err(in_file(&file))?;
        Ok(Self { directory: directory.to_owned(), issuer })
    }

    /// Issues `node-ID`: for peers, and for clients that call it at one of `hosts` or on loopback.
    ///
    /// # Errors
    /// A host is not ASCII, or the files cannot be written.
    pub fn node(&self, id: u64, hosts: &[String], end: SystemTime) -> Result<Files, String> {
        let names = [name::of_node(id)].into_iter().chain(LOOPBACK.map(str::to_owned));
        let stem = format!("node-{id}");
        let mut params = params(&stem, names.chain(hosts.iter().cloned()).collect(), end)?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        self.issue(&stem, params)
    }

    /// Issues `client-USER`, whose common name is the user.
    ///
    /// # Errors
    /// The name is not that of a file, or the files cannot be written.
    pub fn client(&self, user: &str, end: SystemTime) -> Result<Files, String> {
        if user.is_empty() || user.contains('/') {
            return Err(format!("{user:?} is not the name of a user"));
        }
        self.issue(&format!("client-{user}"), params(user, Vec::new(), end)?)
    }

    /// Adds the certificates in these files to `ca.crl`, which is made if there is none, and
    /// returns its path.
    ///
    /// # Errors
    /// A file cannot be used, or has a certificate of another authority.
    pub fn revoke(&self, files: &[PathBuf]) -> Result<PathBuf, String> {
        let (list, own) = (self.directory.join("ca.crl"), self.directory.join("ca.crt"));
        let own = all_in::<CertificateDer>(&own, "certificate")?;
        let mut serials = Vec::new();
        if list.exists() {
            for old in all_in::<CertificateRevocationListDer>(&list, "revocation list")? {
                let (_, old) = CertificateRevocationList::from_der(&old).map_err(in_file(&list))?;
                serials.extend(old.iter_revoked_certificates().map(|it| it.raw_serial().to_vec()));
            }
        }
        for file in files {
            let chain = all_in::<CertificateDer>(file, "certificate")?;
            let certificate = name::parse(&chain[0]).map_err(in_file(file))?;
            if certificate.issuer() != name::parse(&own[0])?.subject() {
                return Err(in_file(file)("another authority has issued it"));
            }
            serials.push(certificate.raw_serial().to_vec());
        }
        serials.sort();
        serials.dedup();
        let now = SystemTime::now();
        let revoked = serials.iter().map(|serial| RevokedCertParams {
            serial_number: SerialNumber::from_slice(serial),
            revocation_time: now.into(),
            reason_code: None,
            invalidity_date: None,
        });
        let params = CertificateRevocationListParams {
            this_update: (now - BACKDATED).into(),
            next_update: name::end_of(&own[0])?.into(),
            crl_number: SerialNumber::from(serials.len() as u64 + 1),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let text = params.signed_by(&self.issuer).and_then(|signed| signed.pem());
        replace(&list, &text.map_err(in_file(&list))?, 0o644).map(|()| list)
    }

    fn issue(&self, stem: &str, mut params: CertificateParams) -> Result<Files, String> {
        let (file, key_file) = pair(&self.directory, stem);
        let key = KeyPair::generate().map_err(in_file(&key_file))?;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
        params.use_authority_key_identifier_extension = true;
        let certificate = params.signed_by(&key, &self.issuer).map_err(in_file(&file))?;
        replace(&key_file, &key.serialize_pem(), 0o600)?;
        replace(&file, &certificate.pem(), 0o644)?;
        let authorities = Some(self.directory.join("ca.crt"));
        Ok(Files { identity: Some((file, key_file)), authorities, revoked: None })
    }
}

fn params(common: &str, names: Vec<String>, end: SystemTime) -> Result<CertificateParams, String> {
    let mut params = CertificateParams::new(names).map_err(|error| error.to_string())?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common);
    params.not_before = (SystemTime::now().min(end) - BACKDATED).into();
    params.not_after = end.into();
    Ok(params)
}

fn pair(directory: &Path, stem: &str) -> (PathBuf, PathBuf) {
    (directory.join(format!("{stem}.crt")), directory.join(format!("{stem}.key")))
}

/// Writes a file beside its place and renames it, so that a node never reads half of it.
fn replace(file: &Path, text: &str, mode: u32) -> Result<(), String> {
    let beside = file.with_added_extension("new");
    let write = || -> io::Result<()> {
        // One that was left may have another mode.
        let _ = fs::remove_file(&beside);
        let mut new = OpenOptions::new().create_new(true).write(true).mode(mode).open(&beside)?;
        new.write_all(text.as_bytes())?;
        new.sync_all()?;
        fs::rename(&beside, file)
    };
    write().map_err(|error| format!("{} cannot be written: {error}", file.display()))
}
