//! The permissions of the Backup service.
//!
//! Even an idle mirror takes cuts and records checkpoints several times a second, so the audit log
//! counts those as reads. An import is one write, whatever its number of rows.

use quorate_proto::keyspace::STANDBY_HOLD;
use quorate_proto::v1::{self as wire, Grant, KeyspaceMode, KeyspaceVersion, Right};

use super::{RequiredPermission, RequiredPermissions, list};
use crate::rules::AuditVerb;

fn write_all(keyspace: &str) -> RequiredPermission<'static> {
    RequiredPermission::Range(Grant::of(Right::Write).in_keyspace(keyspace))
}

fn name_of(keyspace: Option<&KeyspaceVersion>) -> &str {
    keyspace.map_or("", |it| &it.name)
}

fn names<'a>(keyspaces: impl Iterator<Item = &'a KeyspaceVersion>) -> String {
    list(&keyspaces.map(|it| it.name.clone()).collect::<Vec<_>>())
}

impl RequiredPermissions for wire::HoldRequest {
    fn for_each_permission(&self, each: &mut dyn FnMut(RequiredPermission<'_>)) {
        // Without this hold, a standby cannot be promoted.
        if self.name == STANDBY_HOLD {
            each(RequiredPermission::Range(Grant::of(Right::Cluster)));
            self.keyspaces.iter().for_each(|name| each(write_all(name)));
        }
    }

    fn audit_description(&self) -> Option<String> {
        let verb = if self.release { "release" } else { "hold" };
        let backup = if self.backed_up == 0 { "" } else { ", backup complete" };
        let gap = if self.gap.is_some() { ", gap in the backups" } else { "" };
        Some(format!("{verb} {}{backup}{gap}, keyspaces {}", self.name, list(&self.keyspaces)))
    }
}

impl RequiredPermissions for wire::CutKeyspacesRequest {
    fn audit_description(&self) -> Option<String> {
        let kind = if self.strict { "strict" } else { "fresh" };
        Some(format!("{kind}, keyspaces {}", list(&self.keyspaces)))
    }
}

impl RequiredPermissions for wire::ExportCrdtRequest {
    fn keyspace(&self) -> &str {
        &self.keyspace
    }

    fn audit_description(&self) -> Option<String> {
        Some(format!("shard {}", self.shard))
    }
}

impl RequiredPermissions for wire::ExportLeasesRequest {
    fn keyspace(&self) -> &str {
        &self.keyspace
    }
}

impl RequiredPermissions for wire::SetModeRequest {
    fn for_each_permission(&self, each: &mut dyn FnMut(RequiredPermission<'_>)) {
        self.keyspaces.iter().for_each(|it| each(write_all(&it.name)));
    }

    fn audit_description(&self) -> Option<String> {
        let mode = KeyspaceMode::try_from(self.mode).map_or("unknown", KeyspaceMode::name);
        let replace = if self.replace { ", replace" } else { "" };
        let revision = match self.min_revision {
            0 => String::new(),
            revision => format!(", min_revision {revision}"),
        };
        Some(format!("mode {mode}{replace}{revision}, keyspaces {}", names(self.keyspaces.iter())))
    }
}

impl RequiredPermissions for wire::ImportRequest {
    fn keyspace(&self) -> &str {
        name_of(self.keyspace.as_ref())
    }

    fn for_each_permission(&self, each: &mut dyn FnMut(RequiredPermission<'_>)) {
        each(write_all(self.keyspace()));
    }

    fn audit_description(&self) -> Option<String> {
        let rows = self.rows.len() + self.crdt_rows.len();
        Some(match self.leases.len() {
            _ if self.clear => "clear".to_owned(),
            _ if self.clear_leased_keys => "clear leased keys".to_owned(),
            _ if self.clear_leases => "clear leases".to_owned(),
            0 => format!("rows {rows}"),
            leases => format!("rows {rows}, leases {leases}"),
        })
    }
}

impl RequiredPermissions for wire::RecordMirrorRequest {
    fn for_each_permission(&self, each: &mut dyn FnMut(RequiredPermission<'_>)) {
        self.checkpoints.iter().for_each(|it| each(write_all(name_of(it.keyspace.as_ref()))));
        self.omissions.iter().for_each(|it| each(write_all(name_of(it.keyspace.as_ref()))));
    }

    fn audit_verb(&self) -> Option<AuditVerb> {
        let is_routine =
            self.omissions.is_empty() && self.checkpoints.iter().all(|it| it.switchover_time == 0);
        is_routine.then_some(AuditVerb::Read)
    }

    fn audit_description(&self) -> Option<String> {
        let checkpoints = self.checkpoints.iter().flat_map(|it| &it.keyspace);
        let all = checkpoints.chain(self.omissions.iter().flat_map(|it| &it.keyspace));
        let omissions = if self.omissions.is_empty() { "" } else { "omissions, " };
        Some(format!("{omissions}keyspaces {}", names(all)))
    }
}

impl RequiredPermissions for wire::ListMirrorsRequest {}
