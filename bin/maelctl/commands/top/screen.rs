//! Renders an overview as the lines of `maelctl top`, for a given terminal size.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use maelstrom::admin::api::{ByteUsage, NodeState, Overview, ProblemView, RequestRates, Verdict};
use maelstrom::base::time::Wall;
use maelstrom::model::instance::InstanceState;
use maelstrom::model::node_mode::NodeMode;
use maelstrom::model::terminal::sanitized;

use crate::output::{Style, Table, age, bytes, disks, optional};

const BOLD: &str = "1";
const RED: &str = "1;31";
const YELLOW: &str = "1;33";
const GREEN: &str = "1;32";

/// Maximum width of wrapped text, for readability.
const TEXT_WIDTH: usize = 110;

#[derive(Debug)]
pub(crate) struct Screen<'a> {
    overview: &'a Overview,
    style: Style,
    columns: usize,
    /// Open problems, newest first.
    pub(crate) problems: Vec<&'a ProblemView>,
    /// Reason the overview is stale, if it is.
    pub(super) stale_reason: Option<&'a str>,
}

impl<'a> Screen<'a> {
    pub(crate) fn new(overview: &'a Overview, style: Style, columns: usize) -> Self {
        let problems = overview.problems.values();
        let mut problems: Vec<_> = problems.filter(|it| it.until.is_none()).collect();
        problems.sort_by_key(|problem| Reverse(problem.since));
        Self {
            overview,
            style,
            columns,
            problems,
            stale_reason: None,
        }
    }

    /// Renders at most `rows` lines, truncating the longest sections first.
    pub(super) fn lines(&self, rows: usize) -> Vec<String> {
        let mut parts = vec![
            self.summary(),
            self.problems
                .iter()
                .flat_map(|it| self.problem_lines(it))
                .collect(),
            self.nodes(),
            self.components(),
            self.schedules(),
            self.queues(),
        ];
        parts.retain(|part| !part.is_empty());
        let height = |max_lines: usize| {
            parts
                .iter()
                .map(|it| it.len().min(max_lines) + 1)
                .sum::<usize>()
                - 1
        };
        let longest = parts.iter().map(Vec::len).max().unwrap_or(0);
        let max_lines = (3..=longest)
            .rev()
            .find(|max_lines| height(*max_lines) <= rows);
        let max_lines = max_lines.unwrap_or(3);
        for part in parts.iter_mut().filter(|part| part.len() > max_lines) {
            let hidden = part.drain(max_lines - 1..).count();
            part.push(format!("... {hidden} more lines; see `maelctl top --once`"));
        }
        let lines = parts.join(&String::new());
        let lines = lines.iter().take(rows);
        lines
            .map(|line| truncate_line(line, self.columns))
            .collect()
    }

    /// Renders only the verdict and the open problems.
    pub(crate) fn status(&self) -> Vec<String> {
        let problems = self.problems.iter().map(|it| self.problem_lines(it));
        Vec::from_iter([self.summary()].into_iter().chain(problems)).join(&String::new())
    }

    fn summary(&self) -> Vec<String> {
        let Overview {
            health,
            nodes,
            rates,
            ..
        } = self.overview;
        let at = Wall(self.overview.at / 1000 * 1000);
        let headline = match (self.stale_reason, health.verdict) {
            (Some(why), _) => {
                self.painted(RED, &format!("Health unknown: {why}. Last updated {at}."))
            }
            (None, Verdict::Healthy) => self.painted(GREEN, &health.summary),
            (None, Verdict::Unknown) => self.painted(YELLOW, &health.summary),
            (None, Verdict::Problems) => self.painted(RED, &health.summary),
        };
        let responding = nodes.values().filter(|node| node.answered).count();
        let total = RequestRates {
            requests: rates.values().fold(0.0, |sum, it| sum + it.requests),
            errors: rates.values().fold(0.0, |sum, it| sum + it.errors),
            ..RequestRates::default()
        };
        let totals = format!(
            "{responding} of {} up, {}, {}, {:.1} req/s, {} errors",
            pluralize(nodes.len(), "node"),
            pluralize(self.overview.components.len(), "component"),
            pluralize(self.overview.instances.len(), "instance"),
            total.requests,
            error_rate(&total),
        );
        vec![headline, totals]
    }

    fn problem_lines(&self, problem: &ProblemView) -> Vec<String> {
        let title = format!("! {} (for {})", problem.title, self.since(problem.since));
        let before = problem.before.iter().map(|event| {
            let ago = self.since(event.at);
            format!(
                "Possible cause ({ago} ago): {} {}",
                event.subject, event.text
            )
        });
        let width = self.columns.min(TEXT_WIDTH).saturating_sub(2);
        let texts = [problem.text.clone()].into_iter().chain(before);
        let texts = texts.flat_map(|text| wrapped(&text, width));
        let commands = problem.commands.iter();
        let commands = commands.map(|[command, why]| format!("$ {command}  # {why}"));
        let details = texts.chain(commands);
        let details = details.map(|line| format!("  {}", sanitized(&line)));
        [self.painted(RED, &title)]
            .into_iter()
            .chain(details)
            .collect()
    }

