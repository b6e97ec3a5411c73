//! Runs a comparison in rounds.
//!
//! Each round measures every contender once. The order alternates (A B C, C B A), so that drift in
//! the machine's speed affects all of them equally. Each contender gets a fresh cluster with all
//! keys loaded, and so starts from the same state.

use serde::Serialize;

use super::cluster::{ClusterSetup, StoreKind};
use super::error::KvbenchError;
use super::testbed::{ClientKind, Testbed};
use super::trial::{TrialConfig, TrialResult, Workload};

/// The number of clients that load the keys.
pub(super) const LOAD_CLIENTS: u32 = 64;

/// A combination of store and client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Contender {
    /// Quorate, through generated gRPC stubs.
    QuorateBare,
    /// Quorate, through `quorate_client`.
    QuorateNative,
    /// etcd, through generated gRPC stubs.
    Etcd,
}

impl Contender {
    /// Returns the display name.
    pub(super) fn name(self) -> &'static str {
        match self {
            Contender::QuorateBare => "quorate bare",
            Contender::QuorateNative => "quorate native",
            Contender::Etcd => "etcd",
        }
    }

    pub(super) fn kinds(self) -> (StoreKind, ClientKind) {
        match self {
            Contender::QuorateBare => (StoreKind::Quorate, ClientKind::Bare),
            Contender::QuorateNative => (StoreKind::Quorate, ClientKind::Native),
            Contender::Etcd => (StoreKind::Etcd, ClientKind::Bare),
        }
    }
}

/// The parameters of a comparison.
#[derive(Clone, Debug, Serialize)]
pub(super) struct BenchPlan {
    /// How many times each contender is measured.
    pub(super) rounds: u32,
    pub(super) operations: Vec<Workload>,
    /// The numbers of clients, each measured in a separate trial.
    pub(super) clients: Vec<u32>,
    /// Connections to each node.
    pub(super) connections: u32,
    /// Whether the native client is left out.
    pub(super) bare_only: bool,
    #[serde(flatten)]
    pub(super) config: TrialConfig,
}

impl BenchPlan {
    /// Whether the plan measures this contender's kind of client.
    pub(super) fn includes(&self, contender: Contender) -> bool {
        !self.bare_only || contender != Contender::QuorateNative
    }
}

/// A trial's parameters and results.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Sample {
    /// The one-based round number.
    pub(super) round: u32,
    pub(super) contender: Contender,
    pub(super) operation: Workload,
    pub(super) clients: u32,
    #[serde(flatten)]
    pub(super) result: TrialResult,
}

/// Returns the order of the contenders in a round.
fn order(round: u32, with_etcd: bool) -> Vec<Contender> {
    let mut all = vec![Contender::QuorateBare, Contender::Etcd, Contender::QuorateNative];
    all.retain(|contender| with_etcd || *contender != Contender::Etcd);
    if round.is_multiple_of(2) {
        all.reverse();
    }
    all
}

/// Returns the trials to run on each cluster, in order.
fn trials(operations: &[Workload], clients: &[u32]) -> Vec<(Workload, u32)> {
    let all =
        operations.iter().flat_map(|workload| clients.iter().map(|clients| (*workload, *clients)));
    [(Workload::Load, LOAD_CLIENTS)].into_iter().chain(all).collect()
}

/// Runs the plan, printing progress to standard error.
///
/// # Errors
/// A cluster does not start, or a trial fails. Partial results are discarded.
pub(super) async fn run(
    plan: &BenchPlan,
    setup: &ClusterSetup,
) -> Result<Vec<Sample>, KvbenchError> {
    let mut samples = Vec::new();
    for round in 1..=plan.rounds {
        for contender in
            order(round, setup.etcd.is_some()).into_iter().filter(|it| plan.includes(*it))
        {
            let (name, (kind, client_kind)) = (contender.name(), contender.kinds());
            eprintln!("round {round} of {}: {name}: starting", plan.rounds);
            let mut testbed = Testbed::start(name, kind, setup, plan.connections).await?;
            for (operation, clients) in trials(&plan.operations, &plan.clients) {
                let result = testbed.measure(client_kind, operation, clients, &plan.config).await?;
                samples.push(Sample { round, contender, operation, clients, result });
            }
        }
    }
    Ok(samples)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_alternate() {
        use Contender::{Etcd, QuorateBare as Bare, QuorateNative as Native};
        assert_eq!(order(1, true), [Bare, Etcd, Native]);
        assert_eq!(order(2, true), [Native, Etcd, Bare]);
        assert_eq!(order(3, true), [Bare, Etcd, Native]);
        assert_eq!(order(1, false), [Bare, Native]);
        assert_eq!(order(2, false), [Native, Bare]);
    }

    #[test]
    fn keys_are_loaded_before_other_trials() {
        let put = |clients| (Workload::Put, clients);
        let get = |clients| (Workload::Get, clients);
        let trials = trials(&[Workload::Put, Workload::Get], &[1, 64]);
        assert_eq!(trials, [(Workload::Load, 64), put(1), put(64), get(1), get(64)]);
    }
}
