//! Responses as tuples, in the field order of the classes in `quorate._types`.

use bytes::Bytes;
use quorate_client::api::{ChangeCause, GetResponse, LockHolder, ScanRow, WatchResponse};

pub type Entry = (Bytes, Bytes, u64, u64, u64, Option<f64>, Option<u64>);
type Event = (Bytes, Option<Bytes>, u64, u64, &'static str, Option<Bytes>);

pub fn entry(row: ScanRow) -> Entry {
    let expires_at = (row.expires_at_ms != 0).then(|| row.expires_at_ms as f64 / 1000.0);
    let lease_id = (row.lease_id != 0).then_some(row.lease_id);
    (row.key, row.value, row.revision, row.create_revision, row.log_time, expires_at, lease_id)
}

pub fn found(key: Bytes, response: GetResponse) -> Option<Entry> {
    let row = ScanRow {
        key,
        value: response.value,
        revision: response.revision,
        create_revision: response.create_revision,
        log_time: response.log_time,
        expires_at_ms: response.expires_at_ms,
        lease_id: response.lease_id,
        ..ScanRow::default()
    };
    response.found.then(|| entry(row))
}

pub fn batch(response: WatchResponse) -> (Vec<Event>, u64, Bytes) {
    let events = response.events.into_iter().map(|event| {
        let cause = match event.cause() {
            ChangeCause::Ttl => "ttl",
            ChangeCause::Lease => "lease",
            ChangeCause::Write | ChangeCause::Unspecified => "write",
        };
        let row = event.row.unwrap_or_default();
        let value = (!event.deleted).then_some(row.value);
        (row.key, value, row.revision, row.log_time, cause, event.previous.map(|it| it.value))
    });
    (events.collect(), response.progress, response.resume_token)
}

pub fn holder(holder: LockHolder) -> (Bytes, u64, u64) {
    (holder.value, holder.fence, holder.lease_id)
}
