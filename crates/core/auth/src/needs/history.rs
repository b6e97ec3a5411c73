//! The permissions of cuts and watches.

use quorate_proto::v1::{CutRequest, Right, WatchRequest};

use super::{KeyspaceUse, RequiredPermission, RequiredPermissions, range_grant};
use crate::rules::AuditVerb;

impl RequiredPermissions for CutRequest {
    fn keyspace(&self) -> &str {
        &self.keyspace
    }

    fn for_each_permission(&self, each: &mut dyn FnMut(RequiredPermission<'_>)) {
        let usage = if self.strict { KeyspaceUse::StrictCut } else { KeyspaceUse::Cut };
        each(RequiredPermission::Keyspace(usage));
    }

    fn audit_verb(&self) -> Option<AuditVerb> {
        self.strict.then_some(AuditVerb::Admin)
    }

    fn audit_description(&self) -> Option<String> {
        self.strict.then(|| "strict".to_owned())
    }
}

/// Events contain values, so a watch also reads. A resume token never widens the range.
impl RequiredPermissions for WatchRequest {
    fn keyspace(&self) -> &str {
        &self.keyspace
    }

    fn for_each_permission(&self, each: &mut dyn FnMut(RequiredPermission<'_>)) {
        for right in [Right::Watch, Right::Read] {
            each(if self.key.is_empty() {
                let range = range_grant(right, &self.prefix, &self.start, &self.end);
                RequiredPermission::Range(range.in_keyspace(&self.keyspace))
            } else {
                RequiredPermission::Key(right, &self.key)
            });
        }
    }

    fn is_long_lived(&self) -> bool {
        true
    }
}
