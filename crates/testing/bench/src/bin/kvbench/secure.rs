//! `kvbench secure`: puts and gets with and without TLS and authentication, in both stores.

use super::args::SecureArgs;
use super::cluster::{ClusterSetup, StoreKind};
use super::error::KvbenchError;
use super::quantities::{self, Quantity, Round, Row};
use super::rounds::LOAD_CLIENTS;
use super::store::{Bare, Etcd, Freshness, Headers, OperationError, StoreClient as _};
use super::table::VALUE_SIZE;
use super::testbed::{ClientKind, Testbed, dial, plural};
use super::trial::{TrialConfig, Workload};

/// The two clusters of each ratio between the stores are measured one after the other.
const ENTRANTS: [(&str, StoreKind, bool); 4] = [
    ("plain quorate", StoreKind::Quorate, false),
    ("plain etcd", StoreKind::Etcd, false),
    ("secure etcd", StoreKind::Etcd, true),
    ("secure quorate", StoreKind::Quorate, true),
];

/// The reported ratios, with the indexes of their entrants.
const RATIOS: [(&str, usize, usize); 4] = [
    ("plain, quorate / etcd", 0, 1),
    ("secure, quorate / etcd", 3, 2),
    ("quorate, secure / plain", 3, 0),
    ("etcd, secure / plain", 2, 1),
];

/// Runs all rounds.
///
/// # Errors
/// A server exits, a trial fails, or a secure cluster serves a client without a token.
pub(super) async fn run(args: &SecureArgs, setup: &ClusterSetup) -> Result<Vec<Row>, KvbenchError> {
    let mut order: Vec<_> = ENTRANTS.into_iter().enumerate().collect();
    order.retain(|(_, (_, kind, _))| *kind != StoreKind::Etcd || setup.etcd.is_some());
    let mut rounds = Vec::new();
    for _ in 0..args.rounds {
        let mut rates: [Round; ENTRANTS.len()] = Default::default();
        for &(at, (name, kind, secure)) in &order {
            let setup = ClusterSetup { secure, ..setup.clone() };
            rates[at] = Box::pin(measure(name, kind, args, &setup)).await?;
        }
        rounds.push(compare(&rates));
        order.reverse();
    }
    Ok(quantities::rows(&rounds))
}

/// Returns the rates and ratios of each trial. An entrant that was left out has no rates.
fn compare(rates: &[Round]) -> Round {
    let mut round = Round::new();
    for (at, trial) in rates[0].iter().map(Quantity::name).enumerate() {
        for ((name, ..), of_entrant) in ENTRANTS.iter().zip(rates) {
            round.extend(of_entrant.get(at).map(|rate| rate.named(format!("{trial}: {name}"))));
        }
        for (name, this, base) in RATIOS {
            if let Some((this, base)) = rates[this].get(at).zip(rates[base].get(at)) {
                round.push(Quantity::new(format!("{trial}: {name}"), this.value() / base.value()));
            }
        }
    }
    round
}

async fn measure(
    name: &str,
    kind: StoreKind,
    args: &SecureArgs,
    setup: &ClusterSetup,
) -> Result<Round, KvbenchError> {
    let mut testbed = Testbed::start(name, kind, setup, 1).await?;
    let config = TrialConfig {
        keys: args.keys,
        value_size: VALUE_SIZE,
        warm_up: args.duration / 4,
        duration: args.duration,
        ..TrialConfig::default()
    };
    testbed.measure(ClientKind::Bare, Workload::Load, LOAD_CLIENTS, &config).await?;
    if setup.secure && anonymous_get(kind, &testbed, &config).await.is_ok() {
        let why = "a get without a token succeeded".to_owned();
        return Err(KvbenchError::Trial { trial: name.to_owned(), why });
    }
    let mut rates = Round::new();
    for workload in [Workload::Put, Workload::Get] {
        for &clients in &args.clients {
            let result = testbed.measure(ClientKind::Bare, workload, clients, &config).await?;
            let trial = format!("{}s per second, {}", workload.name(), plural(clients, "client"));
            rates.push(Quantity::of_load(trial, result.per_second, result.failed));
        }
    }
    Ok(rates)
}

/// Reads a loaded key without a token.
async fn anonymous_get(
    kind: StoreKind,
    testbed: &Testbed,
    config: &TrialConfig,
) -> Result<(), OperationError> {
    let channels = dial(testbed.cluster.dialer(), &testbed.cluster.endpoints(), 1).await?;
    let (key, level) = (config.key(0), Freshness::Linearizable);
    let read = match kind {
        StoreKind::Etcd => Etcd::new(channels, Headers::default()).get(key, level).await,
        _ => Bare::new(channels, Headers::default()).get(key, level).await,
    };
    read.map(drop)
}
