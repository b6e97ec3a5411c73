//! The audit log of a node: a line of JSON for each call, each with the hash of the one before.
//!
//! A call takes the room of its line before it is carried out, and the line is written when it has
//! ended, by a thread of its own. The meta group keeps the number and hash of a recent line, the
//! *anchor*, so that [`verify`] also sees a log that was cut off or written anew.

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
use quorate_proto::v1::{AuditAnchor, Failure, Reason};
use quorate_token_bucket::TokenBucket;
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tracing::{info, warn};

use crate::ask::Ask;
use crate::metrics::AuthMetrics;
use crate::needs::Need;
use crate::policy::Principal;
use crate::rules::{Access, Rule};
use crate::token::digest;
pub use chain::{Verified, verify};
use files::Files;

/// The pause between two writes, each with one sync. A crash loses the lines of this time.
const WRITE_INTERVAL: Duration = Duration::from_millis(50);
/// Bytes of lines that are not written yet. Refusals, which anyone can cause, get half.
const ROOM_BYTES: usize = 16 << 20;
/// What a line has beside its keys and texts.
const LINE_BYTES: usize = 400;
/// Characters that are kept of what a request is about.
const ABOUT_MAX: usize = 1_024;
/// Bytes of a key that are written; the hash of all of it follows them.
const KEY_BYTES_MAX: usize = 128;
/// The text of the keys of a call that is let in, and of one that is not. More are only counted.
const KEYS_BYTES_MAX: usize = 256 << 10;
const REFUSED_KEYS_BYTES_MAX: usize = 1 << 10;
/// Lines of refusals in a second, and at once. More are only counted, or anyone could push the
/// other lines out of the log.
const REFUSALS_PER_SECOND: f64 = 20.0;
const REFUSALS_AT_ONCE: f64 = 1_000.0;

/// Which calls of a kind are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// None.
    None,
    /// Those that were refused for who made them.
    Denied,
    /// All.
    All,
}

/// How an audit log is kept.
#[derive(Clone, Debug)]
pub struct AuditSettings {
    /// The directory of its files.
    pub directory: PathBuf,
    /// The node.
    pub node: u64,
    /// The level of each [`Verb`](crate::Verb), in their order.
    pub levels: [Level; 4],
    /// Whether a key is written as the first 16 bytes of its SHA-256.
    pub hashes_keys: bool,
    /// Whether calls are refused while their lines cannot be written, instead of left out.
    pub blocks: bool,
    /// The bytes of all files; beyond them the oldest is deleted.
    pub bytes_max: u64,
}

/// An audit log. Its thread ends after it is dropped.
#[derive(Clone)]
pub struct Audit(Arc<Shared>);

struct Shared {
    settings: AuditSettings,
    room: Arc<Semaphore>,
    /// Lines without their place in the chain.
    waiting: Mutex<Vec<(String, OwnedSemaphorePermit)>>,
    is_failing: AtomicBool,
    /// Lines that were left out, and that no line has counted yet.
    dropped: AtomicU64,
    refusals: Mutex<TokenBucket>,
    durable: Mutex<AuditAnchor>,
    metrics: AuthMetrics,
}

/// The line of a call that is under way.
pub(crate) struct Entry {
    log: Arc<Shared>,
    line: Line,
    rule: &'static Rule,
    room: OwnedSemaphorePermit,
}

#[derive(Serialize)]
struct Line {
    time: String,
    node: u64,
    principal: Option<String>,
    address: Option<IpAddr>,
    call: &'static str,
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
}

impl Audit {
    /// Continues the log in its directory, or begins one.
    ///
    /// # Errors
    /// A sentence that names the directory.
    pub fn open(settings: AuditSettings, metrics: AuthMetrics) -> Result<Self, String> {
        let directory = settings.directory.display().to_string();
        let failed = |error| format!("the audit log in {directory} cannot be opened: {error}");
        let files = Files::open(&settings.directory, settings.bytes_max).map_err(failed)?;
        let (waiting, is_failing, dropped) = Default::default();
        let (room, durable) = (Arc::new(Semaphore::new(ROOM_BYTES)), Mutex::new(files.anchor()));
        let refusals =
            TokenBucket::full(REFUSALS_PER_SECOND, REFUSALS_AT_ONCE, Instant::now()).into();
        let log =
            Shared { settings, room, waiting, is_failing, dropped, refusals, durable, metrics };
        let log = Arc::new(log);
        let weak = Arc::downgrade(&log);
        let thread = std::thread::Builder::new().name("audit".to_owned());
        thread.spawn(move || keep_writing(&weak, files)).map_err(failed)?;
        Ok(Self(log))
    }

