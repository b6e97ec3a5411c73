//! Loads and reloads an endpoint's certificate, key, CAs and revocation lists.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rustls::client::Resumption;
use rustls::server::NoServerSessionStorage;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ConfigBuilder, ServerConfig};

use crate::expiry::Expiry;
use crate::name::CertIdentity;
use crate::pem_file::PemFile;
use crate::verify::{Chain, DeferredVerifier, TrustStore};
use crate::{identity, revocation};

/// The paths of an endpoint's PEM files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Files {
    /// The certificate chain, leaf first, and the private key.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// The trusted CA certificates. During a rotation, the file holds the old and the new one.
    pub authorities: Option<PathBuf>,
    /// The revocation lists of these CAs.
    pub revoked: Option<PathBuf>,
}

/// The contents of [`Files`] at one time.
#[derive(Clone, PartialEq, Eq)]
struct FileContents {
    identity: Option<(PemFile, PemFile)>,
    authorities: Option<PemFile>,
    revoked: Option<PemFile>,
}

/// An endpoint's reloadable TLS configuration.
pub struct Certificates {
    files: Files,
    loaded: ArcSwap<TlsConfigs>,
    /// Incremented when `loaded` changes, so that connections can detect a reload cheaply.
    generation: AtomicU64,
    /// The file contents that `loaded` was built from.
    read: Mutex<FileContents>,
}

pub(crate) struct TlsConfigs {
    /// `None` without an identity.
    pub server: Option<Arc<ServerConfig>>,
    /// Verifies the server's chain and host name. `None` without CAs.
    pub to_host: Option<Arc<ClientConfig>>,
    /// Defers verification of the server to `trust`, after the handshake.
    pub to_node: Arc<ClientConfig>,
    trust: Option<Arc<TrustStore>>,
    own: Chain,
    expiries: Vec<Expiry>,
}

impl Certificates {
    /// Loads the files.
    ///
    /// # Errors
    /// A file is unreadable or invalid. The message names it.
    pub fn read(files: Files) -> Result<Arc<Self>, String> {
        let contents = files.contents()?;
        let loaded = ArcSwap::from_pointee(TlsConfigs::of(&contents, None)?);
        let read = Mutex::new(contents);
        Ok(Arc::new(Self { files, loaded, generation: AtomicU64::new(0), read }))
    }

    /// Reloads the files, and returns whether they have changed. Open connections are kept.
    ///
    /// # Errors
    /// As [`Self::read`], for example if a certificate was replaced but its key not yet. The
    /// previous configuration stays in use.
    pub fn reload(&self) -> Result<bool, String> {
        self.reload_checked(|_| Ok(()))
    }

    /// Like [`Self::reload`], but installs changed files only if `check` accepts what
    /// [`Self::own_name`] would then return.
    ///
    /// Valid revocation lists are always installed: neither a problem with another file nor the
    /// revocation of the own certificate may keep other revoked certificates working.
    ///
    /// # Errors
    /// As [`Self::reload`], or the error of `check`.
    pub fn reload_checked(
        &self,
        check: impl FnOnce(Result<CertIdentity, String>) -> Result<(), String>,
    ) -> Result<bool, String> {
        let mut read = self.read.lock();
        let contents = self.files.contents();
        let result = contents.clone().and_then(|new| self.install(&mut read, new, check));
        if result.is_err()
            && let Some(file) = &self.files.revoked
        {
            let new = FileContents { revoked: Some(PemFile::read(file)?), ..read.clone() };
            self.install(&mut read, new, |_| Ok(()))?;
            if contents.is_ok_and(|contents| contents == *read) {
                return Ok(true);
            }
        }
        result
    }

    fn install(
        &self,
        current: &mut FileContents,
        new: FileContents,
        check: impl FnOnce(Result<CertIdentity, String>) -> Result<(), String>,
    ) -> Result<bool, String> {
        if new == *current {
            return Ok(false);
        }
        let loaded = TlsConfigs::of(&new, self.loaded().trust.as_deref())?;
        check(loaded.own_name())?;
        self.loaded.store(Arc::new(loaded));
        self.generation.fetch_add(1, Ordering::Release);
        *current = new;
        Ok(true)
    }

    /// The paths of the files.
    #[must_use]
    pub fn files(&self) -> &Files {
        &self.files
    }

    /// Reports revocation lists that were rolled back, are stale or match no CA. Each message
    /// follows the name of a node. Its listeners share one file, so a list need match only one of
    /// them.
    #[must_use]
    pub fn revocation_warnings(listeners: &[&Self], now: SystemTime) -> BTreeSet<String> {
        let trusts: Vec<_> = listeners.iter().filter_map(|it| it.loaded().trust.clone()).collect();
        let lists: Vec<_> = trusts.iter().filter_map(|it| it.revocations.as_ref()).collect();
        revocation::warnings(&lists, now)
    }

