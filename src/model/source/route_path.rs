//! The path of a route, with parameters in the syntax of API Gateway: `/todos/{id}`, `/{proxy+}`.

use std::collections::BTreeSet;

use crate::{ValueError, address};

/// matchit panics above 25 parameters.
const PARAMETERS_MAX: usize = 16;

/// A segment of a route's path. Parameter names are omitted, because they do not affect matching.
/// More specific segments compare greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Segment<'a> {
    /// `{name+}`, which matches the rest of the path.
    Greedy,
    /// `{name}`, which matches one non-empty segment.
    Parameter,
    Literal(&'a str),
}

impl<'a> Segment<'a> {
    /// Splits a path. The root has no segments.
    pub fn split(path: &'a str) -> impl Iterator<Item = Self> {
        path.split_terminator('/')
            .skip(1)
            .map(|text| match text.as_bytes() {
                [b'{', .., b'+', b'}'] => Self::Greedy,
                [b'{', .., b'}'] => Self::Parameter,
                _ => Self::Literal(text),
            })
    }

    /// Returns the name in `{name}` or `{name+}`.
    pub fn parameter_name(text: &str) -> Option<&str> {
        let name = text.strip_prefix('{')?.strip_suffix('}')?;
        Some(name.strip_suffix('+').unwrap_or(name))
    }
}

pub(super) fn parse(text: &str) -> Result<String, ValueError> {
    // As a literal, Express's `:id` would silently match and protect nothing.
    if text.contains("/:") || text.contains("/<") {
        return Err(ValueError::new(
            "uses an unsupported parameter syntax",
            "parameters in braces, as in /todos/{id}",
        ));
    }

    if !text.contains(['{', '}']) {
        return address::parse_prefix(text);
    }
    address::parse_prefix(&text.replace(['{', '}'], "_"))?;

    let reject = |problem: String| {
        let allowed = "parameters that are whole segments, as in /todos/{id} or /files/{path+}";
        Err(ValueError::new(problem, allowed))
    };
    let is_name = |name: &&str| {
        !name.is_empty()
            && name
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte))
    };

    let path = text.strip_suffix('/').unwrap_or(text);
    let mut names = BTreeSet::new();
    for segment in path
        .split('/')
        .filter(|segment| segment.contains(['{', '}']))
    {
        let Some(name) = Segment::parameter_name(segment).filter(is_name) else {
            return reject(format!("has the invalid parameter `{segment}`"));
        };
        if !names.insert(name) {
            return reject(format!("has the duplicate parameter `{name}`"));
        }
    }

    if path.contains("+}/") {
        return reject(
            "must not have path segments after a greedy parameter such as `{path+}`".to_owned(),
        );
    }
    if names.len() > PARAMETERS_MAX {
        return reject(format!("has more than {PARAMETERS_MAX} parameters"));
    }
    Ok(path.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_parameters_are_rejected() {
        assert_eq!(parse("/a/{b}/{c+}/").expect("a path"), "/a/{b}/{c+}");
        let many: String = (0..26).map(|n| format!("/{{p{n}}}")).collect();
        let malformed = "/:a {a} /{} /{+} /{a /a} /x{a} /{a}.json /{*a} /{{a}} /{a}/{a+} /{a+}/b /{a}/.. /{a/b}";
        for path in malformed.split(' ').chain([many.as_str()]) {
            assert!(parse(path).is_err(), "{path}");
        }
    }
}