    /// Its directory.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.0.settings.directory
    }

    /// The last line that is durable.
    #[must_use]
    pub fn durable(&self) -> AuditAnchor {
        self.0.durable.lock().clone()
    }

    /// Waits until no call and no line is left, which is never while the log cannot be written.
    pub async fn written(&self) {
        // It is never closed.
        let _ = self.0.room.acquire_many(ROOM_BYTES as u32).await;
        // The line that counts missed calls takes no room.
        while self.0.dropped.load(Ordering::Acquire) > 0 {
            tokio::time::sleep(WRITE_INTERVAL).await;
        }
    }

    /// The line of a call that is let in; `None` if it gets none.
    pub(crate) fn begin(
        &self,
        ask: Ask<'_>,
        principal: Option<&Principal>,
        revision: u64,
    ) -> Result<Option<Box<Entry>>, Failure> {
        // After it is let in, a call is refused for who made it only by its password.
        let (level, has_password) = (self.0.level(ask.rule), ask.rule.access == Access::Password);
        if level == Level::None || (level == Level::Denied && !has_password) {
            return Ok(None);
        }
        let entry = self.entry(ask, principal, revision, has_password);
        if entry.is_none() && self.0.settings.blocks {
            let message = "the audit log takes no line now, and no call is served without one \
                           (--audit-full)";
            let retry_after = Duration::from_secs(1).try_into().ok();
            return Err(Failure { retry_after, ..Failure::of(Reason::Overloaded, message) });
        }
        Ok(entry.map(Box::new))
    }

    /// Writes the line of a call that is not let in.
    pub(crate) fn refusal(
        &self,
        ask: Ask<'_>,
        who: Option<&Principal>,
        revision: u64,
        why: &Failure,
    ) {
        if self.0.level(ask.rule) != Level::None
            && let Some(entry) = self.entry(ask, who, revision, true)
        {
            entry.end(why.code, why.reason());
        }
    }

    fn entry(
        &self,
        ask: Ask<'_>,
        principal: Option<&Principal>,
        auth_revision: u64,
        is_of_anyone: bool,
    ) -> Option<Entry> {
        let log = &self.0;
        let (reserve, keys_bytes_max) = match is_of_anyone {
            true => (ROOM_BYTES / 2, REFUSED_KEYS_BYTES_MAX),
            false => (0, KEYS_BYTES_MAX),
        };
        let (mut keys, mut keys_bytes, mut more_keys) = (Vec::new(), 0, None);
        ask.request.needs(&mut |need| {
            if keys_bytes >= keys_bytes_max {
                return *more_keys.get_or_insert(0) += 1;
            }
            let key = match need {
                Need::Key(_, key) => log.shown(key),
                Need::Range(it) => format!("{}..{}", log.shown(&it.start), log.shown(&it.end)),
            };
            if keys.last() != Some(&key) {
                keys_bytes += key.len() + 3;
                keys.push(key);
            }
        });
        let about = ask.request.about().map(|it| it.chars().take(ABOUT_MAX).collect::<String>());
        let bytes = LINE_BYTES + keys.iter().chain(&about).map(|it| it.len() + 32).sum::<usize>();
        let fits = !log.is_failing.load(Ordering::Acquire)
            && log.room.available_permits() >= bytes + reserve;
        let room = fits.then(|| log.room.clone().try_acquire_many_owned(bytes as u32).ok());
        let Some(room) = room.flatten() else {
            log.miss();
            return None;
        };
        let line = Line {
            time: now(),
            node: log.settings.node,
            principal: principal.map(|it| it.name.clone()),
            address: ask.caller.address,
            call: ask.rule.method(),
            keys,
            more_keys,
            about,
            outcome: "",
            request_id: ask.request_id.to_owned(),
            map_epoch: ask.map_epoch,
            auth_revision,
        };
        Some(Entry { log: log.clone(), line, rule: ask.rule, room })
    }
}

impl Shared {
    fn level(&self, rule: &Rule) -> Level {
        self.settings.levels[rule.verb as usize]
    }

    fn shown(&self, key: &[u8]) -> String {
        let hash = || hex::encode(&digest(key)[..16]);
        match key.len() {
            1.. if self.settings.hashes_keys => hash(),
            0..=KEY_BYTES_MAX => key.escape_ascii().to_string(),
            _ => format!("{}…{}", key[..KEY_BYTES_MAX].escape_ascii(), hash()),
        }
    }

    /// Counts a call without a line.
    fn miss(&self) {
        self.metrics.audit_missed.inc();
        self.dropped.fetch_add(1, Ordering::Relaxed);
    }
}

impl Entry {
    pub(crate) fn end(mut self, code: i32, reason: Reason) {
        let is_denied = matches!(reason, Reason::Unauthenticated | Reason::PermissionDenied);
        if self.log.level(self.rule) != Level::All && !is_denied {
            return;
        }
        let is_refusal =
            is_denied || (self.rule.access == Access::Password && reason != Reason::Unspecified);
        if is_refusal && !self.log.refusals.lock().try_take(Instant::now()) {
            return self.log.miss();
        }
        self.line.outcome = match reason {
            Reason::Unspecified => name_of_number(code),
            reason => reason.name(),
        };
        // Strings and numbers are always written.
        let text = escape::controls(serde_json::to_string(&self.line).unwrap_or_default());
        self.log.waiting.lock().push((text, self.room));
    }
}

fn now() -> String {
    humantime::format_rfc3339_micros(SystemTime::now()).to_string()
}

/// Lines that cannot be written are kept, and tried again.
fn keep_writing(log: &Weak<Shared>, mut files: Files) {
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
