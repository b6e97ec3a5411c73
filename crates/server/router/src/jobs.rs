//! Logs and counts the failures of the background jobs of shard leaders.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use quorate_proto::v1::Failure;
use quorate_raft::GroupId;
use tokio::time::Instant;
use tracing::warn;

/// Jobs are retried several times a second, in every shard. One cause is logged this often.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Work that the leader of a shard does without a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Job {
    /// Deletes keys whose TTL has ended.
    KeyExpiry,
    /// Applies a keyspace's mode and recording, and trims the change history.
    Retention,
    /// Ends leases whose deadline has passed.
    LeaseExpiry,
    /// Times and ends leases whose deadline a wrong clock has set.
    LeaseTimers,
    /// Deletes the keys of leases that have ended.
    LeaseCleanup,
    /// Delivers the outcomes of transactions, and resolves abandoned intents.
    TxnRecovery,
    /// Settles, seals and erases CRDT keys, and closes lost writers.
    CrdtSettling,
    /// Moves large values that were written below cluster version 6 to rows of their own.
    ValueSeparation,
    /// Removes the expired idempotency keys that writes have not removed.
    IdempotencyExpiry,
}

impl Job {
    /// The values of the label `task`, in the order of the variants. Prometheus reserves `job`.
    const LABELS: [&str; 9] = [
        "key_expiry",
        "retention",
        "lease_expiry",
        "lease_timers",
        "lease_cleanup",
        "txn_recovery",
        "crdt_settling",
        "value_separation",
        "idempotency_expiry",
    ];
}

/// The failures of all jobs on a node.
pub struct JobFailures {
    counts: [Counter; Job::LABELS.len()],
    /// When a job last logged a failure with a reason.
    logged: Mutex<BTreeMap<(Job, i32), Instant>>,
}

impl JobFailures {
    pub(crate) fn new(counter: impl Fn(&'static str) -> Counter) -> Self {
        Self { counts: Job::LABELS.map(counter), logged: Mutex::default() }
    }

    /// Counts a failure, and logs it unless the job has just logged one with the same reason.
    pub fn report(&self, job: Job, shard: GroupId, failure: &Failure) {
        self.counts[job as usize].inc();
        if self.is_due(job, failure) {
            let (task, error) = (Job::LABELS[job as usize], &failure.message);
            warn!(task, shard = shard.0, %error, "background task: failed; it is retried");
        }
    }

    fn is_due(&self, job: Job, failure: &Failure) -> bool {
        let (key, now, mut logged) = ((job, failure.reason), Instant::now(), self.logged.lock());
        let is_due = logged.get(&key).is_none_or(|at| now >= *at + LOG_INTERVAL);
        if is_due {
            logged.insert(key, now);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1::Reason;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn every_failure_is_counted_and_each_cause_is_logged_once_in_a_while() {
        let failures = JobFailures::new(|_| Counter::default());
        let [full, slow] = [Reason::Overloaded, Reason::ReadTimeout].map(|it| Failure::of(it, ""));
        (0..3).for_each(|shard| failures.report(Job::Retention, GroupId(shard), &full));
        assert_eq!(failures.counts.each_ref().map(Counter::get), [0, 3, 0, 0, 0, 0, 0, 0, 0]);
        assert!(!failures.is_due(Job::Retention, &full));
        assert!(failures.is_due(Job::Retention, &slow) && failures.is_due(Job::KeyExpiry, &full));
        tokio::time::advance(LOG_INTERVAL).await;
        assert!(failures.is_due(Job::Retention, &full));
    }
}
