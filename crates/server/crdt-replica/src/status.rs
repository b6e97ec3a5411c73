//! Describes the node's journals in its status and its gauges.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_crdt::replica::Phase;
use quorate_proto::v1::{JournalStatus, WriterState};
use quorate_router::node_context::duration;

use crate::context::EventualContext;
use crate::writer::{Host, Writer};

pub(crate) fn journals(ctx: &EventualContext) -> Vec<JournalStatus> {
    ctx.writers().iter().map(|writer| describe(writer)).collect()
}

fn describe(writer: &Writer) -> JournalStatus {
    let status = writer.replica.status();
    let state = match status.phase {
        _ if writer.is_damaged => WriterState::Damaged,
        Phase::Opening => WriterState::Opening,
        Phase::Open => WriterState::Open,
        Phase::HandingOver | Phase::Closed => WriterState::HandingOver,
    };
    let nodes: BTreeSet<_> = writer.replica.ledger().writers.values().map(|it| it.node).collect();
    JournalStatus {
        shard: writer.shard.0,
        replica_id: writer.id,
        state: state.into(),
        bytes: status.bytes,
        unsettled: status.unsettled,
        oldest_age: status.oldest_ms.map(|since_ms| duration(age(&writer.host, since_ms))),
        writer_nodes: nodes.into_iter().collect(),
    }
}

pub(crate) fn update_gauges(ctx: &EventualContext) {
    let (Host { budget, metrics, .. }, writers) = (&*ctx.host, ctx.writers());
    let statuses: Vec<_> = writers.iter().map(|writer| writer.replica.status()).collect();
    let led: Vec<_> =
        writers.iter().filter(|it| it.leads()).map(|it| it.replica.ledger()).collect();
    let handovers = statuses.iter().filter(|status| status.phase == Phase::HandingOver).count();
    let counts = &metrics.counts;
    for (gauge, value) in [
        (&counts.journal_bytes, budget.used()),
        (&counts.journal_limit_bytes, budget.limit),
        (&counts.journal_unsettled, statuses.iter().map(|status| status.unsettled).sum()),
        (&counts.journal_handovers, handovers as u64),
        (&counts.crdt_origins, led.iter().map(|it| it.frontier.dots().count() as u64).sum()),
        (&counts.escrow_overspends, led.iter().map(|ledger| ledger.overspent).sum()),
    ] {
        gauge.set(value.try_into().unwrap_or(i64::MAX));
    }
    let oldest = statuses.iter().filter_map(|status| status.oldest_ms).min();
    metrics.oldest_unsettled.set(oldest.map_or(0.0, |ms| age(&ctx.host, ms).as_secs_f64()));
}

fn age(host: &Host, since_ms: u64) -> Duration {
    Duration::from_millis(host.now_ms().saturating_sub(since_ms))
}
