//! Routes with a method or path parameters, such as `GET /todos/{id}`.

use std::sync::Arc;

use maelstrom_model::source::{Http, Segment};

use super::RouteTarget;

/// Longer paths match no template, because their parameters would not fit into a forwarded request's
/// head. API Gateway allows 10 KiB.
const PATH_MAX: usize = 16 << 10;

/// The method and path of a template route.
#[derive(Debug)]
pub struct Template {
    pub method: String,
    pub path: String,
}

impl Template {
    /// The names and percent-encoded values of the parameters in a matching path.
    pub fn parameters<'a>(&'a self, path: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
        let values = path.splitn(self.greedy_position().unwrap_or(usize::MAX), '/');
        let pairs = self.path.split('/').zip(values);
        pairs.filter_map(|(segment, value)| Some((Segment::parameter_name(segment)?, value)))
    }

    fn greedy_position(&self) -> Option<usize> {
        self.path
            .ends_with("+}")
            .then(|| self.path.split('/').count())
    }
}

/// How closely a route's method matches that of a request. Higher is closer.
pub(super) fn method_rank(route: &str, request: &str) -> Option<u8> {
    match (route, request) {
        (Http::ANY_METHOD, _) => Some(0),
        ("GET", "HEAD") => Some(1),
        _ => (route == request).then_some(2),
    }
}

/// The template routes of one host.
#[derive(Debug, Default)]
pub(super) struct Templates(Vec<Group>);

/// Routes that can share a router. matchit rejects `/{id}` next to `/{proxy+}`, which API Gateway
/// allows, so each position of the greedy parameter has its own.
#[derive(Debug)]
struct Group {
    method: String,
    greedy_position: Option<usize>,
    router: matchit::Router<Arc<RouteTarget>>,
}

impl Templates {
    pub(super) fn insert(
        &mut self,
        template: &Template,
        target: Arc<RouteTarget>,
    ) -> Result<(), matchit::InsertError> {
        let greedy_position = template.greedy_position();
        let found = self.0.iter().position(|group| {
            group.method == template.method && group.greedy_position == greedy_position
        });
        let at = found.unwrap_or_else(|| {
            self.0.push(Group {
                method: template.method.clone(),
                greedy_position,
                router: matchit::Router::new(),
            });
            self.0.len() - 1
        });

        let path = match greedy_position.and_then(|_| template.path.rsplit_once('/')) {
            Some((parent, _)) => format!("{parent}/{{*rest}}"),
            None => template.path.clone(),
        };
        self.0[at].router.insert(path, target)
    }

    /// Finds the route with the most specific path, and among those the closest method.
    pub(super) fn lookup(&self, method: &str, path: &str) -> Option<&Arc<RouteTarget>> {
        if path.len() > PATH_MAX {
            return None;
        }

        let matches = self.0.iter().filter_map(|group| {
            let rank = method_rank(&group.method, method)?;
            let target = group.lookup(path)?;
            Some((&target.template.as_ref()?.path, rank, target))
        });
        matches
            .max_by(|a, b| {
                Segment::split(a.0)
                    .cmp(Segment::split(b.0))
                    .then(a.1.cmp(&b.1))
            })
            .map(|(_, _, target)| target)
    }
}

impl Group {
    fn lookup(&self, path: &str) -> Option<&Arc<RouteTarget>> {
        let trimmed = path.strip_suffix('/').filter(|rest| rest.len() > 1);
        let found = self.router.at(trimmed.unwrap_or(path)).ok()?;
        let is_complete = found.params.iter().all(|(_, value)| !value.is_empty());
        is_complete.then_some(found.value)
    }
}
