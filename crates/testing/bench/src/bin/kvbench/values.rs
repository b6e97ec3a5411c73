//! `kvbench values`: values of kilobytes through both APIs, and a sweep by value size.

mod output;
mod trials;

use self::output::Column;
pub(super) use self::output::{markdown, plot};
use self::trials::Stage;
use super::args::{Api, ValuesArgs};
use super::cluster::{ClusterSetup, StoreKind};
use super::error::KvbenchError;
use super::quantities::{self, Round};
use super::table::Entrant;

/// Measures every entrant. Returns a column for each, followed by the columns of ratios.
///
/// # Errors
/// A server exits, no operation of a load succeeds, or the profiler fails.
pub(super) async fn run(
    args: &ValuesArgs,
    setup: &ClusterSetup,
) -> Result<Vec<Column>, KvbenchError> {
    let (entrants, pairs) = entrants(args, setup);
    let mut rounds: Vec<Vec<Round>> = entrants.iter().map(|_| Vec::new()).collect();
    for number in 1..=args.rounds {
        let mut order: Vec<_> = entrants.iter().map(|entrant| (entrant, Round::new())).collect();
        // The figures that are compared are measured close together, and in alternating order.
        for stage in Stage::all(args) {
            for turn in 0..order.len() {
                let at = if number % 2 == 1 { turn } else { order.len() - 1 - turn };
                let (entrant, round) = &mut order[at];
                round.extend(Box::pin(stage.run(entrant, args, number)).await?);
            }
        }
        rounds.iter_mut().zip(order).for_each(|(all, (_, round))| all.push(round));
    }
    let mut columns: Vec<Column> = Vec::new();
    for (Entrant { name, kind, .. }, rounds) in entrants.into_iter().zip(rounds) {
        columns.push(Column { name, kind: Some(kind), rows: quantities::rows(&rounds) });
    }
    for (this, base) in pairs {
        columns.push(columns[this].relative_to(&columns[base]));
    }
    Ok(columns)
}

/// Returns the entrants, and the pairs of their indexes that are compared.
fn entrants(args: &ValuesArgs, setup: &ClusterSetup) -> (Vec<Entrant>, Vec<(usize, usize)>) {
    let apis = [
        (Api::Etcd, "etcd API", StoreKind::QuorateEtcd),
        (Api::Native, "native API", StoreKind::Quorate),
    ];
    let apis: Vec<_> = apis.into_iter().filter(|(api, ..)| args.apis.contains(api)).collect();
    let entrant = |name: String, kind| Entrant { name, kind, setup: setup.clone() };
    let mut all: Vec<_> = apis.iter().map(|&(_, name, kind)| entrant(name.into(), kind)).collect();
    let mut pairs = Vec::new();
    if setup.etcd.is_some() {
        pairs.extend((0..apis.len()).map(|at| (at, all.len())));
        all.push(entrant("etcd".into(), StoreKind::Etcd));
    }
    if let Some(kvnode) = &args.versus {
        for (at, &(_, name, kind)) in apis.iter().enumerate() {
            let setup = ClusterSetup { kvnode: kvnode.clone(), ..setup.clone() };
            pairs.push((at, all.len()));
            all.push(Entrant { name: format!("other {name}"), kind, setup });
        }
    }
    (all, pairs)
}
