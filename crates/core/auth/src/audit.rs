//! A node's audit log: one JSON line per request, chained by hash.
//!
//! A request reserves buffer space for its line before it executes, and a background thread writes
//! the line after it completes. The meta group stores the number and hash of a recent line, the
//! *anchor*, so that [`verify`] also detects a truncated or rewritten log.

mod chain;
mod files;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use quorate_proto::code::name_of_number;
use quorate_proto::escape;
use quorate_proto::limits::KEYSPACE_NAME_BYTES_MAX;
use quorate_proto::v1::{AuditAnchor, Failure, Reason};
use quorate_util::pinned::Shown;
use quorate_util::token_bucket::TokenBucket;
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tracing::{info, warn};

use crate::metrics::AuthMetrics;
use crate::needs::RequiredPermission;
use crate::policy::Principal;
use crate::request::AuthRequest;
use crate::rules::{Access, AccessRule};
use crate::token::digest;
pub use chain::{Verified, verify};
use files::AuditFiles;

/// The interval between synced writes. A crash loses the lines since the last one.
const WRITE_INTERVAL: Duration = Duration::from_millis(50);
/// The buffer for unwritten lines. Rejections, which anyone can cause, may use only half of it.
const BUFFER_BYTES: usize = 16 << 20;
/// The estimated size of a line, without its keys and description.
const LINE_BYTES: usize = 400;
/// The maximum length of a request's description, in characters.
const ABOUT_MAX: usize = 1_024;
/// Longer keys are truncated, and followed by their hash.
const KEY_BYTES_MAX: usize = 128;
/// The limits on key text per admitted and per rejected request. Further keys are only counted.
const KEYS_BYTES_MAX: usize = 256 << 10;
const REFUSED_KEYS_BYTES_MAX: usize = 1 << 10;
/// The rate limit on logged rejections. The excess is only counted, so that an attacker cannot
/// rotate other lines out of the log.
const REFUSALS_PER_SECOND: f64 = 20.0;
const REFUSAL_BURST: f64 = 1_000.0;

/// Which requests of one kind are logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// No requests.
    None,
    /// Requests that fail authentication or authorization.
    Denied,
    /// All requests.
    All,
}

/// Audit log settings.
#[derive(Clone, Debug)]
pub struct AuditSettings {
    /// The directory of its files.
    pub directory: PathBuf,
    /// The local node id.
    pub node: u64,
    /// The level for each [`AuditVerb`](crate::AuditVerb), in declaration order.
    pub levels: [Level; 4],
    /// Whether a key is written as the first 16 bytes of its SHA-256.
    pub hashes_keys: bool,
    /// Whether to reject requests that cannot be logged, instead of serving them unlogged.
    pub blocks: bool,
    /// The total file size above which the oldest file is deleted.
    pub bytes_max: u64,
}

/// A handle to an audit log. The writer thread exits after the last one is dropped.
#[derive(Clone)]
pub struct AuditLog(Arc<AuditState>);

struct AuditState {
    settings: AuditSettings,
    permits: Arc<Semaphore>,
    /// Completed lines that are not yet numbered or chained.
    waiting: Mutex<Vec<(String, OwnedSemaphorePermit)>>,
    is_failing: AtomicBool,
    /// Dropped lines that no `missed` line has reported yet.
    dropped: AtomicU64,
    refusals: Mutex<TokenBucket>,
    durable: Mutex<AuditAnchor>,
    metrics: AuthMetrics,
}

/// The line of a request in flight.
pub(crate) struct AuditEntry {
    log: Arc<AuditState>,
    line: AuditLine,
    rule: &'static AccessRule,
    level: Level,
    permits: OwnedSemaphorePermit,
}

#[derive(Serialize)]
struct AuditLine {
    time: String,
    node: u64,
    principal: Option<String>,
    address: Option<IpAddr>,
    call: &'static str,
    #[serde(skip_serializing_if = "String::is_empty")]
    keyspace: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    keys: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    more_keys: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    about: Option<String>,
    outcome: &'static str,
    request_id: String,
    map_epoch: u64,
    auth_revision: u64,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    unconfirmed: bool,
}

