//! The rows below the faults: requests, latency, which nodes see each other, instances, queues.
//!
//! Each row draws itself from `top` on and returns the y coordinate of its end. A new row needs a
//! function and an entry in [`ALL`].

use std::fmt::Write as _;

use super::super::check::node_name;
use super::super::history::{History, Sample};
use super::canvas::{Axis, Canvas, FAILURE_COLOR, LEFT, RIGHT};
use super::series::buckets;

type DrawRowFn = fn(&mut Canvas, &History, &Axis, f64) -> f64;

/// All rows, ordered from user-visible symptoms to causes.
pub const ALL: [DrawRowFn; 5] = [requests, latency, members, instances, queued];

/// Color of successful requests, pale enough to keep the fault shading visible.
const SUCCESS_FILL: &str = "#9cc4df";
const TEXT_COLOR: &str = "#333";
const FAINT: &str = "#777";

/// Minimum height of a failed-requests bar, so that one failure among thousands is visible.
const MIN_BAR_HEIGHT: f64 = 4.0;

/// Draws the request rate with successes above the axis and failures below it. They are scaled
/// separately, so that one failure among thousands is visible.
fn requests(canvas: &mut Canvas, history: &History, axis: &Axis, top: f64) -> f64 {
    let (up, down) = (80.0, 40.0);
    let zero = top + up;
    let buckets = buckets(history);
    let good = buckets
        .iter()
        .map(|bucket| bucket.per_second(bucket.good))
        .fold(1.0, f64::max);
    let failed = buckets
        .iter()
        .map(|bucket| bucket.per_second(bucket.failed))
        .fold(0.0, f64::max);
    name(
        canvas,
        top + 14.0,
        "requests/s",
        &[
            ("#3c7fb0", "answered"),
            (FAILURE_COLOR, "failed (downward)"),
        ],
    );
    let (mut above, mut below) = (format!("M{LEFT} {zero}"), String::new());
    for bucket in &buckets {
        let (from, to) = (axis.x(bucket.from_ms), axis.x(bucket.to_ms));
        let _ = write!(
            above,
            "L{from:.1} {0:.1}H{to:.1}",
            zero - up * bucket.per_second(bucket.good) / good
        );
        if bucket.failed > 0 {
            let height = (down * bucket.per_second(bucket.failed) / failed).max(MIN_BAR_HEIGHT);
            let _ = write!(
                below,
                "M{from:.1} {zero:.1}H{0:.1}v{height:.1}H{from:.1}z",
                to.max(from + 2.0)
            );
        }
    }
    canvas.filled(&format!("{above}V{zero}z"), SUCCESS_FILL);
    canvas.filled(&below, FAILURE_COLOR);
    canvas.line((LEFT, zero), (RIGHT, zero), TEXT_COLOR, 1.0);
    canvas.text(
        RIGHT + 6.0,
        top + 10.0,
        "small",
        FAINT,
        &format!("{good:.0}"),
    );
    if failed > 0.0 {
        canvas.text(
            RIGHT + 6.0,
            zero + down,
            "small",
            FAILURE_COLOR,
            &format!("{failed:.0}"),
        );
    } else {
        canvas.text(LEFT + 6.0, zero + 16.0, "note", FAINT, "none failed");
    }
    zero + down
}

/// Draws the p99 latency of each time bucket on a logarithmic scale, with one grid line per power
/// of ten.
fn latency(canvas: &mut Canvas, history: &History, axis: &Axis, top: f64) -> f64 {
    let height = 84.0;
    let buckets = buckets(history);
    let longest = buckets
        .iter()
        .filter_map(|bucket| bucket.p99_ms)
        .max()
        .unwrap_or_default();
    let lines = [
        (1, "1 ms"),
        (10, "10 ms"),
        (100, "100 ms"),
        (1_000, "1 s"),
        (10_000, "10 s"),
        (100_000, "100 s"),
    ];
    let last = lines
        .iter()
        .position(|(ms, _)| *ms >= longest)
        .unwrap_or(lines.len() - 1)
        .max(2);
    let y =
        |ms: u64| top + height - height * (ms.max(1) as f64).log10().min(last as f64) / last as f64;
    name(
        canvas,
        top + 14.0,
        "latency",
        &[(TEXT_COLOR, "p99 of answered")],
    );
    for (ms, label) in &lines[..=last] {
        canvas.line((LEFT, y(*ms)), (RIGHT, y(*ms)), "#d5d5d5", 1.0);
        canvas.text(RIGHT + 6.0, y(*ms) + 4.0, "small", FAINT, label);
    }
    let mut path = String::new();
    let mut pen = 'M';
    for bucket in &buckets {
        // Leave a gap in the line where no request succeeded.
        let Some(p99) = bucket.p99_ms else {
            pen = 'M';
            continue;
        };
        let _ = write!(
            path,
            "{pen}{:.1} {:.1}H{:.1}",
            axis.x(bucket.from_ms),
            y(p99),
            axis.x(bucket.to_ms)
        );
        pen = 'L';
    }
    canvas.drawn(&path, TEXT_COLOR);
    top + height
}

