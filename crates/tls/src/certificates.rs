//! The files of one side, and what was last read of them.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use rustls::server::NoServerSessionStorage;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ConfigBuilder, RootCertStore, ServerConfig};

use crate::name::{self, Name};
use crate::verify::{Chain, Possession, Trust};

/// The PEM files of one side.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Files {
    /// Its certificate, followed by those that lead to its authority; and its private key.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// The authorities whose certificates it accepts: two while one replaces the other.
    pub authorities: Option<PathBuf>,
    /// Revocation lists of these authorities.
    pub revoked: Option<PathBuf>,
}

/// When the certificate in a file expires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expiry {
    /// The file.
    pub file: PathBuf,
    /// The end of its own certificate; of several authorities, that of the last one.
    pub at: SystemTime,
}

/// The certificates of one side, as they were last read.
pub struct Certificates {
    files: Files,
    loaded: ArcSwap<Loaded>,
    /// Counts the changes of `loaded`, so that a connection sees one by a look at a number.
    generation: AtomicU64,
    /// The bytes that `loaded` was made of.
    read: Mutex<Vec<Vec<u8>>>,
}

pub(crate) struct Loaded {
    /// `None` without an identity.
    pub server: Option<Arc<ServerConfig>>,
    /// Verifies the called host as any client does; `None` without authorities.
    pub to_host: Option<Arc<ClientConfig>>,
    /// Leaves the verdict on the called node to `trust`.
    pub to_node: Arc<ClientConfig>,
    pub trust: Option<Trust>,
    own: Chain,
    expiries: Vec<Expiry>,
}

impl Certificates {
    /// Reads the files.
    ///
    /// # Errors
    /// A sentence that names the file which cannot be used.
    pub fn read(files: Files) -> Result<Arc<Self>, String> {
        let read = Mutex::new(files.contents()?);
        let loaded = ArcSwap::from_pointee(Loaded::of(&files)?);
        Ok(Arc::new(Self { files, loaded, generation: AtomicU64::new(0), read }))
    }

    /// Reads the files again; whether they have changed. Connections that are open stay so.
    ///
    /// # Errors
    /// As [`Self::read`], as when only one of a certificate and its key is replaced so far. What
    /// was read before stays in use.
    pub fn reload(&self) -> Result<bool, String> {
        let mut read = self.read.lock();
        let contents = self.files.contents()?;
        if contents == *read {
            return Ok(false);
        }
        // A file that changes between the two readings differs again next time.
        self.loaded.store(Arc::new(Loaded::of(&self.files)?));
        self.generation.fetch_add(1, Ordering::Release);
        *read = contents;
        Ok(true)
    }

    /// When the certificates expire.
    #[must_use]
    pub fn expiries(&self) -> Vec<Expiry> {
        self.loaded.load().expiries.clone()
    }

    /// Whom the own certificate names, if the own authorities accept it.
    ///
    /// # Errors
    /// Why they do not.
    pub fn own_name(&self) -> Result<Name, String> {
        self.verify(&self.loaded.load().own).map(|(name, _)| name)
    }

    /// Whether there are authorities, so that the other end is asked for a certificate.
    #[must_use]
    pub fn has_authorities(&self) -> bool {
        self.files.authorities.is_some()
    }

    pub(crate) fn loaded(&self) -> Arc<Loaded> {
        self.loaded.load_full()
    }

    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    pub(crate) fn verify(&self, chain: &Chain) -> Result<(Name, SystemTime), String> {
        self.loaded.load().trust.as_ref().ok_or("no authority is trusted here")?.verify(chain)
    }
}

impl fmt::Debug for Certificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.files.fmt(f)
    }
}

impl Files {
    fn contents(&self) -> Result<Vec<Vec<u8>>, String> {
        let identity = self.identity.iter().flat_map(|(certificate, key)| [certificate, key]);
        identity.chain(&self.authorities).chain(&self.revoked).map(|file| read(file)).collect()
    }
}

