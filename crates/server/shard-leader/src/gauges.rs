//! Samples the gauges of transactions, log time and the change history.

use quorate_router::led::LedShard;
use quorate_router::node_context::NodeContext;
use quorate_router::time;
use std::sync::Arc;

use crate::listing::intent_age_ms;
use crate::metrics::DataMetrics;

pub(crate) fn update(node_ctx: &Arc<NodeContext>, metrics: &DataMetrics) {
    let shards = node_ctx.engine.shards().all();
    let leaders: Vec<_> = shards.keys().filter_map(|it| LedShard::find(node_ctx, *it)).collect();
    let led: Vec<_> = leaders.iter().map(|it| it.shard.watermark()).collect();
    let now_ms = node_ctx.clocks.median_ms(node_ctx.clock.moment());
    let ceiling_ms = time::ceiling(node_ctx).millis();

    let counts = &metrics.counts;
    counts.txn_prepared.set(led.iter().map(|it| it.intents.len() as i64).sum());
    counts.txn_decisions.set(led.iter().map(|it| it.decisions.len() as i64).sum());
    let waiters = shards.keys().map(|group| node_ctx.waits.waiters(*group).len() as i64);
    counts.txn_waiters.set(waiters.sum());

    let holders = led.iter().flat_map(|it| it.intents.iter());
    metrics.oldest_intent.set(max_seconds(holders.map(|it| intent_age_ms(it, now_ms))));
    let lags = led.iter().map(|it| it.log_time.millis() - it.resolved_time(b"", b"").millis());
    metrics.resolved_lag.set(max_seconds(lags));
    let ahead = led.iter().map(|it| it.log_time.millis().saturating_sub(ceiling_ms));
    metrics.time_ahead.set(max_seconds(ahead));

    // Even an empty history has a row for its settings.
    let retaining = leaders.iter().zip(&led).filter(|(_, it)| it.history.oldest.is_some());
    let statuses = retaining.map(|(it, _)| it.shard.reader.status());
    counts.history_bytes.set(statuses.map(|it| it.counts.history_bytes as i64).sum());
    let oldest = led.iter().filter_map(|it| it.history.oldest);
    metrics.history_oldest.set(max_seconds(oldest.map(|it| now_ms.saturating_sub(it.millis()))));
}

/// Returns the longest of the durations, or 0 if there is none.
pub(crate) fn max_seconds(millis: impl Iterator<Item = u64>) -> f64 {
    millis.max().unwrap_or(0) as f64 / 1_000.0
}
