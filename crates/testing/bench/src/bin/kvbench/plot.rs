//! Draws a grid of line charts as SVG.

use std::error::Error;
use std::path::Path;

use plotters::prelude::*;

use super::cluster::StoreKind;
use super::error::KvbenchError;

/// The width and height of a panel, in pixels.
const PANEL: (u32, u32) = (480, 320);
const COLUMNS: usize = 2;

/// Colour-blind-safe palettes.
const QUORATE_COLOURS: [RGBColor; 2] = [RGBColor(0, 90, 181), RGBColor(86, 180, 233)];
const OTHER_COLOURS: [RGBColor; 2] = [RGBColor(213, 94, 0), RGBColor(230, 159, 0)];

/// One line of a chart.
pub(super) struct Curve {
    pub(super) name: String,
    pub(super) kind: StoreKind,
    pub(super) points: Vec<(f64, f64)>,
}

/// One chart.
pub(super) struct Panel {
    pub(super) title: String,
    pub(super) curves: Vec<Curve>,
}

/// The x axis of all panels, which begins at 0.
pub(super) struct Axis<'a> {
    pub(super) title: &'a str,
    pub(super) end: f64,
    /// The most labels.
    pub(super) labels: usize,
    pub(super) label: &'a dyn Fn(&f64) -> String,
}

/// Writes the panels to `file`, row by row.
///
/// # Errors
/// The plot does not fit its area, or the file cannot be written.
pub(super) fn write(file: &Path, axis: &Axis, panels: &[Panel]) -> Result<(), KvbenchError> {
    let drawn = draw(file, axis, panels).map_err(|why| std::io::Error::other(why.to_string()));
    drawn.map_err(KvbenchError::io(format!("cannot draw the plot into {}", file.display())))
}

fn draw(file: &Path, axis: &Axis, panels: &[Panel]) -> Result<(), Box<dyn Error>> {
    let rows = panels.len().div_ceil(COLUMNS);
    let size = (PANEL.0 * COLUMNS as u32, PANEL.1 * rows as u32);
    let area = SVGBackend::new(file, size).into_drawing_area();
    area.fill(&WHITE)?;
    for (area, Panel { title, curves }) in area.split_evenly((rows, COLUMNS)).iter().zip(panels) {
        let heights = curves.iter().flat_map(|curve| &curve.points).map(|(_, value)| *value);
        // The space above the curves holds the legend.
        let top = heights.fold(f64::MIN_POSITIVE, f64::max) * 1.3;
        let mut chart = ChartBuilder::on(area)
            .caption(title, ("sans-serif", 17))
            .margin(12)
            .x_label_area_size(38)
            .y_label_area_size(48)
            .build_cartesian_2d(0.0..axis.end, 0.0..top)?;
        chart
            .configure_mesh()
            .light_line_style(TRANSPARENT)
            .x_labels(axis.labels)
            .x_label_formatter(axis.label)
            .x_desc(axis.title)
            .draw()?;
        for (at, Curve { name, kind, points }) in curves.iter().enumerate() {
            let is_ours = |kind| matches!(kind, StoreKind::Quorate | StoreKind::QuorateEtcd);
            let colours = if is_ours(*kind) { QUORATE_COLOURS } else { OTHER_COLOURS };
            let earlier =
                curves[..at].iter().filter(|it| is_ours(it.kind) == is_ours(*kind)).count();
            let style = colours[earlier % colours.len()].stroke_width(2);
            let line = LineSeries::new(points.iter().copied(), style).point_size(3);
            let legend = move |(x, y)| PathElement::new([(x, y), (x + 18, y)], style);
            chart.draw_series(line)?.label(name).legend(legend);
        }
        chart
            .configure_series_labels()
            .position(SeriesLabelPosition::UpperLeft)
            .background_style(WHITE.mix(0.8))
            .draw()?;
    }
    Ok(area.present()?)
}
