//! Validation of a scan request and its page token.

use std::sync::Arc;

use bytes::Bytes;
use quorate_proto::limits::{KEY_BYTES_MAX, SCAN_ROWS_MAX};
use quorate_proto::v1::{Failure, Grant, ReadOptions, Reason, ScanRequest, TxnRange};
use quorate_storage::{RowKind, ScanRange};

use super::page_token::{PageToken, TokenOrigin};
use crate::context::RequestContext;
use crate::cut::{self, CutScope};
use crate::history_mark;
use crate::node_context::NodeContext;
use crate::read::Consistency;

/// A validated scan and its position.
#[derive(Clone, Debug)]
pub struct ScanPlan {
    /// The keys that remain to be scanned.
    pub range: ScanRange,
    pub(crate) reverse: bool,
    pub(crate) keys_only: bool,
    pub(crate) count_only: bool,
    /// The rows remaining over all pages; `u64::MAX` if unlimited.
    pub(crate) rows_left: u64,
    /// The maximum rows in this page; `u64::MAX` if only time limits it.
    pub page_rows: u64,
    /// The token for the next page.
    pub token: PageToken,
}

impl ScanPlan {
    /// Validates a request, and resumes from its page token if it has one.
    pub fn of(
        node_ctx: &NodeContext,
        keyspace: u32,
        request: &ScanRequest,
    ) -> Result<Self, Failure> {
        let bad = |message: &str| Err(Failure::of(Reason::BadRequest, message));
        let bounded = !request.start.is_empty() || !request.end.is_empty();
        if !request.prefix.is_empty() && bounded {
            return bad("a scan takes a prefix, or start and end, not both");
        }
        let Grant { start, end, .. } = quorate_auth::scan_range(request);
        let end = (!end.is_empty()).then_some(end);
        let mut range = ScanRange { kind: RowKind::User, keyspace, start, end };
        if range.end.as_ref().is_some_and(|end| *end <= range.start) {
            return bad("invalid scan range: start must be less than end, even for a reverse scan");
        }
        let mut token = PageToken::first(origin(node_ctx), keyspace, request);
        let mut rows_left = if request.limit == 0 { u64::MAX } else { request.limit };
        if !request.page_token.is_empty() {
            let bad = |message: String| Failure {
                field: "page_token".to_owned(),
                ..Failure::of(Reason::BadPageToken, message)
            };
            token = token.resume(&request.page_token).map_err(bad)?;
            history_mark::check(node_ctx, token.history_mark).map_err(|it| bad(it.message))?;
            rows_left = token.rows_left;
            // Tokens can be forged, and permissions were checked only for the requested range.
            match &token.last_key {
                last if last.is_empty() => {}
                last if *last < range.start
                    || range.end.as_ref().is_some_and(|end| last >= end) =>
                {
                    return Err(bad("the page token is outside the range of the scan".to_owned()));
                }
                last if request.reverse => range.end = Some(last.clone()),
                last => range.start = after_key(last),
            }
        }
        // The bounds are sent to every remote shard. Further bytes change no comparison with a key;
        // the end keeps one more, so that it stays after the start.
        range.start.truncate(KEY_BYTES_MAX + 1);
        range.end.iter_mut().for_each(|end| end.truncate(KEY_BYTES_MAX + 2));
        token.map_epoch = node_ctx.map.epoch();
        token.history_mark = token.history_mark.max(node_ctx.map.history_mark());
        Ok(ScanPlan {
            range,
            reverse: request.reverse,
            keys_only: request.keys_only || request.count_only,
            count_only: request.count_only,
            rows_left,
            page_rows: match request.page_size {
                // A count sends no rows, so by default only time limits it.
                0 if request.count_only => u64::MAX,
                0 => SCAN_ROWS_MAX,
                rows => rows.min(SCAN_ROWS_MAX),
            },
            token,
        })
    }

    /// Validates the read options. All pages of a snapshot scan get the cut of the first.
    pub(super) async fn fix_level(
        &mut self,
        node_ctx: &Arc<NodeContext>,
        context: &RequestContext,
        options: &mut Option<ReadOptions>,
    ) -> Result<Consistency, Failure> {
        if self.token.at != 0 {
            history_mark::confirm(node_ctx, context, self.token.history_mark).await?;
        }
        if let Some(options) = options {
            options.at = self.token.at;
            // A scan that has begun outlasts the promotion of its standby.
            if options.at != 0 && options.history_mark == 0 && !self.token.last_key.is_empty() {
                options.history_mark = self.token.history_mark;
            }
        }
        let ScanRange { keyspace, start, end, .. } = self.range.clone();
        let range = TxnRange { start, end: end.unwrap_or_default() };
        let scope = CutScope::Scan(&range);
        let level = cut::fix_level(node_ctx, context, keyspace, scope, options).await?;
        self.token.at = options.as_ref().map_or(0, |options| options.at);
        Ok(level)
    }
}

/// This node's cluster and history ids. Their length is validated when they are created.
fn origin(node_ctx: &NodeContext) -> TokenOrigin {
    let history = node_ctx.map.get().map(|map| map.proto().history.clone());
    let id = |bytes: &[u8]| bytes.try_into().unwrap_or_default();
    TokenOrigin { cluster_id: id(&node_ctx.cluster_id), history: id(&history.unwrap_or_default()) }
}

/// The first key after this one.
fn after_key(key: &[u8]) -> Bytes {
    let mut next = key.to_vec();
    next.push(0);
    next.into()
}