    fn nodes(&self) -> Vec<String> {
        let nodes: Vec<_> = self.overview.nodes.iter().collect();
        let usage = |usage: ByteUsage| format!("{}/{}", bytes(usage.used), bytes(usage.total));
        let table = Table::new(&nodes, self.style, |it| it.0)
            .column("NODE", |it| it.0)
            .column("STATE", |(_, node)| match node.mode {
                NodeMode::Cordoned | NodeMode::Draining if node.state == NodeState::Alive => {
                    node.mode.to_string()
                }
                NodeMode::Active | NodeMode::Cordoned | NodeMode::Draining => {
                    node.state.to_string()
                }
            })
            .column("INSTANCES", |(name, _)| {
                let instances = self.overview.instances.values();
                instances.filter(|it| it.node == **name).count()
            })
            .column("LOAD", |it| optional(it.1.load.map(|n| format!("{n:.2}"))))
            .column("MEMORY", |it| optional(it.1.memory.map(usage)))
            .column("DISK", |it| disks(it.1.disk, it.1.docker_disk, usage));
        self.table(&table)
    }

    /// Renders the component table: failing components first, then running ones.
    fn components(&self) -> Vec<String> {
        let mut states = BTreeMap::<&str, Vec<InstanceState>>::new();
        for instance in self.overview.instances.values() {
            let states = states.entry(&instance.component).or_default();
            states.push(instance.state);
        }
        let states = |name: &str| states.get(name).map_or(&[][..], Vec::as_slice);
        let is_failing = |name: &str| {
            let mut problems = self.problems.iter();
            problems.any(|problem| problem.component.as_deref() == Some(name))
        };
        let rate = |name: &str, cell: fn(&RequestRates) -> String| {
            let rates = self.overview.rates.get(name);
            optional(rates.filter(|rates| rates.requests > 0.0).map(cell))
        };
        let mut components: Vec<_> = self.overview.components.iter().collect();
        components.sort_by_key(|(name, _)| (!is_failing(name), states(name).is_empty()));
        let table = Table::new(&components, self.style, |it| it.0)
            .column("COMPONENT", |it| it.0)
            .column("STATE", |(name, component)| match states(name) {
                [] if component.unavailable => "unavailable".to_owned(),
                _ if is_failing(name) => "failing".to_owned(),
                _ if component.completed => "completed".to_owned(),
                _ if component.stopped => "stopped".to_owned(),
                all if all.contains(&InstanceState::Ready) => "ready".to_owned(),
                [first, ..] => first.to_string(),
                [] => "scaled to zero".to_owned(),
            })
            .column("REQ/S", |it| rate(it.0, |r| format!("{:.1}", r.requests)))
            .column("ERRORS", |it| rate(it.0, error_rate))
            .column("P95", |it| {
                rate(it.0, |r| {
                    optional((r.p95_ms > 0.0).then(|| format!("{:.0}ms", r.p95_ms)))
                })
            })
            .column("INSTANCES", |it| states(it.0).len())
            .column("REVISION", |(_, component)| match component.rolling {
                Some([new, all]) => format!("{} ({new}/{all} updated)", component.revision),
                None => component.revision.to_string(),
            });
        self.table(&table)
    }

    fn schedules(&self) -> Vec<String> {
        let mut schedules: Vec<_> = self.overview.schedules.iter().collect();
        schedules.sort_by_key(|(_, schedule)| schedule.problem.is_none());
        let ago = |at| format!("{} ago", self.since(at));
        let ahead = |at: u64| format!("in {}", age(at.saturating_sub(self.overview.at)));
        let table = Table::new(&schedules, self.style, |it| it.0)
            .column("SCHEDULE", |it| it.0)
            .column("LAST RUN", |(_, schedule)| {
                let last = schedule.runs.last();
                optional(last.map(|run| format!("{} {}", run.status, ago(run.planned))))
            })
            .column("LAST SUCCESS", |it| optional(it.1.last_ok.map(ago)))
            .column("NEXT", |it| optional(it.1.next.map(ahead)))
            .column("COMPONENT", |it| &it.1.component);
        self.table(&table)
    }

