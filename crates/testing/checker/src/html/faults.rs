//! Faults as bands over time.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};

use super::axis::Axis;
use super::text::{Escaped, duration};
use crate::event::FaultState;
use crate::history::History;

/// The interval during which a fault was active.
pub(super) struct Band<'h> {
    kind: &'h str,
    target: &'h str,
    from: u64,
    /// None if it has no duration, such as a kill.
    to: Option<u64>,
}

/// Returns the injected faults in time order. A kind that was never healed is drawn as an instant;
/// any other unhealed fault lasts until the end of the run.
pub(super) fn bands<'h>(history: &'h History, axis: &Axis) -> Vec<Band<'h>> {
    let undone = history.faults.iter().filter(|fault| fault.state == FaultState::Undone);
    let lasting: BTreeSet<&str> = undone.map(|fault| fault.kind.as_str()).collect();
    let mut bands: Vec<Band> = Vec::new();
    for fault in &history.faults {
        let (kind, target, from) = (fault.kind.as_str(), fault.target.as_str(), fault.at);
        match fault.state {
            FaultState::Skipped => {}
            FaultState::Installed => {
                let to = lasting.contains(kind).then_some(axis.end);
                bands.push(Band { kind, target, from, to });
            }
            FaultState::Undone => {
                let same = |band: &&mut Band| (band.kind, band.target) == (kind, target);
                let open = |band: &&mut Band| band.to == Some(axis.end);
                if let Some(band) = bands.iter_mut().rev().filter(same).find(open) {
                    band.to = Some(fault.at);
                }
            }
        }
    }
    bands
}

/// Writes the bands that lie behind all charts.
pub(super) fn write_bands(out: &mut impl Write, bands: &[Band], axis: &Axis) -> io::Result<()> {
    for Band { from, to, .. } in bands {
        let class = if to.is_some() { "band" } else { "moment" };
        let (a, b) = (axis.x(*from), axis.x(to.unwrap_or(*from)));
        write!(out, "<i class={class} style=\"--a:{a};--b:{b}\"></i>")?;
    }
    Ok(())
}

/// Writes a lane per fault kind, with extra lanes where faults overlap.
pub(super) fn write_lanes(out: &mut impl Write, bands: &[Band], axis: &Axis) -> io::Result<()> {
    /// Beyond this many lanes, faults of one kind are drawn on top of each other.
    const LANES_MAX: usize = 6;
    let mut kinds: BTreeMap<&str, Vec<Vec<&Band>>> = BTreeMap::new();
    for band in bands {
        let lanes = kinds.entry(band.kind).or_default();
        // Give an instant some width, so that it does not hide the next one.
        let end = |last: &Band| last.to.unwrap_or(last.from + axis.end / 200);
        let free = lanes.iter().position(|lane| lane.last().is_none_or(|l| end(l) <= band.from));
        match free {
            Some(free) => lanes[free].push(band),
            None if lanes.len() < LANES_MAX => lanes.push(vec![band]),
            None => lanes[LANES_MAX - 1].push(band),
        }
    }
    for (kind, lanes) in kinds {
        for (number, lane) in lanes.iter().enumerate() {
            let label = if number == 0 { kind } else { "" };
            write!(out, "<div class=\"row lane\"><span>{}</span><div>", Escaped(label))?;
            for (at, band) in lane.iter().enumerate() {
                // The label may extend to the next fault.
                let next = lane.get(at + 1).map_or(axis.end, |next| next.from);
                write_fault(out, band, next, axis)?;
            }
            writeln!(out, "</div></div>")?;
        }
    }
    Ok(())
}

fn write_fault(out: &mut impl Write, band: &Band, next: u64, axis: &Axis) -> io::Result<()> {
    let Band { kind, target, from, to } = band;
    let begun = axis.moment(*from, axis.end / 1000);
    let lasted = to.map(|to| format!(", for {}", duration(to - from))).unwrap_or_default();
    let to = to.unwrap_or(*from);
    let [a, b, c] = [*from, to, next.max(to)].map(|time| axis.x(time));
    write!(
        out,
        "<i style=\"--a:{a};--b:{b};--c:{c}\" data-w=\"{} {}, at {begun}{lasted}\"><b>{}</b></i>",
        Escaped(kind),
        Escaped(target),
        Escaped(target)
    )
}
