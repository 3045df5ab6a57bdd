//! Renders a run as a standalone SVG: faults, then requests, nodes, instances and queues on a
//! shared time axis.
//!
//! Layout only; the submodules draw.

mod canvas;
mod faults;
mod rows;
mod series;

use super::check::{Violation, check, is_good};
use super::history::History;
use canvas::{Axis, Canvas, FAILURE_COLOR, LEFT, RIGHT, SUCCESS_COLOR, clock, thousands};
pub use series::quantile;

/// The space between two rows.
const GAP: f64 = 26.0;

/// The timeline of a run, as the text of an SVG file.
pub fn svg(history: &History) -> String {
    let violations = check(history);
    let axis = Axis::new(history);
    let mut canvas = Canvas::default();
    let top = headline(&mut canvas, history, &violations) + 46.0;
    // Place the labels above the violation markers.
    axis.labels(&mut canvas, top - 19.0);
    // Draw the foreground on a separate canvas: the background must come first in the SVG, but its
    // height is known only after layout.
    let mut front = Canvas::default();
    let rows_top = faults::draw(&mut front, history, &axis, top + 4.0) + GAP;
    let mut bottom = rows_top;
    for row in rows::ALL {
        bottom = row(&mut front, history, &axis, bottom) + GAP;
    }
    bottom -= GAP - 8.0;
    axis.grid(&mut canvas, top, bottom);
    faults::shade(&mut canvas, history, &axis, rows_top - 6.0, bottom);
    calm(&mut canvas, history, &axis, top, bottom);
    canvas.append(front);
    marks(&mut canvas, &violations, &axis, top, bottom);
    axis.labels(&mut canvas, bottom + 14.0);
    canvas.finish(bottom + 28.0)
}

/// Draws the headline: the result, run statistics and violated properties. Returns the y coordinate
/// of its bottom edge.
fn headline(canvas: &mut Canvas, history: &History, violations: &[Violation]) -> f64 {
    let (color, verdict) = match violations.len() {
        0 => (SUCCESS_COLOR, "Nothing was violated".to_owned()),
        1 => (FAILURE_COLOR, "1 violation".to_owned()),
        count => (FAILURE_COLOR, format!("{} violations", thousands(count))),
    };
    canvas.text(24.0, 36.0, "title", color, &verdict);
    let failed = history
        .requests
        .iter()
        .filter(|request| !is_good(&request.answer))
        .count();
    let mut stats = vec![
        format!("{} nodes", history.nodes.len()),
        format!("{} min", clock(history.length_ms)),
        format!("{} faults", history.faults.len()),
        format!(
            "{} requests, {} failed",
            thousands(history.requests.len()),
            thousands(failed)
        ),
        format!("seed {}", history.seed),
    ];
    if !history.commit.is_empty() {
        stats.push(format!(
            "commit {}",
            history.commit.chars().take(12).collect::<String>()
        ));
    }
    canvas.text(24.0, 58.0, "note", "#555", &stats.join("  ·  "));
    let mut y = 58.0;
    for same in violations.chunk_by(|a, b| a.property == b.property) {
        let Some(first) = same.iter().min_by_key(|violation| violation.at_ms) else {
            continue;
        };
        let (count, at) = (thousands(same.len()), clock(first.at_ms));
        y += 18.0;
        canvas.text(
            24.0,
            y,
            "note",
            FAILURE_COLOR,
            &format!(
                "▼ not true: {}  ·  {count} ×, first at {at}",
                first.property
            ),
        );
    }
    y
}

/// Draws the line that marks the start of recovery.
fn calm(canvas: &mut Canvas, history: &History, axis: &Axis, top: f64, bottom: f64) {
    if history.calm_from_ms > 0 && history.calm_from_ms < history.length_ms {
        let x = axis.x(history.calm_from_ms);
        canvas.line((x, top), (x, bottom), SUCCESS_COLOR, 1.5);
        canvas.text(x + 6.0, top + 14.0, "note", SUCCESS_COLOR, "all is healed");
    }
}

/// Draws each violation as a line through all rows with a mark on top. Violations that are close
/// together share a mark.
fn marks(canvas: &mut Canvas, violations: &[Violation], axis: &Axis, top: f64, bottom: f64) {
    let mut sorted: Vec<&Violation> = violations.iter().collect();
    sorted.sort_by_key(|violation| violation.at_ms);
    // Group violations that are less than one marker width apart.
    let is_near = |a: &&Violation, b: &&Violation| axis.x(b.at_ms) - axis.x(a.at_ms) < 9.0;
    for near in sorted.chunk_by(is_near) {
        let Some(first) = near.first() else { continue };
        let x = axis.x(first.at_ms).clamp(LEFT, RIGHT);
        let mut texts: Vec<String> = near.iter().take(5).map(ToString::to_string).collect();
        if near.len() > texts.len() {
            texts.push(format!("and {} more", near.len() - texts.len()));
        }
        canvas.dashed((x, top - 2.0), (x, bottom), FAILURE_COLOR);
        canvas.mark(x, top - 2.0, &texts.join("\n"));
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::eventful;
    use super::*;

    #[test]
    fn a_timeline_is_one_well_formed_document_and_escapes_its_input() {
        let mut history = eventful();
        history.nodes[0] = "<a&b>\"'".to_owned();
        history.faults[0].kind = "</svg>\u{1}".to_owned();
        history.found = vec!["<script>".to_owned()];
        let svg = svg(&history);
        assert!(svg.starts_with("<svg ") && svg.ends_with("</svg>\n"));
        assert_eq!(svg.matches("</svg>").count(), 1);
        assert!(
            svg.contains("&lt;a&amp;b&gt;&quot;&#39;")
                && !svg.contains("<script>")
                && !svg.contains('\u{1}')
        );
        assert!(!svg.contains("NaN") && !svg.contains("inf"));
    }

    #[test]
    fn a_run_in_which_nothing_happened_has_a_timeline_too() {
        let svg = svg(&History::default());
        assert!(
            svg.contains("Nothing was violated") && !svg.contains("NaN") && !svg.contains("inf")
        );
    }

    #[test]
    fn violations_are_counted_and_marked() {
        let history = History {
            found: vec!["an orphan container".to_owned()],
            length_ms: 1_000,
            ..History::default()
        };
        let svg = svg(&history);
        assert!(svg.contains("1 violation") && svg.contains("an orphan container"));
    }
}
