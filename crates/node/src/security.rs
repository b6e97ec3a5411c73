//! The certificates and the guard of a node, made of its settings, and kept up with their files.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use quorate_auth::audit::{Audit, AuditSettings, Level};
use quorate_auth::{Guard, GuardParts, Jwt, JwtSettings};
use quorate_config::{AuditFull, AuditKeys, AuditLevel, Config, FilePath};
use quorate_proto::raft::v1::StoredAuth;
use quorate_proto::v1::AuthState;
use quorate_service::auth::confirm::AuthCopy;
use quorate_service::health::Health;
use quorate_service::shared::SharedCell;
use quorate_tls::{Acceptor, Certificates, Dialer, Expiry, Files, Name};
use tracing::{info, warn};

use crate::auth_file;
use crate::cluster::Identity;
use crate::exit::Fatal;
use crate::metrics::Metrics;

/// How often the files of certificates, revocation lists and JWT keys are read again.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(24 * 3_600);
/// The status of a node warns of a certificate this long before its end.
const NOTICE: Duration = Duration::from_secs(14 * DAY.as_secs());

/// The certificates of a node; `None` for a side without TLS.
#[derive(Clone)]
pub struct Tls {
    clients: Option<Arc<Certificates>>,
    peers: Option<Arc<Certificates>>,
    plain_until: Option<SystemTime>,
}

fn path(file: Option<&FilePath>) -> Option<PathBuf> {
    file.map(|file| file.0.clone())
}

impl Tls {
    /// Reads the files, and checks that the other nodes will take this one for what it is.
    pub fn of_config(config: &Config) -> Result<Self, Fatal> {
        let read = |cert: &Option<_>, key: &Option<_>, authorities: &Option<_>, flags: &str| {
            let identity = path(cert.as_ref()).zip(path(key.as_ref()));
            let (authorities, revoked) = (path(authorities.as_ref()), path(config.crl.as_ref()));
            let files = Files { identity, authorities, revoked };
            Certificates::read(files).map_err(|why| Fatal::Usage(format!("{why} ({flags}, --crl)")))
        };
        let Config { cert, key, client_ca, peer_cert, peer_key, peer_ca, node_id, .. } = config;
        let clients =
            cert.as_ref().map(|_| read(cert, key, client_ca, "--cert, --key, --client-ca"));
        let flags = "--peer-cert, --peer-key, --peer-ca";
        let peers = peer_ca.as_ref().map(|_| read(peer_cert, peer_key, peer_ca, flags));
        let (clients, peers) = (clients.transpose()?, peers.transpose()?);
        let why = match peers.as_ref().map(|peers| peers.own_name()) {
            Some(Ok(name)) if name != Name::Node(node_id.0) => format!("it is that of {name}"),
            Some(Err(why)) => why,
            _ => return Ok(Self { clients, peers, plain_until: config.tls_migrate }),
        };
        Err(Fatal::Usage(format!(
            "the other nodes would refuse the certificate of node {0}: {why}; \
             `kvctl cert node {0}` makes one (--peer-cert, --peer-ca)",
            node_id.0
        )))
    }

    pub fn for_clients(&self) -> Acceptor {
        Acceptor::new(self.clients.clone(), self.plain_until)
    }

    pub fn for_peers(&self) -> Acceptor {
        Acceptor::new(self.peers.clone(), self.plain_until)
    }

    pub fn dialer(&self) -> Dialer {
        self.peers.clone().map_or_else(Dialer::default, |it| Dialer::of_node(it, self.plain_until))
    }

    /// Reads the files again; returns what the operator should see to.
    fn reload(&self, metrics: &Metrics, now: SystemTime) -> BTreeSet<String> {
        let mut warnings = BTreeSet::new();
        for certificates in self.clients.iter().chain(&self.peers) {
            match certificates.reload() {
                Ok(true) => info!(files = ?certificates, "certificates: read again"),
                Ok(false) => {}
                Err(why) => _ = warnings.insert(format!("keeps its old certificates: {why}")),
            }
            for Expiry { file, at } in certificates.expiries() {
                let (file, end) = (file.display(), humantime::format_rfc3339_seconds(at));
                metrics.set_expiry(&file.to_string(), at);
                if at < now + NOTICE {
                    let tense = if at < now { "has expired" } else { "expires" };
                    warnings.insert(format!("has a certificate that {tense} at {end}: {file}"));
                }
            }
        }
        if let Some(end) = self.plain_until.filter(|end| now < *end) {
            let end = humantime::format_rfc3339_seconds(end);
            warnings.insert(format!("accepts connections without TLS until {end} (--tls-migrate)"));
        }
        warnings
    }
}

