//! Human-readable formatting: tables, detail views, ages and sizes.

use std::fmt::{self, Display};

use indicatif::{ProgressBar, ProgressStyle};
use maelstrom_model::terminal::sanitized;
pub(crate) use maelstrom_model::units::round_bytes as bytes;

mod details;

pub(crate) use details::DetailView;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub(crate) enum Format {
    #[default]
    Table,
    Wide,
    Json,
    Yaml,
    Name,
}

impl Format {
    /// Whether the output is a single machine-readable document.
    pub(crate) fn is_for_scripts(self) -> bool {
        matches!(self, Self::Json | Self::Yaml)
    }
}

/// The space between two columns.
const COLUMN_GAP: &str = "  ";

/// Table rendering options.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Style {
    pub(crate) wide: bool,
    pub(crate) headers: bool,
    pub(crate) color: bool,
}

/// A table without borders, its columns aligned.
#[derive(Debug)]
pub(crate) struct Table<'a, T> {
    items: &'a [T],
    /// Item names for `-o name`.
    pub(crate) names: Vec<String>,
    style: Style,
    /// The optional header, then one line per item.
    lines: Vec<String>,
}

impl<'a, T> Table<'a, T> {
    pub(crate) fn new<N: Display>(items: &'a [T], style: Style, name: impl Fn(&'a T) -> N) -> Self {
        Self {
            items,
            names: items.iter().map(|item| name(item).to_string()).collect(),
            style,
            lines: vec![String::new(); items.len() + usize::from(style.headers)],
        }
    }

    /// Adds a column with a cell for each item.
    pub(crate) fn column<C: Display>(mut self, title: &str, cell: impl Fn(&'a T) -> C) -> Self {
        let cells = self
            .items
            .iter()
            .map(|item| match &*cell(item).to_string() {
                "" => "-".to_owned(),
                text => sanitized(text).into_owned(),
            });
        let header = self.style.headers.then(|| title.to_owned());
        let cells: Vec<String> = header.into_iter().chain(cells).collect();

        let width = |cell: &String| cell.chars().count();
        let widest = cells.iter().map(width).max().unwrap_or(0);
        for (line, cell) in self.lines.iter_mut().zip(&cells) {
            if !line.is_empty() {
                line.push_str(COLUMN_GAP);
            }
            match title {
                "STATE" if self.style.color => line.push_str(&colorize_state(cell)),
                _ => line.push_str(cell),
            }
            line.push_str(&" ".repeat(widest - width(cell)));
        }
        self
    }

    /// Adds a column shown only with `-o wide`.
    pub(crate) fn wide<C: Display>(self, title: &str, cell: impl Fn(&'a T) -> C) -> Self {
        if self.style.wide {
            self.column(title, cell)
        } else {
            self
        }
    }

    /// Adds a column truncated to `max` characters unless `-o wide` is set.
    pub(crate) fn long<C: Display>(
        self,
        title: &str,
        max: usize,
        cell: impl Fn(&'a T) -> C,
    ) -> Self {
        let max = if self.style.wide { usize::MAX } else { max };
        self.column(title, |item| cut(&cell(item).to_string(), max))
    }
}

impl<T> Display for Table<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lines: Vec<&str> = self.lines.iter().map(|line| line.trim_end()).collect();
        f.write_str(&lines.join("\n"))
    }
}

/// A progress bar for a transfer of `total` bytes, if known. It is hidden unless stderr is a terminal, and
/// cleared on drop.
pub(crate) fn transfer_bar(total: Option<u64>) -> ProgressBar {
    let template = match total {
        Some(_) => "{bytes} of {total_bytes} {wide_bar} {bytes_per_sec}, {eta} left",
        None => "{msg}: {bytes}, {bytes_per_sec}",
    };
    let style = ProgressStyle::with_template(template);
    let bar = total.map_or_else(ProgressBar::no_length, ProgressBar::new);
    bar.with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
}

/// Formats an optional value, with `None` as an empty string.
pub(crate) fn optional(value: Option<impl Display>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}

/// Wraps a state name in its ANSI color code.
fn colorize_state(state: &str) -> String {
    let code = match state {
        "ready" | "alive" | "enabled" | "ok" => 32,
        "failing" | "unhealthy" | "conflict" | "down" | "suspect" | "orphaned" | "failed" => 31,
        "pulling" | "starting" | "draining" | "stopping" | "unknown" => 33,
        _ => return state.to_owned(),
    };
    format!("\u{1b}[{code}m{state}\u{1b}[0m")
}

/// Formats milliseconds using the two largest units: `45s`, `3m12s`, `5h2m`, `12d3h`.
pub(crate) fn age(ms: u64) -> String {
    let seconds = ms / 1000;
    let days = seconds / 86_400;
    let hours = seconds / 3600 % 24;
    let minutes = seconds / 60 % 60;
    let two = |large: u64, a: &str, small: u64, b: &str| match small {
        0 => format!("{large}{a}"),
        _ => format!("{large}{a}{small}{b}"),
    };
    match (days, hours, minutes) {
        (0, 0, 0) => format!("{seconds}s"),
        (0, 0, _) => two(minutes, "m", seconds % 60, "s"),
        (0, _, _) => two(hours, "h", minutes, "m"),
        _ => two(days, "d", hours, "h"),
    }
}

/// Truncates text to `max` characters, with an ellipsis.
fn cut(text: &str, max: usize) -> String {
    match text.char_indices().nth(max) {
        None => text.to_owned(),
        Some(_) => text
            .chars()
            .take(max.saturating_sub(1))
            .chain(['…'])
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STYLE: Style = Style {
        wide: false,
        headers: false,
        color: false,
    };

    #[test]
    fn a_table_is_aligned_and_shows_wide_columns_only_if_asked() {
        let table = |style| {
            Table::new(&[("a", 1, "ready"), ("long", 2, "")], style, |item| item.0)
                .column("NAME", |item| item.0)
                .wide("ID", |item| item.1)
                .column("STATE", |item| item.2)
                .long("TEXT", 4, |_| "abcdef")
                .to_string()
        };
        let headers = true;
        let wide = true;
        let color = true;
        assert_eq!(
            table(Style { headers, ..STYLE }),
            "NAME  STATE  TEXT\na     ready  abc…\nlong  -      abc…"
        );
        assert_eq!(
            table(Style { wide, ..STYLE }),
            "a     1  ready  abcdef\nlong  2  -      abcdef"
        );
        assert!(table(Style { color, ..STYLE }).contains("\u{1b}[32mready\u{1b}[0m"));
    }

    #[test]
    fn cells_are_sanitized() {
        let table = Table::new(&["a\u{1b}[2J"], STYLE, |name| name).column("NAME", |name| name);
        assert!(!table.to_string().contains('\u{1b}'));
    }

    #[test]
    fn ages_and_amounts_are_short() {
        for (ms, text) in [
            (0, "0s"),
            (45_999, "45s"),
            (192_000, "3m12s"),
            (180_000, "3m"),
            (18_120_000, "5h2m"),
            (1_047_600_000, "12d3h"),
        ] {
            assert_eq!(age(ms), text);
        }
        for (count, text) in [
            (0, "0B"),
            (1023, "1023B"),
            (1536, "1.5KiB"),
            (1 << 30, "1GiB"),
            (u64::MAX, "16383.9PiB"),
        ] {
            assert_eq!(bytes(count), text);
        }
        assert_eq!(cut("abcdef", 4), "abc…");
        assert_eq!(cut("abcd", 4), "abcd");
    }
}