/// Draws one lane per node showing how many nodes it sees as alive: pale for all, saturated for
/// few, dark if unresponsive.
fn members(canvas: &mut Canvas, history: &History, axis: &Axis, top: f64) -> f64 {
    let line = 17.0;
    name(canvas, top + 2.0, "nodes seen alive by", &[]);
    let top = top + 10.0;
    canvas.text(
        RIGHT + 6.0,
        top + 12.0,
        "small",
        FAINT,
        &format!("of {}", history.nodes.len()),
    );
    for node in 0..history.nodes.len() {
        let y = top + node as f64 * line;
        canvas.text_end(
            LEFT - 8.0,
            y + 12.0,
            "note",
            TEXT_COLOR,
            &node_name(history, node),
        );
        let seen = |sample: &Sample| sample.alive.get(&node).copied();
        for same in history.samples.chunk_by(|a, b| seen(a) == seen(b)) {
            let Some(first) = same.first() else { continue };
            let next = history
                .samples
                .iter()
                .map(|sample| sample.at_ms)
                .find(|at_ms| same.last().is_some_and(|last| *at_ms > last.at_ms));
            let (from, to) = (
                axis.x(first.at_ms),
                axis.x(next.unwrap_or(history.length_ms)),
            );
            let (color, ink) = shade(seen(first), history.nodes.len());
            let tooltip =
                seen(first).map_or_else(|| "no answer".to_owned(), |seen| format!("sees {seen}"));
            canvas.area(
                (from, y),
                ((to - from).max(1.0), line - 2.0),
                color,
                "",
                &tooltip,
            );
            // Label the bar with the live node count only if the node does not see the whole
            // cluster.
            let is_all = seen(first).is_some_and(|seen| seen as usize >= history.nodes.len());
            if to - from > 11.0 && !is_all {
                let seen = seen(first).map_or_else(|| "–".to_owned(), |seen| seen.to_string());
                canvas.text_middle(f64::midpoint(from, to), y + 11.5, "small", ink, &seen);
            }
        }
    }
    top + history.nodes.len() as f64 * line
}

/// Returns the fill and text colors of a membership bar, based on how many nodes are seen as alive.
fn shade(seen: Option<u32>, all: usize) -> (&'static str, &'static str) {
    match seen {
        None => ("#4a4a4a", "white"),
        Some(seen) if seen as usize >= all => ("#d7ecd9", TEXT_COLOR),
        Some(seen) if seen as usize + 1 == all => ("#fbd38d", TEXT_COLOR),
        Some(seen) if seen as usize * 2 > all => ("#f39c4a", TEXT_COLOR),
        Some(_) => ("#c8502d", "white"),
    }
}

fn instances(canvas: &mut Canvas, history: &History, axis: &Axis, top: f64) -> f64 {
    steps(
        canvas,
        history,
        axis,
        top,
        ("instances", "#2a7f62"),
        |sample| sample.instances,
    )
}

fn queued(canvas: &mut Canvas, history: &History, axis: &Axis, top: f64) -> f64 {
    steps(
        canvas,
        history,
        axis,
        top,
        ("messages waiting", "#8a6d1d"),
        |sample| sample.queued,
    )
}

/// Draws one value of each sample as a stepped area.
fn steps(
    canvas: &mut Canvas,
    history: &History,
    axis: &Axis,
    top: f64,
    (title, color): (&str, &str),
    value: fn(&Sample) -> u32,
) -> f64 {
    let height = 48.0;
    let zero = top + height;
    let max = history.samples.iter().map(value).max().unwrap_or_default();
    name(canvas, top + 14.0, title, &[]);
    let (mut path, mut line) = (String::new(), String::new());
    for (at, sample) in history.samples.iter().enumerate() {
        let next = history
            .samples
            .get(at + 1)
            .map_or(history.length_ms, |next| next.at_ms);
        let y = zero - height * f64::from(value(sample)) / f64::from(max.max(1));
        let (from, to) = (axis.x(sample.at_ms), axis.x(next));
        let _ = write!(path, "M{from:.1} {zero:.1}V{y:.1}H{to:.1}V{zero:.1}z");
        let _ = write!(
            line,
            "{}{from:.1} {y:.1}H{to:.1}",
            if at == 0 { 'M' } else { 'L' }
        );
    }
    canvas.filled(&path, &format!("{color}40"));
    canvas.drawn(&line, color);
    canvas.line((LEFT, zero), (RIGHT, zero), "#999", 1.0);
    canvas.text(RIGHT + 6.0, top + 10.0, "small", FAINT, &max.to_string());
    canvas.text(RIGHT + 6.0, zero + 3.0, "small", FAINT, "0");
    zero
}

/// Draws the title of a row, with its color legend below.
fn name(canvas: &mut Canvas, y: f64, name: &str, colors: &[(&str, &str)]) {
    canvas.text_end(LEFT - 8.0, y, "name", TEXT_COLOR, name);
    for (at, (color, meaning)) in colors.iter().enumerate() {
        canvas.text_end(
            LEFT - 8.0,
            y + 16.0 * (at as f64 + 1.0),
            "small",
            color,
            meaning,
        );
    }
}
