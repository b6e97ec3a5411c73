//! Plots throughput and latency by number of clients, as SVG.

use std::error::Error;

use plotters::prelude::*;

use super::scenarios::{CURVE, curve};
use super::summary::median;
use super::{Entrant, SuiteResults};
use crate::trial::Workload;

/// Width and height, in pixels.
const SIZE: (u32, u32) = (960, 640);

/// A colour-blind-safe palette: blues for Quorate and oranges for etcd.
const COLOURS: [RGBColor; 4] =
    [RGBColor(0, 90, 181), RGBColor(86, 180, 233), RGBColor(213, 94, 0), RGBColor(230, 159, 0)];

/// A curve's label, colour and points. The x coordinate is an index into [`CURVE`].
type Curve = (String, RGBColor, Vec<(f64, f64)>);

fn curves(
    results: &SuiteResults,
    entrants: &[Entrant],
    workload: Workload,
    figure: &str,
    unit: f64,
) -> Vec<Curve> {
    let all = entrants.iter().enumerate().map(|(at, entrant)| {
        let points = CURVE.iter().enumerate().filter_map(|(place, clients)| {
            let value = median(&results.by_round(at, &curve(workload, *clients, figure)))?;
            Some((place as f64, value / unit))
        });
        (entrant.name.clone(), COLOURS[at % COLOURS.len()], points.collect())
    });
    // Not every entrant is measured for the plot.
    all.filter(|(_, _, points): &Curve| !points.is_empty()).collect()
}

/// Plots puts and gets, with throughput on the left and p99 latency on the right.
///
/// # Errors
/// The plot does not fit its area.
pub(in super::super) fn plot(
    results: &SuiteResults,
    entrants: &[Entrant],
) -> Result<String, String> {
    let mut svg = String::new();
    draw(&mut svg, results, entrants).map_err(|error| error.to_string())?;
    Ok(svg)
}

fn draw(
    svg: &mut String,
    results: &SuiteResults,
    entrants: &[Entrant],
) -> Result<(), Box<dyn Error>> {
    let area = SVGBackend::with_string(svg, SIZE).into_drawing_area();
    area.fill(&WHITE)?;
    let panels = area.split_evenly((2, 2));
    let rows = [Workload::Put, Workload::Get].into_iter().zip(panels.chunks_exact(2));
    for (workload, panels) in rows {
        let result = [("rate", "thousands per second", 1e3), ("p99", "p99, ms", 1e3)];
        for (panel, (figure, title, unit)) in panels.iter().zip(result) {
            let curves = curves(results, entrants, workload, figure, unit);
            let heights = curves.iter().flat_map(|(_, _, points)| points).map(|(_, value)| *value);
            let most = heights.fold(f64::MIN_POSITIVE, f64::max) * 1.1;
            let mut chart = ChartBuilder::on(panel)
                .caption(format!("{}: {title}", workload.name()), ("sans-serif", 17))
                .margin(12)
                .x_label_area_size(38)
                .y_label_area_size(48)
                .build_cartesian_2d(0.0..(CURVE.len() - 1) as f64, 0.0..most)?;
            let clients = |place: &f64| {
                CURVE.get(place.round() as usize).map(u32::to_string).unwrap_or_default()
            };
            chart
                .configure_mesh()
                .light_line_style(TRANSPARENT)
                .x_labels(CURVE.len())
                .x_label_formatter(&clients)
                .x_desc("clients")
                .draw()?;
            for (name, colour, points) in curves {
                let line = LineSeries::new(points, colour.stroke_width(2)).point_size(3);
                chart.draw_series(line)?.label(name).legend(move |(x, y)| {
                    PathElement::new([(x, y), (x + 18, y)], colour.stroke_width(2))
                });
            }
            chart
                .configure_series_labels()
                .position(SeriesLabelPosition::UpperLeft)
                .background_style(WHITE.mix(0.8))
                .draw()?;
        }
    }
    area.present()?;
    Ok(())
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
        let svg = plot(&results, &entrants).unwrap();
        assert!(svg.starts_with("<svg") && svg.trim_end().ends_with("</svg>"), "{svg}");
        assert_eq!(svg.matches("etcd 3").count(), 4, "{svg}");
        for clients in CURVE {
            assert!(svg.contains(&format!("\n{clients}\n")), "{clients} has no label: {svg}");
        }
        // Two lines in each of four panels, with a point for each number of clients.
        assert_eq!(svg.matches("<circle").count(), 2 * 4 * CURVE.len(), "{svg}");
    }
}
