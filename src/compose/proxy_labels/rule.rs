//! Parses the Traefik rules that consist of hosts, paths and methods.

use super::{ROUTES_MAX, split};

const DEPTH_MAX: usize = 16;

/// One alternative of a rule. `None` matches everything.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Match<'a> {
    pub(super) host: Option<&'a str>,
    pub(super) path: Option<&'a str>,
    /// Whether `path` is a whole path instead of a prefix.
    pub(super) is_exact: bool,
    pub(super) method: Option<&'a str>,
}

/// A route with a method matches only whole paths.
fn is_routable(all: &[Match<'_>]) -> bool {
    all.iter().all(|one| one.is_exact || one.method.is_none())
}

/// Parses a rule of Traefik 2 or 3.
pub(super) fn parse(mut text: &str) -> Option<Vec<Match<'_>>> {
    let all = expression(&mut text, 0)?;
    (text.trim().is_empty() && is_routable(&all)).then_some(all)
}

/// Parses a rule of Traefik 1, such as `Host:a,b;PathPrefix:/api`.
pub(super) fn parse_v1(text: &str) -> Option<Vec<Match<'_>>> {
    text.split_terminator(';')
        .try_fold(vec![Match::default()], |all, part| {
            let (name, values) = part.split_once(':')?;
            intersect(&all, &matcher(name.trim_end_matches("Strip"), values)?)
        })
        .filter(|all| is_routable(all))
}

/// Parses a provider constraint that requires one label.
pub(super) fn parse_constraint(text: &str) -> Option<(&str, &str)> {
    let inner = text.trim().strip_prefix("Label(")?.strip_suffix(')')?;
    let (key, value) = inner.split_once(',').filter(|_| !inner.contains(')'))?;
    Some(
        [key, value]
            .map(|one| one.trim_matches(['`', '"', ' ']))
            .into(),
    )
}

fn eat(text: &mut &str, token: &str) -> bool {
    let rest = text.trim_start().strip_prefix(token);
    *text = rest.unwrap_or(*text);
    rest.is_some()
}

fn expression<'a>(text: &mut &'a str, depth: usize) -> Option<Vec<Match<'a>>> {
    let mut all = Vec::new();
    while depth < DEPTH_MAX && all.len() < ROUTES_MAX {
        let mut term = operand(text, depth)?;
        while eat(text, "&&") {
            term = intersect(&term, &operand(text, depth)?)?;
        }
        all.extend(term);
        if !eat(text, "||") {
            return Some(all);
        }
    }
    None
}

fn operand<'a>(text: &mut &'a str, depth: usize) -> Option<Vec<Match<'a>>> {
    if eat(text, "(") {
        let inner = expression(text, depth + 1)?;
        return eat(text, ")").then_some(inner);
    }
    let (name, rest) = text.split_once('(')?;
    let (values, rest) = rest.split_once(')')?;
    *text = rest;
    matcher(name, values)
}

fn matcher<'a>(name: &str, values: &'a str) -> Option<Vec<Match<'a>>> {
    let name = name.trim().to_ascii_lowercase();
    let one = |value: &'a str| {
        let value = value.trim_matches(['`', '"']);
        let is_any = [
            ".+",
            ".*",
            "^.+$",
            "^.*$",
            "{host:.+}",
            "{any:.+}",
            "{catchall:.*}",
        ]
        .contains(&value);
        match name.as_str() {
            "host" => Some(Match {
                host: Some(value),
                ..Match::default()
            }),
            "pathprefix" => Some(Match {
                path: Some(value),
                ..Match::default()
            }),
            // A route's path cannot end with a slash.
            "path" if value == "/" || !value.ends_with('/') => Some(Match {
                path: Some(value),
                is_exact: true,
                ..Match::default()
            }),
            "method" => Some(Match {
                method: Some(value),
                ..Match::default()
            }),
            "hostregexp" if is_any => Some(Match::default()),
            _ => None,
        }
    };
    let all: Vec<_> = split(values).map(one).collect::<Option<_>>()?;
    (1..=ROUTES_MAX).contains(&all.len()).then_some(all)
}

fn intersect<'a>(left: &[Match<'a>], right: &[Match<'a>]) -> Option<Vec<Match<'a>>> {
    (left.len() * right.len() <= ROUTES_MAX).then_some(())?;
    let pairs = left.iter().flat_map(|a| right.iter().map(move |b| (a, b)));
    pairs
        .map(|(a, b)| {
            let is_simple = a.host.and(b.host).is_none()
                && a.path.and(b.path).is_none()
                && a.method.and(b.method).is_none();
            is_simple.then_some(Match {
                host: a.host.or(b.host),
                path: a.path.or(b.path),
                is_exact: a.is_exact || b.is_exact,
                method: a.method.or(b.method),
            })
        })
        .collect()
}
