//! SVG primitives, colors, escaping and the shared time axis.

use std::fmt::Write as _;

use super::super::history::History;

/// Image width, chosen to fit a laptop screen and a landscape page.
pub const WIDTH: f64 = 1400.0;

/// The x coordinate at which the time axis starts. Row names are drawn to its left.
pub const LEFT: f64 = 176.0;

/// The x coordinate at which the time axis ends. Value scales are drawn to its right.
pub const RIGHT: f64 = 1330.0;

/// The color reserved for failures.
pub const FAILURE_COLOR: &str = "#d0021b";

/// The color that indicates success.
pub const SUCCESS_COLOR: &str = "#1a7f37";

const STYLE: &str = "text{font-family:'DejaVu Sans',Verdana,'Helvetica Neue',Arial,sans-serif;font-size:12px}\
.title{font-size:24px;font-weight:bold}.name{font-size:13px;font-weight:bold}.note{font-size:12px}\
.small{font-size:10.5px}";

/// SVG shapes, in the order in which they are drawn.
#[derive(Debug, Default)]
pub struct Canvas(String);

impl Canvas {
    pub fn text(&mut self, x: f64, y: f64, class: &str, color: &str, text: &str) {
        self.anchored(("start", x, y), class, color, text);
    }

    /// Draws text that is right-aligned at `x`.
    pub fn text_end(&mut self, x: f64, y: f64, class: &str, color: &str, text: &str) {
        self.anchored(("end", x, y), class, color, text);
    }

    /// Draws text that is centered at `x`.
    pub fn text_middle(&mut self, x: f64, y: f64, class: &str, color: &str, text: &str) {
        self.anchored(("middle", x, y), class, color, text);
    }

    fn anchored(&mut self, (anchor, x, y): (&str, f64, f64), class: &str, color: &str, text: &str) {
        let text = escape(text);
        self.put(format_args!(
            r#"<text x="{x:.1}" y="{y:.1}" class="{class}" fill="{color}" text-anchor="{anchor}">{text}</text>"#
        ));
    }

    /// Draws a rectangle with an optional tooltip. `attributes` contains additional SVG attributes.
    pub fn area(
        &mut self,
        (x, y): (f64, f64),
        (width, height): (f64, f64),
        color: &str,
        attributes: &str,
        tooltip: &str,
    ) {
        let tooltip = if tooltip.is_empty() {
            String::new()
        } else {
            format!("<title>{}</title>", escape(tooltip))
        };
        self.put(format_args!(
            r#"<rect x="{x:.1}" y="{y:.1}" width="{width:.1}" height="{height:.1}" fill="{color}" {attributes}>{tooltip}</rect>"#
        ));
    }