impl AuditLog {
    /// Opens or creates the log.
    ///
    /// # Errors
    /// The log cannot be read or written. The message names the directory.
    pub fn open(settings: AuditSettings, metrics: AuthMetrics) -> Result<Self, String> {
        let directory = settings.directory.shown();
        let failed = |error| format!("the audit log in {directory} cannot be opened: {error}");
        let files = AuditFiles::open(&settings.directory, settings.bytes_max).map_err(failed)?;
        let (waiting, is_failing, dropped) = Default::default();
        let (permits, durable) =
            (Arc::new(Semaphore::new(BUFFER_BYTES)), Mutex::new(files.anchor()));
        let refusals = TokenBucket::full(REFUSALS_PER_SECOND, REFUSAL_BURST, Instant::now()).into();
        let log = AuditState {
            settings,
            permits,
            waiting,
            is_failing,
            dropped,
            refusals,
            durable,
            metrics,
        };
        let log = Arc::new(log);
        let weak = Arc::downgrade(&log);
        let thread = std::thread::Builder::new().name("audit".to_owned());
        thread.spawn(move || run_writer(&weak, files)).map_err(failed)?;
        Ok(Self(log))
    }

    /// Returns the log's directory.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.0.settings.directory
    }

    /// Returns the anchor of the last durable line.
    #[must_use]
    pub fn durable(&self) -> AuditAnchor {
        self.0.durable.lock().clone()
    }

    /// Waits until all audited requests have completed and their lines are durable. Does not return
    /// while the log is unwritable.
    pub async fn flushed(&self) {
        // The semaphore is never closed.
        let _ = self.0.permits.acquire_many(BUFFER_BYTES as u32).await;
        // The `missed` line holds no permits.
        while self.0.dropped.load(Ordering::Acquire) > 0 {
            tokio::time::sleep(WRITE_INTERVAL).await;
        }
    }

    /// Reserves the line of an admitted request. Returns `None` if it is not logged.
    pub(crate) fn begin(
        &self,
        auth: AuthRequest<'_>,
        principal: Option<&Principal>,
        revision: u64,
    ) -> Result<Option<Box<AuditEntry>>, Failure> {
        // After admission, a request can be denied only for a wrong password.
        let (level, has_password) = (self.0.level(auth), auth.rule.access == Access::Password);
        if level == Level::None || (level == Level::Denied && !has_password) {
            return Ok(None);
        }
        let entry = self.entry(auth, principal, revision, has_password);
        if entry.is_none() && self.0.settings.blocks {
            let message = "the audit log is full or unwritable, and requests are not served \
                           unlogged (--audit-full)";
            let retry_after = Duration::from_secs(1).try_into().ok();
            return Err(Failure { retry_after, ..Failure::of(Reason::Overloaded, message) });
        }
        Ok(entry.map(Box::new))
    }

    /// Logs a rejected request.
    pub(crate) fn refusal(
        &self,
        auth: AuthRequest<'_>,
        principal: Option<&Principal>,
        revision: u64,
        reason: &Failure,
    ) {
        if self.0.level(auth) != Level::None
            && let Some(entry) = self.entry(auth, principal, revision, true)
        {
            entry.end(reason.code, reason.reason());
        }
    }

    fn entry(
        &self,
        auth: AuthRequest<'_>,
        principal: Option<&Principal>,
        auth_revision: u64,
        is_untrusted: bool,
    ) -> Option<AuditEntry> {
        let log = &self.0;
        let (reserve, keys_bytes_max) = match is_untrusted {
            true => (BUFFER_BYTES / 2, REFUSED_KEYS_BYTES_MAX),
            false => (0, KEYS_BYTES_MAX),
        };
        let (mut keys, mut keys_bytes, mut more_keys) = (Vec::new(), 0, None);
        auth.request.for_each_permission(&mut |permission| {
            if keys_bytes >= keys_bytes_max {
                return *more_keys.get_or_insert(0) += 1;
            }
            let key = match permission {
                RequiredPermission::Key(_, key) | RequiredPermission::Anchor(key) => {
                    log.format_key(key)
                }
                RequiredPermission::Keyspace(_) => return,
                RequiredPermission::Range(it) => {
                    format!("{}..{}", log.format_key(&it.start), log.format_key(&it.end))
                }
            };
            if keys.last() != Some(&key) {
                keys_bytes += key.len() + 3;
                keys.push(key);
            }
        });
        let about = auth
            .request
            .audit_description()
            .map(|it| it.chars().take(ABOUT_MAX).collect::<String>());
        let bytes = LINE_BYTES + keys.iter().chain(&about).map(|it| it.len() + 32).sum::<usize>();
        let fits = !log.is_failing.load(Ordering::Acquire)
            && log.permits.available_permits() >= bytes + reserve;
        let permits = fits.then(|| log.permits.clone().try_acquire_many_owned(bytes as u32).ok());
        let Some(permits) = permits.flatten() else {
            log.record_missed();
            return None;
        };
        let line = AuditLine {
            time: now(),
            node: log.settings.node,
            principal: principal.map(|it| it.name.clone()),
            address: auth.caller.address,
            call: auth.rule.method(),
            // The name has not been validated yet.
            keyspace: auth.request.keyspace().chars().take(KEYSPACE_NAME_BYTES_MAX).collect(),
            keys,
            more_keys,
            about,
            outcome: "",
            request_id: auth.request_id.to_owned(),
            map_epoch: auth.map_epoch,
            auth_revision,
            unconfirmed: false,
        };
        Some(AuditEntry {
            log: log.clone(),
            line,
            rule: auth.rule,
            level: log.level(auth),
            permits,
        })
    }
}

