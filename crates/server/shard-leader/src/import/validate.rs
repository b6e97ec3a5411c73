//! Checks an import before any of its rows is written.

use prost::Message;
use quorate_proto::grant::ShownKey;
use quorate_proto::limits::{
    IMPORT_ROWS_MAX, MIN_REVISION_MAX, REQUEST_BYTES_MAX, VALUE_BYTES_CEILING,
};
use quorate_proto::raft::v1::ImportBatch;
use quorate_proto::v1::{
    Failure, ImportRequest, ImportRow, KeyspaceMode, KeyspaceVersion, LeaseRow, MapKeyspace, Reason,
};
use quorate_router::validate::{check_key, invalid, over_limit};
use quorate_state_machine::check_crdt_import;

/// Checks what does not depend on the map. Returns the keyspace, and all rows in one sorted batch.
pub(super) fn request(request: ImportRequest) -> Result<(KeyspaceVersion, ImportBatch), Failure> {
    let ImportRequest {
        keyspace,
        round,
        mut rows,
        crdt_rows,
        clear,
        leases,
        clear_leases,
        clear_leased_keys,
        ..
    } = request;
    let keyspace = keyspace.ok_or_else(|| bad("keyspace", "an import needs a keyspace"))?;
    if round == 0 {
        return Err(bad("round", "the rounds of an import start at 1"));
    }
    let count = rows.len() + crdt_rows.len() + leases.len();
    if (clear || clear_leases || clear_leased_keys) && count > 0 {
        return Err(bad("clear", "an import that clears the keyspace takes no rows"));
    }
    at_most(count, IMPORT_ROWS_MAX, "rows")?;
    for (at, row) in rows.iter().enumerate() {
        check_row(row).map_err(|failure| Failure {
            field: format!("rows[{at}].{}", failure.field),
            message: format!("the row of key {}: {}", ShownKey(&row.key), failure.message),
            ..failure
        })?;
    }
    if let Some(LeaseRow { id, .. }) = leases.iter().find(|it| !it.is_valid()) {
        let message = format!(
            "lease {id} needs a positive id, a ttl from 1 to {} ms and not below remaining, and \
             an owner_tag of 0 or 16 bytes",
            LeaseRow::TTL_MS_MAX
        );
        return Err(bad("leases", &message));
    }
    let sizes = rows.iter().map(|row| row.key.len() + row.value.len());
    let bytes = sizes.chain(crdt_rows.iter().map(Message::encoded_len)).sum();
    at_most(bytes, REQUEST_BYTES_MAX, "bytes")?;
    rows.sort_by(|a, b| a.key.cmp(&b.key));
    if let Some(pair) = rows.windows(2).find(|pair| pair[0].key == pair[1].key) {
        return Err(bad("rows", &format!("the key {} is in two rows", ShownKey(&pair[0].key))));
    }
    let mode_epoch = keyspace.mode_epoch;
    Ok((
        keyspace,
        ImportBatch {
            mode_epoch,
            round,
            rows,
            crdt_rows,
            clear,
            crdt_type: 0,
            leases,
            clear_leases,
            clear_leased_keys,
        },
    ))
}

/// Checks that a keyspace is the expected one, and accepts the batch.
pub(super) fn target(
    keyspace: &MapKeyspace,
    expected: &KeyspaceVersion,
    batch: &ImportBatch,
) -> Result<(), Failure> {
    version(keyspace, expected.id, expected.mode_epoch)?;
    let (name, mode) = (&keyspace.name, keyspace.mode());
    if !mode.accepts_imports() || batch.clear && mode != KeyspaceMode::Restoring {
        let needs = match batch.clear {
            true => "clearing it needs restoring mode",
            false => "an import needs standby, promoting or restoring mode",
        };
        let message = format!("the keyspace \"{name}\" is in {} mode, but {needs}", mode.name());
        return Err(Failure::of(Reason::WrongMode, message));
    }
    let can_keep = |row: &ImportRow| {
        keyspace.etcd
            && mode == KeyspaceMode::Restoring
            && (1..=row.revision).contains(&row.create_revision)
            && row.revision <= keyspace.min_revision
    };
    if let Some(row) = batch.rows.iter().find(|row| row.revision != 0 && !can_keep(row)) {
        let message = format!(
            "the key {} can keep its revision only in an etcd keyspace in restoring mode, and only \
             from its create_revision to the keyspace's min_revision",
            ShownKey(&row.key)
        );
        return Err(bad("rows", &message));
    }
    let has_leases = !batch.leases.is_empty() || batch.rows.iter().any(|row| row.lease_id != 0);
    if has_leases && !keyspace.can_have_leases() {
        let message = format!("leases need a plain hash or range keyspace, unlike \"{name}\"");
        return Err(invalid(Reason::WrongKind, "leases", message));
    }
    let (field, kind) = match keyspace.is_crdt() {
        true if batch.rows.is_empty() => {
            return check_crdt_import(keyspace.crdt_type(), &batch.crdt_rows);
        }
        false if batch.crdt_rows.is_empty() => return Ok(()),
        true => ("rows", "a CRDT type, so it takes crdt_rows"),
        false => ("crdt_rows", "plain values, so it takes no crdt_rows"),
    };
    Err(invalid(Reason::WrongKind, field, format!("the keyspace \"{name}\" has {kind}")))
}

pub(super) fn version(keyspace: &MapKeyspace, id: u32, mode_epoch: u64) -> Result<(), Failure> {
    let change = if keyspace.id != id {
        format!("has id {}, not {id}; it was dropped and created again", keyspace.id)
    } else if keyspace.mode_epoch != mode_epoch {
        format!(
            "is in {} mode at mode epoch {}, not {mode_epoch}; check for another restore, mirror \
             or promotion",
            keyspace.mode().name(),
            keyspace.mode_epoch
        )
    } else {
        return Ok(());
    };
    Err(Failure::of(Reason::WrongMode, format!("the keyspace \"{}\" {change}", keyspace.name)))
}

fn check_row(row: &ImportRow) -> Result<(), Failure> {
    check_key("key", &row.key)?;
    if row.overwrites > MIN_REVISION_MAX {
        return Err(bad("overwrites", &format!("the limit on overwrites is {MIN_REVISION_MAX}")));
    }
    if row.deleted && (!row.value.is_empty() || row.expires_at_ms != 0) {
        return Err(bad("deleted", "a deleted key has no value and no deadline"));
    }
    // `--max-value-size` does not apply: another cluster or the etcd API has accepted the value.
    let (size, limit) = (row.value.len(), VALUE_BYTES_CEILING);
    if size > limit {
        let message = format!("value is {size} bytes long; the limit is {limit} bytes");
        return Err(over_limit(Reason::BadValue, "value", message, limit));
    }
    Ok(())
}

fn at_most(count: usize, limit: usize, what: &str) -> Result<(), Failure> {
    if count <= limit {
        return Ok(());
    }
    let message = format!("the import has {count} {what}; the limit is {limit}, so split it");
    Err(over_limit(Reason::TooLarge, "rows", message, limit))
}

fn bad(field: &str, message: &str) -> Failure {
    invalid(Reason::BadRequest, field, message)
}