    pub fn line(&mut self, from: (f64, f64), to: (f64, f64), color: &str, width: f64) {
        self.stroke(from, to, color, &format!(r#"stroke-width="{width}""#));
    }

    pub fn dashed(&mut self, from: (f64, f64), to: (f64, f64), color: &str) {
        self.stroke(
            from,
            to,
            color,
            r#"stroke-dasharray="4 3" stroke-opacity="0.6""#,
        );
    }

    fn stroke(
        &mut self,
        (x1, y1): (f64, f64),
        (x2, y2): (f64, f64),
        color: &str,
        attributes: &str,
    ) {
        self.put(format_args!(
            r#"<line x1="{x1:.1}" y1="{y1:.1}" x2="{x2:.1}" y2="{y2:.1}" stroke="{color}" {attributes}/>"#
        ));
    }

    pub fn filled(&mut self, path: &str, color: &str) {
        self.put(format_args!(r#"<path d="{path}" fill="{color}"/>"#));
    }

    /// Strokes a path.
    pub fn drawn(&mut self, path: &str, color: &str) {
        self.put(format_args!(
            r#"<path d="{path}" fill="none" stroke="{color}" stroke-width="1.6"/>"#
        ));
    }

    /// Draws a violation marker: a downward-pointing triangle with a tooltip.
    pub fn mark(&mut self, x: f64, y: f64, tooltip: &str) {
        let tooltip = escape(tooltip);
        self.put(format_args!(
            r#"<path d="M{x:.1} {y:.1}l-7 -13h14z" fill="{FAILURE_COLOR}" stroke="white"><title>{tooltip}</title></path>"#
        ));
    }

    pub fn append(&mut self, other: Self) {
        self.0.push_str(&other.0);
    }

    /// The complete SVG document.
    pub fn finish(self, height: f64) -> String {
        let size =
            format!(r#"width="{WIDTH}" height="{height:.0}" viewBox="0 0 {WIDTH} {height:.0}""#);
        let background = r#"<rect width="100%" height="100%" fill="white"/>"#;
        format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" {size}>\n<style>{STYLE}</style>\n{background}\n{}</svg>\n",
            self.0
        )
    }

    fn put(&mut self, shape: std::fmt::Arguments<'_>) {
        let _ = writeln!(self.0, "{shape}");
    }
}

/// The time axis, from left to right.
#[derive(Debug, Clone, Copy)]
pub struct Axis {
    length_ms: u64,
}

impl Axis {
    pub fn new(history: &History) -> Self {
        Self {
            length_ms: history.length_ms.max(1),
        }
    }

    pub fn x(&self, ms: u64) -> f64 {
        LEFT + (RIGHT - LEFT) * ms.min(self.length_ms) as f64 / self.length_ms as f64
    }

    /// Draws faint vertical lines through all rows.
    pub fn grid(&self, canvas: &mut Canvas, top: f64, bottom: f64) {
        self.ticks()
            .for_each(|ms| canvas.line((self.x(ms), top), (self.x(ms), bottom), "#e6e6e6", 1.0));
    }

    pub fn labels(&self, canvas: &mut Canvas, y: f64) {
        canvas.text_end(LEFT - 24.0, y, "small", "#777", "min:s");
        self.ticks()
            .for_each(|ms| canvas.text_middle(self.x(ms), y, "small", "#777", &clock(ms)));
    }

    /// Returns the times of the axis tick marks in milliseconds: multiples of a round interval,
    /// about twenty at most.
    fn ticks(&self) -> impl Iterator<Item = u64> + use<> {
        let steps = [5, 10, 30, 60, 120, 300, 600, 1800, 3600].map(|seconds| seconds * 1000);
        let length = self.length_ms;
        let step = steps
            .into_iter()
            .find(|step| length / step <= 20)
            .unwrap_or(length / 10);
        (0..=length / step).map(move |tick| tick * step)
    }
}

/// Formats a time as minutes and seconds.
pub fn clock(ms: u64) -> String {
    format!("{}:{:02}", ms / 60_000, ms / 1000 % 60)
}

/// Formats a number with narrow spaces between groups of three digits.
pub fn thousands(number: usize) -> String {
    let digits = number.to_string();
    let gap = |at: usize| at > 0 && (digits.len() - at).is_multiple_of(3);
    digits
        .char_indices()
        .flat_map(|(at, digit)| gap(at).then_some('\u{202f}').into_iter().chain([digit]))
        .collect()
}

/// Escapes text for content or attributes. Characters that XML does not allow are removed.
fn escape(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for ch in text.chars() {
        match ch {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            '\'' => out.push_str("&#39;"),
            '\n' => out.push('\n'),
            ch if ch.is_control() || matches!(ch, '\u{fffe}' | '\u{ffff}') => {}
            ch => out.push(ch),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_grouped_by_three_digits() {
        let parted =
            [0, 999, 1000, 1_234_567].map(|number| thousands(number).replace('\u{202f}', " "));
        assert_eq!(parted, ["0", "999", "1 000", "1 234 567"]);
    }

    #[test]
    fn an_axis_has_few_ticks_however_long_the_run() {
        for length_ms in [1, 900, 60_000, 700_000, 90_000_000] {
            let count = Axis { length_ms }.ticks().count();
            assert!((1..=21).contains(&count), "{count} for {length_ms}");
        }
    }
}