    fn queues(&self) -> Vec<String> {
        let mut queues: Vec<_> = self.overview.queues.iter().collect();
        queues.sort_by_key(|(_, queue)| Reverse(queue.waiting));
        let table = Table::new(&queues, self.style, |it| it.0)
            .column("QUEUE", |it| it.0)
            .column("WAITING", |it| it.1.waiting)
            .column("IN FLIGHT", |it| it.1.in_flight)
            .column("PROCESSED", |it| it.1.done)
            .column("DEAD LETTERS", |it| it.1.dead)
            .column("COMPONENT", |it| &it.1.component);
        self.table(&table)
    }

    /// Renders a table, or nothing if it has no rows.
    fn table<T>(&self, table: &Table<'_, T>) -> Vec<String> {
        if table.names.is_empty() {
            return Vec::new();
        }
        let mut lines: Vec<String> = table.to_string().lines().map(str::to_owned).collect();
        if let Some(header) = lines.first_mut().filter(|_| self.style.headers) {
            *header = self.painted(BOLD, header);
        }
        lines
    }

    fn painted(&self, code: &str, text: &str) -> String {
        if self.style.color {
            format!("\u{1b}[{code}m{}\u{1b}[0m", sanitized(text))
        } else {
            sanitized(text).into_owned()
        }
    }

    fn since(&self, at: u64) -> String {
        age(self.overview.at.saturating_sub(at))
    }
}

fn pluralize(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

fn error_rate(rates: &RequestRates) -> String {
    if rates.errors > 0.0 && rates.requests > 0.0 {
        format!("{:.1}%", rates.errors / rates.requests * 100.0)
    } else {
        "0%".to_owned()
    }
}

/// Word-wraps text to `width`.
fn wrapped(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.chars().count() + word.chars().count() < width => {
                line.extend([" ", word]);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

/// Truncates a line so that the last column stays empty, because terminals handle that column
/// inconsistently. Color codes count as zero width.
fn truncate_line(line: &str, columns: usize) -> String {
    let max_width = columns.saturating_sub(1);
    if sanitized(line).chars().count() <= max_width {
        return line.to_owned();
    }
    let (mut shown, mut is_code) = (0, false);
    let kept = line.chars().filter(|&ch| {
        if is_code || ch == '\u{1b}' {
            is_code = ch != 'm';
            return true;
        }
        shown += 1;
        shown < max_width
    });
    kept.chain(['…']).collect()
}

#[cfg(test)]
mod tests {
    use maelstrom::admin::api::HealthView;
    use serde_json::json;

    use super::*;

    /// Builds an overview of 50 components. The last has a problem whose text contains a
    /// clear-screen escape sequence.
    fn overview() -> Overview {
        let component = json!({"kind": "service", "revision": 2, "max": 1, "stopped": false});
        let component = serde_json::from_value(component).expect("a component");
        let problem = json!({
            "key": "errors/c49", "kind": "errors", "what": "component", "subject": "c49", "component": "c49",
            "title": "c49 answers with errors", "text": "It said \u{1b}[2J and much more than fits in a line.",
            "since": 60_000, "commands": [["maelctl logs c49", "read why"]],
        });
        let problem = serde_json::from_value(problem).expect("a problem");
        let names = (0..50).map(|number| format!("c{number:02}"));
        Overview {
            at: 240_000,
            health: HealthView::new(1, None),
            components: names.zip(std::iter::repeat(component)).collect(),
            problems: [("errors/c49".to_owned(), problem)].into(),
            ..Overview::default()
        }
    }

    fn style(color: bool) -> Style {
        Style {
            wide: false,
            headers: true,
            color,
        }
    }

    #[test]
    fn a_small_terminal_shows_the_problem_and_its_component_first() {
        let lines = Screen::new(&overview(), style(true), 40).lines(14);
        let lines: Vec<_> = lines.iter().map(|line| sanitized(line)).collect();
        assert_eq!(lines.len(), 14, "{lines:#?}");
        assert!(lines.iter().all(|line| line.chars().count() < 40));
        assert_eq!(lines[0], "1 problem.");
        assert_eq!(lines[3], "! c49 answers with errors (for 3m)");
        assert!(lines[9].starts_with("c49        failing"), "{lines:#?}");
        assert!(lines[13].starts_with("... 46 more lines"), "{lines:#?}");
    }

    #[test]
    fn no_escape_sequences_without_color() {
        let lines = Screen::new(&overview(), style(false), usize::MAX).lines(usize::MAX);
        assert!(!lines.concat().contains('\u{1b}'), "{lines:#?}");
        assert!(lines.last().is_some_and(|line| line.starts_with("c48")));
    }

    #[test]
    fn stale_overview_is_never_green() {
        let overview = Overview {
            health: HealthView::new(0, None),
            ..Overview::default()
        };
        let mut screen = Screen::new(&overview, style(false), 80);
        assert_eq!(screen.lines(24)[0], "Healthy.");
        screen.stale_reason = Some("no response");
        assert!(screen.lines(24)[0].starts_with("Health unknown: no response."));
    }
}
