//! Renders an overview as the lines of `maelctl status`, for a given terminal width.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_admin::api::{Overview, ProblemView, Verdict};
use maelstrom_model::alert::ProblemKind;
use maelstrom_model::terminal::sanitized;

use crate::output::{Style, age};

const RED: &str = "1;31";
const YELLOW: &str = "1;33";
const GREEN: &str = "1;32";

/// Maximum width of wrapped text, for readability.
const TEXT_WIDTH: usize = 110;

#[derive(Debug)]
pub(super) struct Screen<'a> {
    overview: &'a Overview,
    style: Style,
    columns: usize,
    /// Open problems, causes first: dead nodes and engines, then the oldest.
    pub(super) problems: Vec<&'a ProblemView>,
}

impl<'a> Screen<'a> {
    pub(super) fn new(overview: &'a Overview, style: Style, columns: usize) -> Self {
        let mut problems: Vec<_> = overview
            .problems
            .values()
            .filter(|it| it.until.is_none())
            .collect();
        problems.sort_by_key(|problem| {
            let is_cause = matches!(
                problem.kind.known(),
                Some(ProblemKind::Node | ProblemKind::Docker)
            );
            (!is_cause, problem.since)
        });
        Self {
            overview,
            style,
            columns,
            problems,
        }
    }

    /// Renders the verdict and the open problems.
    pub(super) fn status(&self) -> Vec<String> {
        let problems = self.problems.iter().map(|it| self.problem_lines(it));
        [self.summary()]
            .into_iter()
            .chain(problems)
            .chain(self.limits())
            .collect::<Vec<_>>()
            .join(&String::new())
    }

    /// Describes the components whose events wait at a limit. That is a problem only once they fail.
    fn limits(&self) -> impl Iterator<Item = Vec<String>> {
        let components = self.overview.components.iter();
        components.filter_map(|(name, component)| {
            let limit = component.limit.as_ref()?;
            let is_told = self
                .problems
                .iter()
                .any(|it| it.subject == *name && it.kind == ProblemKind::Overloaded);
            let text = format!("Events for {name} are waiting. {limit}");
            (!is_told).then(|| wrapped(&text, self.columns.min(TEXT_WIDTH)))
        })
    }

    fn summary(&self) -> Vec<String> {
        let Overview {
            health,
            nodes,
            rates,
            ..
        } = self.overview;
        let color = match health.verdict.known().unwrap_or_default() {
            Verdict::Healthy => GREEN,
            Verdict::Unknown => YELLOW,
            Verdict::Problems => RED,
        };
        let headline = self.painted(color, &health.summary);

        let responding = nodes.values().filter(|node| node.answered).count();
        let requests = rates.values().fold(0.0, |sum, it| sum + it.requests);
        let errors = rates.values().fold(0.0, |sum, it| sum + it.errors);
        let totals = format!(
            "{responding} of {} up, {}, {}, {requests:.1} req/s, {} errors",
            pluralize(nodes.len(), "node"),
            pluralize(self.overview.components.len(), "component"),
            pluralize(self.overview.instances.len(), "instance"),
            error_rate(errors, requests),
        );

        let components = self.overview.components.values();
        let asleep = components
            .filter(|it| it.asleep)
            .filter_map(|it| it.project.as_ref())
            .collect::<BTreeSet<_>>()
            .len();
        let asleep = (asleep > 0).then(|| format!("{} asleep", pluralize(asleep, "project")));
        let lines = [headline, totals].into_iter().chain(asleep);
        lines
            .chain(self.paused_routes())
            .chain(self.failovers())
            .collect()
    }

    /// Names the routes that serve nobody. That was asked for, and so is no problem.
    fn paused_routes(&self) -> Vec<String> {
        let components = self.overview.components.values();
        let names: Vec<_> = components.flat_map(|it| it.paused_routes.clone()).collect();
        if names.is_empty() {
            return Vec::new();
        }

        let names = names.join(", ");
        let text = format!("Paused routes: {names}. Resume one with `maelctl es resume NAME`.");
        wrapped(&text, self.columns.min(TEXT_WIDTH))
    }

    /// Groups the projects that have failover by its state.
    fn failovers(&self) -> Vec<String> {
        let mut by_state = BTreeMap::<_, Vec<_>>::new();
        for (name, project) in &self.overview.projects {
            if let Some(failover) = &project.failover {
                by_state
                    .entry(&failover.text)
                    .or_default()
                    .push(name.as_str());
            }
        }
        let lines = by_state.into_iter().flat_map(|(state, names)| {
            let text = format!("Failover of {}: {state}", names.join(", "));
            wrapped(&text, self.columns.min(TEXT_WIDTH))
        });
        lines.collect()
    }

    fn problem_lines(&self, problem: &ProblemView) -> Vec<String> {
        let title = format!("! {} (for {})", problem.title, self.since(problem.since));
        let release = problem.release.iter().map(|release| {
            let name = &release.name;
            let ago = self.since(release.at);
            format!(
                "Last deployed: {name}, {ago} ago. To roll back, run `{}`.",
                release.rollback
            )
        });

        let width = self.columns.min(TEXT_WIDTH).saturating_sub(2);
        let texts = [problem.output.after(&problem.text)]
            .into_iter()
            .chain(release)
            .flat_map(|text| wrapped(&text, width));
        let commands = problem
            .commands
            .iter()
            .map(|[command, why]| format!("$ {command}  # {why}"));
        let details = texts
            .chain(commands)
            .map(|line| format!("  {}", sanitized(&line)));
        [self.painted(RED, &title)]
            .into_iter()
            .chain(details)
            .collect()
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

fn error_rate(errors: f64, requests: f64) -> String {
    if errors > 0.0 && requests > 0.0 {
        format!("{:.1}%", errors / requests * 100.0)
    } else {
        "0%".to_owned()
    }
}

/// Word-wraps text to `width`. A command in backticks stays on one line, so that it can be copied.
fn wrapped(text: &str, width: usize) -> Vec<String> {
    let mut is_in_command = false;
    let words = text.split(|c: char| {
        is_in_command ^= c == '`';
        c.is_whitespace() && !is_in_command
    });

    let mut lines: Vec<String> = Vec::new();
    for word in words.filter(|word| !word.is_empty()).map(sanitized) {
        match lines.last_mut() {
            Some(line) if line.chars().count() + word.chars().count() < width => {
                line.extend([" ", &word]);
            }
            _ => lines.push(word.into_owned()),
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use maelstrom_admin::api::HealthView;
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
    fn a_small_terminal_shows_the_problem_within_its_width() {
        let styled = Screen::new(&overview(), style(true), 40).status();
        let lines: Vec<_> = styled.iter().map(|line| sanitized(line)).collect();
        assert!(lines[3..].iter().all(|line| line.chars().count() < 40));
        assert_eq!(lines[0], "1 problem.");
        assert_eq!(lines[3], "! c49 answers with errors (for 3m)");
    }

    #[test]
    fn no_escape_sequences_without_color() {
        let lines = Screen::new(&overview(), style(false), usize::MAX).status();
        assert!(!lines.concat().contains('\u{1b}'), "{lines:#?}");
    }
}