/// The cell of a node with its guard, and its copy of the auth state. A founder without a file
/// knows that callers are not checked: enabling has waited for it. One that has joined must ask
/// first.
pub fn open(
    config: &Config,
    identity: &Identity,
    metrics: &Metrics,
) -> Result<(SharedCell, AuthCopy), Fatal> {
    if identity.formed().is_none() {
        auth_file::remove(&config.data_dir)?;
    }
    let has_joined = identity.joined_epoch() > 0;
    let StoredAuth { state, reset_of } = match auth_file::read(&config.data_dir) {
        Ok(Some(stored)) => stored,
        Ok(None) => StoredAuth { state: (!has_joined).then(AuthState::default), reset_of: 0 },
        Err(why) => {
            warn!(why, "auth state: lost; nothing is served until the meta group has sent it");
            StoredAuth::default()
        }
    };
    let jwt = path(config.jwks_file.as_ref()).map(|keys| JwtSettings {
        keys,
        issuer: config.jwt_issuer.clone().unwrap_or_default(),
        audience: config.jwt_audience.clone(),
        user_claim: config.jwt_user_claim.clone(),
        roles_claim: config.jwt_roles_claim.clone(),
    });
    let audit = config.audit_dir.clone().map(|directory| AuditSettings {
        directory,
        node: config.node_id.0,
        levels: config.audit_level.0.map(|level| match level {
            AuditLevel::None => Level::None,
            AuditLevel::Denied => Level::Denied,
            AuditLevel::All => Level::All,
        }),
        hashes_keys: config.audit_keys == AuditKeys::Hash,
        blocks: config.audit_full == AuditFull::Block,
        bytes_max: config.audit_size.0 as u64,
    });
    let usage = |flag| move |why| Fatal::Usage(format!("{why} (--{flag})"));
    let audit = audit.map(|settings| Audit::open(settings, metrics.auth.clone()));
    let cell = SharedCell::new(Arc::new(Guard::new(GuardParts {
        state,
        lease: config.auth_lease,
        is_local_until_enabled: config.cert.is_some()
            && config.client_ca.is_none()
            && !config.insecure,
        jwt: jwt.map(Jwt::read).transpose().map_err(usage("jwks-file"))?,
        audit: audit.transpose().map_err(usage("audit-dir"))?,
        metrics: metrics.auth.clone(),
    })));
    let directory = config.data_dir.clone();
    let keep = move |stored: &StoredAuth| {
        auth_file::write(&directory, stored).unwrap_or_else(|fatal| fatal.end_process());
    };
    Ok((cell.clone(), AuthCopy::new(cell, reset_of, Box::new(keep))))
}

/// Reads the files again, and keeps the warnings of the status true, until the node ends.
pub async fn watch(tls: Tls, guard: Arc<Guard>, health: Health, metrics: Arc<Metrics>) {
    let look = Arc::new(move || {
        let mut warnings = tls.reload(&metrics, SystemTime::now());
        match guard.reload_jwks() {
            Ok(true) => info!("keys of JWTs: read again"),
            Ok(false) => {}
            Err(why) => _ = warnings.insert(format!("keeps its old keys of JWTs: {why}")),
        }
        if !guard.is_confirmed() && health.check_ready().is_ok() {
            warnings.insert("serves no client: the meta group does not confirm its users".into());
        }
        let before = health.warnings();
        for why in warnings.iter().filter(|why| !before.contains(why)) {
            warn!(why, "security: needs attention");
        }
        health.set_warnings(Vec::from_iter(warnings));
    });
    loop {
        let look = look.clone();
        if tokio::task::spawn_blocking(move || look()).await.is_err() {
            return;
        }
        tokio::time::sleep(RELOAD_INTERVAL).await;
    }
}
