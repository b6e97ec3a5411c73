//! The times and outcomes of single requests, for loads in which failures are a result.

use std::time::{Duration, Instant};

use futures::FutureExt;
use quorate_loadgen::{Latencies, LatencySummary};
use quorate_proto::v1::{Failure as Detail, Outcome};
use tonic::{Request, Status};

use crate::load::{Failure, open_loop};

/// Connections per node. There are enough that requests wait in the nodes and not in the client.
pub(super) const CONNECTIONS: u32 = 16;

/// As many requests as the connections to three nodes carry.
const IN_FLIGHT_MAX: usize = 3 * CONNECTIONS as usize * 256;

/// A request that failed.
#[derive(Clone, Debug)]
pub(super) struct Failed {
    /// Whether the node said that it was not applied.
    pub(super) is_refused: bool,
    pub(super) message: String,
}

impl From<Status> for Failed {
    fn from(status: Status) -> Failed {
        let outcome = Detail::from_details(status.details()).map(|(it, _)| it.outcome());
        let is_refused = matches!(outcome, Some(Outcome::NotApplied | Outcome::AttemptNotApplied));
        Failed { is_refused, message: status.message().to_owned() }
    }
}

/// One request of an open loop. Times are relative to the loop's start.
#[derive(Clone, Debug)]
pub(super) struct Sample {
    pub(super) number: usize,
    pub(super) due: Duration,
    /// Later than `due` if the load generator does not keep up.
    pub(super) sent: Duration,
    pub(super) ended: Duration,
    pub(super) failed: Option<Failed>,
}

/// Sets a deadline, which the node sees and the channel enforces.
pub(super) fn within<T>(deadline: Duration, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(deadline);
    request
}

/// Sends `rate` numbered requests per second for `duration`, and waits for all of them.
pub(super) async fn offer<F>(
    rate: f64,
    duration: Duration,
    request: impl Fn(usize) -> F,
) -> Result<Vec<Sample>, Failure>
where
    F: Future<Output = Result<(), Failed>> + Send + 'static,
{
    let start = Instant::now();
    let send = |number: usize| {
        let (due, response) = (Duration::from_secs_f64(number as f64 / rate), request(number));
        tokio::spawn(async move {
            let sent = start.elapsed();
            let failed = response.await.err();
            Sample { number, due, sent, ended: start.elapsed(), failed }
        })
    };
    let end = tokio::time::sleep(duration).map(Ok);
    let ((), samples) = open_loop(rate, IN_FLIGHT_MAX, send, end).await?;
    Ok(samples.into_iter().collect::<Result<_, _>>()?)
}

/// Summarizes the times from when the requests were due until they succeeded or failed.
pub(super) fn latency<'a>(samples: impl IntoIterator<Item = &'a Sample>) -> LatencySummary {
    let mut latencies = Latencies::default();
    samples.into_iter().for_each(|it| latencies.record(it.ended.saturating_sub(it.due)));
    latencies.summary()
}

/// Counts the requests that failed, and prints the first error.
pub(super) fn failures<'a>(what: &str, samples: impl IntoIterator<Item = &'a Sample>) -> usize {
    let failed: Vec<&Failed> = samples.into_iter().filter_map(|it| it.failed.as_ref()).collect();
    if let Some(first) = failed.first() {
        eprintln!("  {what}: {}, the first: {}", failed.len(), first.message);
    }
    failed.len()
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1::Reason;

    use super::*;

    #[test]
    fn only_a_node_can_say_that_a_request_was_refused() {
        let is_refused = |outcome: Outcome| {
            let detail = Detail { outcome: outcome.into(), ..Detail::of(Reason::NoLeader, "no") };
            let status = Status::with_details(tonic::Code::Unavailable, "", detail.to_details(""));
            Failed::from(status).is_refused
        };
        assert!(is_refused(Outcome::NotApplied) && is_refused(Outcome::AttemptNotApplied));
        assert!(!is_refused(Outcome::Unknown));
        assert!(!Failed::from(Status::resource_exhausted("no details")).is_refused);
    }
}
