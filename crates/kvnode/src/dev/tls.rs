//! TLS for a dev cluster: a persistent CA, and certificates that are reissued on every start.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use quorate_config::Key;
use quorate_tls::issue::CertificateAuthority;
use quorate_tls::{Certificates, Dialer};

const YEAR: Duration = Duration::from_secs(365 * 24 * 3_600);

/// The generated certificates.
pub(super) struct DevTls {
    directory: PathBuf,
    /// Connects as the user `root`.
    pub(super) dialer: Dialer,
}

impl DevTls {
    /// Issues certificates for the nodes and for the user `root`, in `certs` under `data`.
    pub(super) fn generate(data: &Path, nodes: u16) -> Result<Self, String> {
        let (directory, now) = (data.join("certs"), SystemTime::now());
        let authority = match directory.join("ca.crt").exists() {
            true => CertificateAuthority::open(&directory)?,
            false => CertificateAuthority::create(&directory, now + 10 * YEAR)?,
        };
        for id in 1..=nodes {
            authority.node(id.into(), &[], now + YEAR)?;
        }
        let root = Certificates::read(authority.client("root", now + YEAR)?)?;
        Ok(Self { directory, dialer: Dialer::of_client(root, None)? })
    }

    /// Issues the certificate of a node that was added.
    pub(super) fn issue(&self, id: u16) -> Result<(), String> {
        let authority = CertificateAuthority::open(&self.directory)?;
        authority.node(id.into(), &[], SystemTime::now() + YEAR).map(drop)
    }

    fn file(&self, name: &str) -> String {
        self.directory.join(name).display().to_string()
    }

    /// Returns the TLS settings of node `id`.
    pub(super) fn settings(&self, id: u16) -> [(Key, String); 4] {
        [
            (Key::Cert, self.file(&format!("node-{id}.crt"))),
            (Key::CertKey, self.file(&format!("node-{id}.key"))),
            (Key::ClientCa, self.file("ca.crt")),
            (Key::PeerCa, self.file("ca.crt")),
        ]
    }

    /// Returns the shell commands that make kvctl connect as `root`.
    pub(super) fn exports(&self) -> [String; 3] {
        [("CACERT", "ca.crt"), ("CERT", "client-root.crt"), ("KEY", "client-root.key")].map(
            |(name, file)| {
                // Quoting fails only on NUL, which the path of an existing file cannot contain.
                let path = self.file(file);
                format!("export KVCTL_{name}={}", shlex::try_quote(&path).unwrap_or_default())
            },
        )
    }
}