impl AuditState {
    fn level(&self, auth: AuthRequest<'_>) -> Level {
        self.settings.levels[auth.request.audit_verb().unwrap_or(auth.rule.verb) as usize]
    }

    fn format_key(&self, key: &[u8]) -> String {
        let hash = || hex::encode(&digest(key)[..16]);
        match key.len() {
            1.. if self.settings.hashes_keys => hash(),
            0..=KEY_BYTES_MAX => key.escape_ascii().to_string(),
            _ => format!("{}…{}", key[..KEY_BYTES_MAX].escape_ascii(), hash()),
        }
    }

    /// Counts a request that could not be logged.
    fn record_missed(&self) {
        self.metrics.audit_missed.inc();
        self.dropped.fetch_add(1, Ordering::Relaxed);
    }
}

impl AuditEntry {
    /// Records that the request was authorized without a lease on the auth state.
    pub(crate) fn mark_unconfirmed(&mut self) {
        self.line.unconfirmed = true;
    }

    pub(crate) fn end(mut self, code: i32, reason: Reason) {
        let is_denied = matches!(reason, Reason::Unauthenticated | Reason::PermissionDenied);
        if self.level != Level::All && !is_denied {
            return;
        }
        let is_refusal =
            is_denied || (self.rule.access == Access::Password && reason != Reason::Unspecified);
        if is_refusal && !self.log.refusals.lock().try_take(Instant::now()) {
            return self.log.record_missed();
        }
        self.line.outcome = match reason {
            Reason::Unspecified => name_of_number(code),
            reason => reason.name(),
        };
        // Serializing strings and numbers cannot fail.
        let text = escape::controls(serde_json::to_string(&self.line).unwrap_or_default());
        self.log.waiting.lock().push((text, self.permits));
    }
}

fn now() -> String {
    humantime::format_rfc3339_micros(SystemTime::now()).to_string()
}

/// The writer thread. It keeps and retries lines that cannot be written.
fn run_writer(log: &Weak<AuditState>, mut files: AuditFiles) {
    let mut lines = Vec::new();
    while let Some(log) = log.upgrade() {
        lines.append(&mut log.waiting.lock());
        let dropped = log.dropped.load(Ordering::Relaxed);
        let gap = (dropped > 0).then(|| format!(r#"{{"time":"{}","missed":{dropped}}}"#, now()));
        if gap.is_some() || !lines.is_empty() {
            let written = files.append(lines.iter().map(|(text, _)| text).chain(&gap));
            match (&written, log.is_failing.swap(written.is_err(), Ordering::AcqRel)) {
                (Err(error), false) => warn!(%error, "audit log: cannot be written"),
                (Ok(()), true) => info!("audit log: written again"),
                _ => {}
            }
            if written.is_ok() {
                log.metrics.audit_lines.inc_by(lines.len() as u64);
                *log.durable.lock() = files.anchor();
                log.dropped.fetch_sub(dropped, Ordering::Release);
                lines = Vec::new();
            }
        }
        drop(log);
        std::thread::sleep(WRITE_INTERVAL);
    }
}
