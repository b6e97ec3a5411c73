//! Plots throughput and latency by number of clients, as SVG.

use std::path::Path;

use super::scenarios::{CURVE, curve};
use super::summary::median;
use super::{Entrant, SuiteResults};
use crate::error::KvbenchError;
use crate::plot::{self, Axis, Curve, Panel};
use crate::trial::Workload;

/// Plots puts and gets, with throughput on the left and p99 latency on the right.
///
/// # Errors
/// See [`plot::write`].
pub(in super::super) fn plot(
    file: &Path,
    results: &SuiteResults,
    entrants: &[Entrant],
) -> Result<(), KvbenchError> {
    let panel = |workload: Workload, (figure, title): (&str, &str)| {
        let curves = entrants.iter().enumerate().map(|(at, entrant)| {
            let points = CURVE.iter().enumerate().filter_map(|(place, clients)| {
                let value = median(&results.by_round(at, &curve(workload, *clients, figure)))?;
                Some((place as f64, value / 1e3))
            });
            Curve { name: entrant.name.clone(), kind: entrant.kind, points: points.collect() }
        });
        // Not every entrant is measured for the plot.
        let curves = curves.filter(|curve| !curve.points.is_empty()).collect();
        Panel { title: format!("{}: {title}", workload.name()), curves }
    };
    let figures = [("rate", "thousands per second"), ("p99", "p99, ms")];
    let panels = [Workload::Put, Workload::Get].map(|it| figures.map(|figure| panel(it, figure)));
    // The x coordinate is an index into `CURVE`.
    let label =
        &|place: &f64| CURVE.get(place.round() as usize).map(u32::to_string).unwrap_or_default();
    let axis = Axis { title: "clients", end: (CURVE.len() - 1) as f64, labels: CURVE.len(), label };
    plot::write(file, &axis, panels.as_flattened())
}

#[cfg(test)]
mod tests {
    use super::super::Readings;
    use super::*;
    use crate::cluster::StoreKind;

    #[test]
    fn every_entrant_has_a_line_in_each_panel() {
        let entrants =
            [Entrant::named("ours", StoreKind::Quorate), Entrant::named("etcd 3", StoreKind::Etcd)];
        let mut results = SuiteResults::default();
        for at in 0..2 {
            let names = [Workload::Put, Workload::Get].into_iter().flat_map(|workload| {
                let both = ["rate", "p99"];
                CURVE.iter().flat_map(move |n| both.map(|figure| curve(workload, *n, figure)))
            });
            let readings: Readings = names.map(|name| (name, 1e3 * (at + 1) as f64)).collect();
            results.add(at, 1, readings);
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        plot(file.path(), &results, &entrants).unwrap();
        let svg = std::fs::read_to_string(file.path()).unwrap();
        assert!(svg.starts_with("<svg") && svg.trim_end().ends_with("</svg>"), "{svg}");
        assert_eq!(svg.matches("etcd 3").count(), 4, "{svg}");
        for clients in CURVE {
            assert!(svg.contains(&format!("\n{clients}\n")), "{clients} has no label: {svg}");
        }
        // Two lines in each of four panels, with a point for each number of clients.
        assert_eq!(svg.matches("<circle").count(), 2 * 4 * CURVE.len(), "{svg}");
    }
}
