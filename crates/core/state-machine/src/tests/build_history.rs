//! Builders of the commands for change history and leases.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_proto::raft::v1::{
    Command, HistorySettings, LeaseChange, LeaseClaim, LeaseGrant, Tick, TrimHistory,
};
use quorate_proto::v1::{BatchOperation, txn_operation::Kind};
use quorate_storage::RowKind;

use super::build::Shard;
use super::build_txn::{bytes, program, sets, txn};
use crate::leases::LeaseResponse;
use crate::{CommandResponse, LogTime, Record, RowView, StoredRecord, command};

/// Leases whose homes are before and after the key `m`.
pub const LOW: u64 = 1;
pub const HIGH: u64 = (b'x' as u64) << 56;

pub const TTL_MS: u64 = 1_000;

pub fn record(recording: bool, map_epoch: u64) -> Command {
    let settings =
        Some(HistorySettings { recording, map_epoch, backdate: false, ..Default::default() });
    command::tick(Tick { settings, ..Tick::default() }, 0)
}

pub fn trim(up_to: LogTime, free_bytes: u64) -> Command {
    let trim = Some(TrimHistory { up_to: up_to.0, free_bytes, keep_after: 0 });
    command::tick(Tick { trim, ..Tick::default() }, 0)
}

pub fn separate(keys: &[&str]) -> Command {
    let separate = keys.iter().map(|key| bytes(key)).collect();
    command::tick(Tick { separate, ..Tick::default() }, 0)
}

/// Returns the command as a leader proposes it at cluster version 6.
pub fn at_version_6(command: Command) -> Command {
    at_version(6, command)
}

pub fn at_version(version: u32, mut command: Command) -> Command {
    command::upgrade_to(&mut command, version);
    command
}

/// Grants a lease to `ann`.
pub fn grant(id: u64, clock_ms: u64) -> Command {
    let grant = vec![LeaseGrant { id, ttl_ms: TTL_MS, owner: "ann".into() }];
    command::lease(LeaseChange { grant, ..Default::default() }, clock_ms)
}

pub fn renew(id: u64, caller: &str, clock_ms: u64) -> Command {
    let renew = vec![LeaseClaim { id, caller: bytes(caller) }];
    command::lease(LeaseChange { renew, ..Default::default() }, clock_ms)
}

pub fn revoke(id: u64, caller: &str) -> Command {
    let revoke = vec![LeaseClaim { id, caller: bytes(caller) }];
    command::lease(LeaseChange { revoke, ..Default::default() }, 0)
}

pub fn expire_lease(id: u64, clock_ms: u64) -> Command {
    command::lease(LeaseChange { expire: vec![id], ..Default::default() }, clock_ms)
}

pub fn detach(id: u64) -> Command {
    command::lease(LeaseChange { detach: vec![id], ..Default::default() }, 0)
}

pub fn leased(step: Kind, lease_id: u64) -> Kind {
    let Kind::Key(operation) = step else { panic!("{step:?}") };
    Kind::Key(BatchOperation { lease_id, ..operation })
}

pub fn attach(key: &str, id: u64) -> Command {
    txn(&program([leased(sets(key, "1"), id)]))
}

impl Shard {
    #[track_caller]
    pub fn leases(&mut self, command: Command) -> LeaseResponse {
        match self.run(command) {
            CommandResponse::Leases(response) => *response,
            other => panic!("{other:?}"),
        }
    }

    pub fn records(&self) -> BTreeMap<Bytes, Record> {
        let rows = self.rows.of_kind(RowKind::User).map(Result::unwrap);
        rows.map(|(key, row)| {
            (key.key().to_vec().into(), self.load(key.key(), Record::decode(row).unwrap()))
        })
        .collect()
    }

    pub fn load(&self, key: &[u8], record: StoredRecord) -> Record {
        let keyspace = self.machine.ownership().unwrap().span.keyspace();
        record.load(keyspace, key, |it| self.rows.row(it)).unwrap()
    }

    pub fn count(&self, kind: RowKind) -> usize {
        self.rows.of_kind(kind).count()
    }
}
