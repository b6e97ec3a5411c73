//! Listings of keys, merged from the shards of a keyspace.

use std::sync::Arc;

use futures::future::try_join_all;
use prost::Message;
use quorate_crdt::calm::Operation;
use quorate_crdt::replica::Observed;
use quorate_proto::limits::{CRDT_PAGE_BYTES, CRDT_PAGE_DEFAULT};
use quorate_proto::v1::{
    ClusterMap, Failure, ListKeysRequest, ListKeysResponse, MapKeyspace, Reason, Receipt,
};
use quorate_raft::GroupId;
use quorate_router::context::RequestContext;
use quorate_router::keyspace;
use quorate_router::validate::invalid;

use super::local::Local;
use super::route::route;
use super::target::{Target, schema_of};
use crate::service::CrdtReplicaService;

/// The number of shards that are read at once. A listing holds a page of each, and the merged page.
const SHARDS_IN_FLIGHT: usize = 4;

/// Lists one page of keys in byte order.
///
/// # Errors
/// The request is invalid, or a shard cannot be read.
pub async fn list_keys(
    service: &CrdtReplicaService,
    context: &RequestContext,
    mut request: ListKeysRequest,
) -> Result<ListKeysResponse, Failure> {
    quorate_crdt::check_list(&request)?;
    let ctx = service.ctx()?;
    let (map, schema, shards) =
        keyspace::query(&ctx.node_ctx, context, &request.keyspace, |map, keyspace| {
            Ok((map.clone(), schema_of(keyspace)?, shards_of(map.proto(), keyspace, &request)?))
        })
        .await?;
    let limit = if request.limit == 0 { CRDT_PAGE_DEFAULT } else { request.limit as usize };
    let mut merged = ListKeysResponse { crdt_type: schema.crdt_type.into(), ..Default::default() };
    for batch in shards.chunks(SHARDS_IN_FLIGHT) {
        let mut pages = Vec::new();
        for &shard in batch {
            let target = Target { ctx, context, map: map.clone(), schema, shard: GroupId(shard) };
            pages.push(list_shard(target, Arc::new(ListKeysRequest { shard, ..request.clone() })));
        }
        for page in try_join_all(pages).await? {
            merge(&mut merged, page, limit);
        }
        // The remaining shards need not read what cannot be on this page.
        if !merged.next_start.is_empty() {
            request.end = merged.next_start.clone();
        }
    }
    Ok(merged)
}

/// The ids of the shards that a listing covers.
pub(super) fn shards_of(
    map: &ClusterMap,
    keyspace: &MapKeyspace,
    request: &ListKeysRequest,
) -> Result<Vec<u64>, Failure> {
    let (shards, only) = (map.shards_in(keyspace.id), request.shard);
    if only != 0 && shards.iter().all(|shard| shard.id != only) {
        let message = format!("the keyspace \"{}\" has no shard {only}", keyspace.name);
        return Err(invalid(Reason::BadRequest, "shard", message));
    }
    (shards.iter().filter(|shard| only == 0 || shard.id == only))
        .filter(|shard| shard.end.is_empty() || request.start < shard.end)
        .filter(|shard| request.end.is_empty() || shard.start < request.end)
        .map(|shard| keyspace::check_created(shard).map(|()| shard.id))
        .collect()
}

async fn list_shard(
    target: Target<'_>,
    request: Arc<ListKeysRequest>,
) -> Result<ListKeysResponse, Failure> {
    let required = target.decode_seen(&request.seen)?;
    route(&target, &*request, &required, |local| serve(local, request.clone())).await
}

async fn serve(
    local: Local<'_>,
    request: Arc<ListKeysRequest>,
) -> Result<ListKeysResponse, Failure> {
    let (target, operation) =
        (local.target, Operation::read(request.reads.as_ref(), request.exact));
    let coordination = target.choose_path(operation, false);
    let receipt = local.gather(coordination, request.reads).await?;
    let Observed { value: (values, next_start), seen, unsettled } =
        local.query(move |view| view.list(&request)).await?;
    Ok(ListKeysResponse {
        crdt_type: target.schema.crdt_type.into(),
        values,
        next_start,
        receipts: vec![Receipt { unsettled, ..receipt }],
        seen: vec![target.encode_seen(&seen)],
    })
}

/// Adds a shard's page. The result ends where the first incomplete page ends, or at the limits.
fn merge(merged: &mut ListKeysResponse, page: ListKeysResponse, limit: usize) {
    let ListKeysResponse { values, next_start, receipts, seen, .. } = merged;
    receipts.extend(page.receipts);
    seen.extend(page.seen);
    if !page.next_start.is_empty() && (next_start.is_empty() || page.next_start < *next_start) {
        *next_start = page.next_start;
    }
    values.extend(page.values);
    values.retain(|value| next_start.is_empty() || value.key < *next_start);
    values.sort_by(|a, b| a.key.cmp(&b.key));

    let (mut kept, mut bytes) = (0, 0);
    while kept < limit.min(values.len()) && bytes < CRDT_PAGE_BYTES {
        bytes += values[kept].encoded_len();
        kept += 1;
    }
    if let Some(first_dropped) = values.drain(kept..).next() {
        *next_start = first_dropped.key;
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1::{CrdtEntry, CrdtValue};

    use super::*;

    /// Merges pages that are written as one letter per key, a bar, and the next start.
    fn merged(pages: [&str; 2], limit: usize, value_bytes: usize) -> String {
        let entry = CrdtEntry { values: vec![vec![0; value_bytes].into()], ..Default::default() };
        let template = CrdtValue { entries: vec![entry], ..Default::default() };
        let mut merged = ListKeysResponse::default();
        for (keys, next) in pages.iter().filter_map(|page| page.split_once('|')) {
            let value = |key| CrdtValue { key: vec![key].into(), ..template.clone() };
            let (values, next_start) = (keys.bytes().map(value).collect(), next.to_owned().into());
            merge(
                &mut merged,
                ListKeysResponse { values, next_start, ..Default::default() },
                limit,
            );
        }
        let keys: String = merged.values.iter().map(|value| char::from(value.key[0])).collect();
        format!("{keys}|{}", merged.next_start.escape_ascii())
    }

    #[test]
    fn a_merged_page_skips_no_key_and_keeps_its_limits() {
        assert_eq!(merged(["ac|", "bd|"], 4, 0), "abcd|");
        assert_eq!(merged(["ac|", "bd|"], 3, 0), "abc|d");
        assert_eq!(merged(["a|c", "bd|e"], 9, 0), "ab|c");
        assert_eq!(merged(["bd|", "|c"], 9, 0), "b|c");
        assert_eq!(merged(["ac|", "bd|"], 9, CRDT_PAGE_BYTES / 2), "ab|c");
    }
}
