//! What a read needs to be authorized again, once its handler has consumed the request.

use std::time::{Duration, Instant};

use quorate_proto::v1::Right;

use crate::needs::{RequiredPermission, RequiredPermissions};
use crate::request::AuthRequest;
use crate::rules::{Access, AccessRule, AuditVerb};

/// How long a check lasts while the auth state is unchanged. Tokens and the auth lease expire
/// without a change.
const CHECK_LIFETIME: Duration = Duration::from_secs(1);

/// The permissions of an admitted request that changes nothing.
pub(crate) struct PendingRead {
    pub rule: &'static AccessRule,
    /// The revision of the auth state at the last check, and the time of that check.
    checked: (u64, Instant),
    keyspace: String,
    serves_unconfirmed: bool,
    /// All keys in one buffer, because a request can have very many.
    key_bytes: Vec<u8>,
    /// The right and the length of each key.
    keys: Vec<(Right, u32)>,
    others: Vec<RequiredPermission<'static>>,
}

impl PendingRead {
    /// Returns `None` for a write, whose caller must learn the outcome.
    pub fn of(auth: AuthRequest<'_>, revision: u64) -> Option<Box<Self>> {
        if !only_reads(auth) {
            return None;
        }
        let (mut key_bytes, mut keys, mut others) = (Vec::new(), Vec::new(), Vec::new());
        auth.request.for_each_permission(&mut |permission| match permission {
            RequiredPermission::Key(right, key) => {
                key_bytes.extend_from_slice(key);
                keys.push((right, key.len() as u32));
            }
            RequiredPermission::Range(grant) => others.push(RequiredPermission::Range(grant)),
            RequiredPermission::Keyspace(usage) => others.push(RequiredPermission::Keyspace(usage)),
            // Only writes have one.
            RequiredPermission::Anchor(_) => {}
        });
        Some(Box::new(Self {
            rule: auth.rule,
            checked: (revision, Instant::now()),
            keyspace: auth.request.keyspace().to_owned(),
            serves_unconfirmed: auth.request.serves_unconfirmed(),
            key_bytes,
            keys,
            others,
        }))
    }

    /// Returns whether a check is due, which the caller must then make.
    pub fn take_due(&mut self, revision: u64) -> bool {
        let (now, (last_revision, last_time)) = (Instant::now(), self.checked);
        let is_due = revision != last_revision || now - last_time >= CHECK_LIFETIME;
        if is_due {
            self.checked = (revision, now);
        }
        is_due
    }
}

/// Whether the method is a read, or the request is a batch or transaction without writes.
fn only_reads(AuthRequest { rule, request, .. }: AuthRequest<'_>) -> bool {
    if (rule.verb, rule.access) != (AuditVerb::Write, Access::Keys) {
        return rule.verb == AuditVerb::Read;
    }
    let (mut reads, mut writes) = (false, false);
    request.for_each_permission(&mut |permission| match permission {
        RequiredPermission::Key(Right::Read, _) => reads = true,
        RequiredPermission::Range(grant) if grant.right() == Right::Read => reads = true,
        _ => writes = true,
    });
    reads && !writes
}

impl RequiredPermissions for PendingRead {
    fn for_each_permission(&self, each: &mut dyn FnMut(RequiredPermission<'_>)) {
        let mut rest = &self.key_bytes[..];
        for &(right, length) in &self.keys {
            let key;
            (key, rest) = rest.split_at(length as usize);
            each(RequiredPermission::Key(right, key));
        }
        for permission in &self.others {
            each(permission.clone());
        }
    }

    fn keyspace(&self) -> &str {
        &self.keyspace
    }

    fn serves_unconfirmed(&self) -> bool {
        self.serves_unconfirmed
    }
}
