//! `maelctl help runbook`: prints the runbooks that alerts name. They are compiled in, so that they
//! match the installed version and are available during an outage.

use crate::context::Context;
use crate::exit::Failure;

const PAGES: [&str; 2] = [
    include_str!("../../../../docs/operations/runbooks.md"),
    include_str!("../../../../docs/operations/troubleshooting.md"),
];

/// Prints a runbook, or all names if `name` is empty.
pub(super) fn run(name: &str, context: &Context) -> Result<(), Failure> {
    if name.is_empty() {
        return all().try_for_each(|(name, _)| context.print(name));
    }
    let text = find(name).ok_or_else(|| {
        Failure::usage(format!("unknown runbook `{name}`"))
            .hint("run `maelctl help runbook` to list the runbooks")
    })?;
    context.print(text.trim())
}

/// The name and text of each runbook. A runbook is a section whose heading is a single word.
fn all() -> impl Iterator<Item = (&'static str, &'static str)> {
    PAGES
        .into_iter()
        .flat_map(|page| page.split("\n## ").skip(1))
        .filter_map(|section| section.split_once('\n'))
        .filter(|(heading, _)| !heading.contains(' '))
}

fn find(name: &str) -> Option<&'static str> {
    all().find_map(|(known, text)| (known == name).then_some(text))
}

#[cfg(test)]
mod tests {
    use maelstrom_model::alert::ProblemKind;
    use strum::VariantArray as _;

    use super::*;

    /// Asserts that every runbook that `text` names exists, and returns their number.
    fn check_references(text: &str) -> usize {
        let references: Vec<_> = text.split("maelctl help runbook ").skip(1).collect();
        for rest in &references {
            let name = rest.split(['`', '"', ' ', '\n']).next().expect("a name");
            assert!(find(name).is_some(), "runbook `{name}` does not exist");
        }
        references.len()
    }

    #[test]
    fn every_problem_kind_and_prometheus_rule_names_an_existing_runbook() {
        for kind in ProblemKind::VARIANTS {
            assert_eq!(check_references(&kind.runbook_command()), 1);
        }
        let rules = include_str!("../../../../packaging/monitoring/rules.yml")
            .replace("{{ $labels.kind }}", "crash");
        for rule in rules.split("- alert:").skip(1) {
            assert_eq!(check_references(rule), 1, "{rule}");
        }
    }

    #[test]
    fn each_runbook_has_a_name_of_its_own() {
        for (name, text) in all() {
            assert_eq!(find(name), Some(text), "{name}");
        }
    }

    #[test]
    fn runbooks_refer_to_existing_runbooks() {
        assert!(all().map(|(_, text)| check_references(text)).sum::<usize>() > 0);
    }
}