    /// Returns the earliest expiry in each certificate file.
    #[must_use]
    pub fn expiries(&self) -> Vec<Expiry> {
        self.loaded.load().expiries.clone()
    }

    /// Verifies this endpoint's certificate against its own CAs, and returns its identity.
    ///
    /// # Errors
    /// The certificate is rejected.
    pub fn own_name(&self) -> Result<CertIdentity, String> {
        self.loaded.load().own_name()
    }

    /// Returns whether CAs are configured, in which case clients are asked for a certificate.
    #[must_use]
    pub fn has_authorities(&self) -> bool {
        self.files.authorities.is_some()
    }

    pub(crate) fn loaded(&self) -> Arc<TlsConfigs> {
        self.loaded.load_full()
    }

    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    pub(crate) fn verify(&self, chain: &Chain) -> Result<(CertIdentity, SystemTime), String> {
        self.loaded.load().verify(chain)
    }
}

impl fmt::Debug for Certificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.files.fmt(f)
    }
}

/// Lists the paths of the files.
impl fmt::Display for Certificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Files { identity, authorities, revoked } = &self.files;
        let identity = identity.iter().flat_map(|(certificate, key)| [certificate, key]);
        let paths = identity.chain(authorities).chain(revoked).map(|it| it.to_string_lossy());
        f.write_str(&paths.collect::<Vec<_>>().join(","))
    }
}

impl Files {
    fn contents(&self) -> Result<FileContents, String> {
        Ok(FileContents {
            identity: match &self.identity {
                Some((file, key)) => Some((PemFile::read(file)?, PemFile::read(key)?)),
                None => None,
            },
            authorities: self.authorities.as_deref().map(PemFile::read).transpose()?,
            revoked: self.revoked.as_deref().map(PemFile::read).transpose()?,
        })
    }
}

impl TlsConfigs {
    fn verify(&self, chain: &Chain) -> Result<(CertIdentity, SystemTime), String> {
        self.trust.as_ref().ok_or("no CA is configured")?.verify(chain)
    }

    fn own_name(&self) -> Result<CertIdentity, String> {
        self.verify(&self.own).map(|(name, _)| name)
    }

    fn of(files: &FileContents, previous: Option<&TrustStore>) -> Result<Self, String> {
        #[expect(
            deprecated,
            reason = "it lacks post-quantum key exchange, and builds with cc alone"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let (mut expiries, mut trust, mut identity) = (Vec::new(), None, None);
        if let Some((file, key)) = &files.identity {
            let own = identity::load(file, key, &provider)?;
            expiries.extend(Expiry::earliest(&file.path, &own.cert));
            identity = Some(Arc::new(own));
        }
        if let Some(file) = &files.authorities {
            let loaded =
                TrustStore::load(file, files.revoked.as_ref(), previous, provider.clone())?;
            if let (Some(own), Some(_)) = (&identity, &files.revoked) {
                // Matches the local chain's intermediates with their revocation lists.
                let _ = loaded.verify(&own.cert);
            }
            expiries.extend(Expiry::earliest(&file.path, &file.certificates()?));
            trust = Some(Arc::new(loaded));
        }
        let deferred = Arc::new(DeferredVerifier { provider: provider.clone() });
        let client = ClientConfig::builder_with_provider(provider.clone());
        let client = client.with_safe_default_protocol_versions().map_err(|it| it.to_string())?;
        let server = ServerConfig::builder_with_provider(provider);
        let server = server.with_safe_default_protocol_versions().map_err(|it| it.to_string())?;
        let server = match trust {
            Some(_) => server.with_client_cert_verifier(deferred.clone()),
            None => server.with_no_client_auth(),
        };
        let as_client = |builder| client_config(builder, identity.clone());
        Ok(Self {
            server: identity.clone().map(|own| server_config(server, own)),
            to_host: trust.clone().map(|trust| {
                as_client(client.clone().dangerous().with_custom_certificate_verifier(trust))
            }),
            to_node: as_client(client.dangerous().with_custom_certificate_verifier(deferred)),
            trust,
            own: identity.map_or_else(Vec::new, |own| own.cert.clone()),
            expiries,
        })
    }
}

/// Disables session resumption: connections are long-lived, and each must present its certificate.
fn server_config(
    builder: ConfigBuilder<ServerConfig, rustls::server::WantsServerCert>,
    own: Arc<CertifiedKey>,
) -> Arc<ServerConfig> {
    let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(own)));
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Arc::new(config)
}

fn client_config(
    builder: ConfigBuilder<ClientConfig, rustls::client::WantsClientCert>,
    own: Option<Arc<CertifiedKey>>,
) -> Arc<ClientConfig> {
    let mut config = match own {
        Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    config.resumption = Resumption::disabled();
    Arc::new(config)
}
