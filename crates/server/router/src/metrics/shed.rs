//! The limits that refuse requests, as metrics and the node's status show them.

use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use quorate_metrics::registered;
use tokio::time::Instant;

/// How long the status shows a limit after its last refusal. Clients retry sooner than that.
const SHOWN_FOR: Duration = Duration::from_secs(15);

macro_rules! reasons {
    ($($name:ident $label:literal, $cause:literal, $setting:literal;)+) => {
        /// The limit that has refused a request.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum ShedReason {
            $(#[doc = concat!("Refused because ", $cause, ".")] $name,)+
        }

        /// The label, the cause and the setting of each [`ShedReason`].
        const REASONS: &[[&str; 3]] = &[$([$label, $cause, $setting],)+];
    };
}

reasons! {
    Bodies "bodies", "unfinished requests and unread responses fill their memory", "--memory";
    Calls "calls", "too many requests are in flight", "--memory";
    Connections "connections", "a gRPC or etcd listener is full", "--max-connections";
    Contention "contention", "too many transactions wait for the same keys", "none";
    Deadline "deadline", "the deadlines of writes pass before they are proposed", "none";
    Delta "delta", "checkpoints are falling behind", "--memory";
    Disk "disk", "the reserve of the disk is in use", "none";
    Exports "exports", "too many CRDT exports are in progress", "none";
    HttpConnections "http connections", "the HTTP listener is full", "--max-http-connections";
    OpenFiles "open files", "connections use up the open files", "ulimit -n";
    PeerConnections "peer connections", "the peer listener is full", "none";
    Proposals "proposals", "the proposal queue is full", "--memory";
    Reads "reads", "the read queue is full", "--memory";
    RemoteScans "scans elsewhere", "too many scans read from other nodes", "none";
    ScanPins "scan pins", "a shard has too many scans", "none";
    ScanThreads "scan threads", "all scan threads are busy", "none";
    Streams "streams", "a connection has too many streams", "--max-calls-per-connection";
    Uncommitted "uncommitted", "a shard has too many uncommitted entries", "none";
    UserLimit "user limit", "a user has reached its limit", "kvctl user limit";
    Watches "watches", "there are too many watches", "--max-watches";
}

/// The refusals of each [`ShedReason`].
pub struct ShedCounts {
    /// The number of refusals, and the time of the last.
    by_reason: Vec<(Counter, Mutex<Option<Instant>>)>,
}

impl ShedCounts {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let help = "Requests refused to protect the node, by reason";
        let shed: Family<_, Counter> = registered(registry, "shed", help, Family::default());
        let help = "Always 1; names the setting of each reason for refusing requests";
        let settings: Family<_, Gauge> =
            registered(registry, "shed_setting", help, Family::default());
        // Every series is exported from the start, or `rate()` would miss its first increment.
        let by_reason = REASONS.iter().map(|[reason, _, setting]| {
            settings.get_or_create(&[("reason", *reason), ("setting", *setting)]).set(1);
            (shed.get_or_create_owned(&[("reason", *reason)]), Mutex::default())
        });
        let counts = Self { by_reason: by_reason.collect() };
        let help =
            "Requests and responses rejected because the memory budget for bodies was exhausted";
        registered(registry, "bodies_refused", help, counts.counter(ShedReason::Bodies).clone());
        counts
    }

    /// Counts a refusal.
    pub fn record(&self, reason: ShedReason) {
        self.counter(reason).inc();
        *self.by_reason[reason as usize].1.lock() = Some(Instant::now());
    }

    /// Returns the counter of a reason.
    #[must_use]
    pub fn counter(&self, reason: ShedReason) -> &Counter {
        &self.by_reason[reason as usize].0
    }

    /// Describes the limits that have recently refused a request. The status has the disk's state
    /// already.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let recent = REASONS.iter().zip(&self.by_reason);
        let recent =
            recent.filter(|(_, it)| it.1.lock().is_some_and(|at| at.elapsed() < SHOWN_FOR));
        let describe = |[_, cause, setting]: &[&str; 3]| match *setting {
            "none" => format!("refuses requests because {cause}; this limit has no setting"),
            _ => format!("refuses requests because {cause} ({setting})"),
        };
        recent.filter(|(it, _)| it[0] != "disk").map(|(reason, _)| describe(reason)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_limit_is_shown_while_it_refuses_requests() {
        let shed = ShedCounts::register(&mut Registry::default());
        shed.record(ShedReason::Watches);
        let warning = "refuses requests because there are too many watches (--max-watches)";
        assert_eq!(shed.warnings(), [warning]);
        tokio::time::advance(SHOWN_FOR).await;
        assert!(shed.warnings().is_empty() && shed.counter(ShedReason::Watches).get() == 1);
    }
}
