//! Draws faults as bars, one lane per fault kind plus extra lanes for overlaps.
//!
//! Colors come from a palette, so new fault kinds need no change here.

use std::collections::BTreeMap;

use super::super::check::{affected_node_names, seconds};
use super::super::history::{Fault, History};
use super::canvas::{Axis, Canvas, LEFT, RIGHT};

/// Distinguishable colors for fault kinds. Excludes the red that is reserved for failures.
const PALETTE: [&str; 14] = [
    "#6a3d9a", "#1f78b4", "#e08214", "#2a9d8f", "#8c564b", "#5c6bc0", "#b8860b", "#0097a7",
    "#ad5aa3", "#607d3b", "#7b8794", "#3f51b5", "#a1662f", "#4b8b3b",
];

/// The height of a lane, including the space below it.
const LANE_HEIGHT: f64 = 18.0;

/// Character width of the small text class, slightly above average so that labels end before the
/// next bar.
const CHAR_WIDTH: f64 = 6.6;

/// Assigns a color to each fault kind in the history. Sorting by name keeps related kinds together.
fn kinds(history: &History) -> BTreeMap<&str, &'static str> {
    let mut kinds: BTreeMap<&str, &str> = history
        .faults
        .iter()
        .map(|fault| (fault.kind.as_str(), ""))
        .collect();
    kinds
        .values_mut()
        .zip(PALETTE.into_iter().cycle())
        .for_each(|(slot, color)| *slot = color);
    kinds
}

/// Draws the fault lanes starting at `top`. Returns the y coordinate of their bottom edge.
pub fn draw(canvas: &mut Canvas, history: &History, axis: &Axis, top: f64) -> f64 {
    let mut y = top;
    if history.faults.is_empty() {
        canvas.text(LEFT + 6.0, y + 13.0, "note", "#777", "nothing was broken");
        return y + LANE_HEIGHT;
    }
    for (kind, color) in kinds(history) {
        canvas.text_end(LEFT - 24.0, y + 12.0, "note", color, kind);
        canvas.area((LEFT - 17.0, y + 3.0), (10.0, 10.0), color, r#"rx="2""#, "");
        // Right edge of each lane's last bar, including its label.
        let mut ends: Vec<f64> = Vec::new();
        let mut faults: Vec<&Fault> = history
            .faults
            .iter()
            .filter(|fault| fault.kind == kind)
            .collect();
        faults.sort_by_key(|fault| fault.from_ms);
        for fault in faults {
            let from = axis.x(fault.from_ms);
            let width = (axis.x(fault.to_ms) - from).max(3.0);
            let nodes = node_label(history, fault);
            let (is_inside, words) = (words(&nodes) + 6.0 < width, words(&nodes));
            let end = if is_inside {
                from + width
            } else {
                from + width + words + 6.0
            };
            let lane = ends
                .iter()
                .position(|end| *end <= from)
                .unwrap_or(ends.len());
            if lane == ends.len() {
                ends.push(end);
            } else {
                ends[lane] = end;
            }
            let at = y + lane as f64 * LANE_HEIGHT;
            let tooltip = format!(
                "{kind} of {nodes}, {} to {}",
                seconds(fault.from_ms),
                seconds(fault.to_ms)
            );
            canvas.area(
                (from, at + 1.0),
                (width, LANE_HEIGHT - 4.0),
                color,
                r#"rx="2""#,
                &tooltip,
            );
            if is_inside {
                canvas.text_middle(from + width / 2.0, at + 12.0, "small", "white", &nodes);
            } else if end > RIGHT + 40.0 {
                canvas.text_end(from - 3.0, at + 12.0, "small", color, &nodes);
            } else {
                canvas.text(from + width + 3.0, at + 12.0, "small", color, &nodes);
            }
        }
        y += ends.len() as f64 * LANE_HEIGHT;
    }
    y
}

/// Shades each fault's time span behind the metric rows, to show which failures occurred during
/// which fault.
pub fn shade(canvas: &mut Canvas, history: &History, axis: &Axis, top: f64, bottom: f64) {
    let kinds = kinds(history);
    for fault in &history.faults {
        let color = kinds.get(fault.kind.as_str()).copied().unwrap_or("#777");
        let from = axis.x(fault.from_ms);
        let size = ((axis.x(fault.to_ms) - from).max(1.5), bottom - top);
        canvas.area((from, top), size, color, r#"fill-opacity="0.10""#, "");
    }
}

/// A compact label for the affected nodes.
fn node_label(history: &History, fault: &Fault) -> String {
    if fault.nodes.is_empty() || fault.nodes.len() >= history.nodes.len() {
        return "all".to_owned();
    }
    affected_node_names(history, fault).join(" ")
}

fn words(text: &str) -> f64 {
    text.chars().count() as f64 * CHAR_WIDTH
}