impl Loaded {
    fn of(files: &Files) -> Result<Self, String> {
        #[expect(
            deprecated,
            reason = "it lacks post-quantum key exchange, and builds with cc alone"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let (mut expiries, mut hosts, mut trust, mut identity) = (Vec::new(), None, None, None);
        if let Some((file, key)) = &files.identity {
            let own = certified_key(file, key, &provider)?;
            let at = name::end_of(&own.cert[0]).map_err(in_file(file))?;
            expiries.push(Expiry { file: file.clone(), at });
            identity = Some(Arc::new(own));
        }
        if let Some(file) = &files.authorities {
            let (mut store, mut at) = (RootCertStore::empty(), SystemTime::UNIX_EPOCH);
            for authority in all_in::<rustls::pki_types::CertificateDer>(file, "certificate")? {
                at = at.max(name::end_of(&authority).map_err(in_file(file))?);
                store.add(authority).map_err(in_file(file))?;
            }
            expiries.push(Expiry { file: file.clone(), at });
            let revoked = files.revoked.as_ref().map(|file| all_in(file, "revocation list"));
            let (store, revoked) = (Arc::new(store), revoked.transpose()?.unwrap_or_default());
            let made = Trust::new(store.clone(), revoked.clone(), provider.clone());
            trust = Some(made.map_err(in_file(files.revoked.as_ref().unwrap_or(file)))?);
            let verifier = WebPkiServerVerifier::builder_with_provider(store, provider.clone());
            let verifier = verifier.with_crls(revoked).allow_unknown_revocation_status();
            hosts = Some(verifier.build().map_err(in_file(file))?);
        }
        let possession = Arc::new(Possession(provider.clone()));
        let client = ClientConfig::builder_with_provider(provider.clone());
        let client = client.with_safe_default_protocol_versions().map_err(|it| it.to_string())?;
        let server = ServerConfig::builder_with_provider(provider);
        let server = server.with_safe_default_protocol_versions().map_err(|it| it.to_string())?;
        let server = match trust {
            Some(_) => server.with_client_cert_verifier(possession.clone()),
            None => server.with_no_client_auth(),
        };
        let as_client = |builder| client_config(builder, identity.clone());
        Ok(Self {
            server: identity.clone().map(|own| server_config(server, own)),
            to_host: hosts.map(|hosts| as_client(client.clone().with_webpki_verifier(hosts))),
            to_node: as_client(client.dangerous().with_custom_certificate_verifier(possession)),
            trust,
            own: identity.map_or_else(Vec::new, |own| own.cert.clone()),
            expiries,
        })
    }
}

/// Sessions are not resumed: connections are long, and each shows its certificate.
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

fn certified_key(file: &Path, key: &Path, with: &CryptoProvider) -> Result<CertifiedKey, String> {
    let chain = all_in(file, "certificate")?;
    // The error of the parser may quote a line of the key.
    let private = PrivateKeyDer::from_pem_slice(&read(key)?);
    let private = private.map_err(|_| format!("{} has no private key in PEM", key.display()))?;
    CertifiedKey::from_der(chain, private, with).map_err(|error| {
        format!("{} cannot be used as the key of {}: {error}", key.display(), file.display())
    })
}

fn read(file: &Path) -> Result<Vec<u8>, String> {
    std::fs::read(file).map_err(|error| format!("{} cannot be read: {error}", file.display()))
}

/// All objects of a kind in a file; at least one.
pub(crate) fn all_in<T: PemObject>(file: &Path, kind: &str) -> Result<Vec<T>, String> {
    let all: Result<Vec<T>, _> = T::pem_slice_iter(&read(file)?).collect();
    let all = all.ok().filter(|all| !all.is_empty());
    all.ok_or_else(|| format!("{} has no {kind} in PEM", file.display()))
}

pub(crate) fn in_file<E: fmt::Display>(file: &Path) -> impl Fn(E) -> String {
    move |error| format!("{} cannot be used: {error}", file.display())
}
