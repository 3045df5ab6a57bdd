//! `maelctl comp ls`: lists components.

use maelstrom_admin::api::{ComponentView, RecentRates, RequestRates};
use maelstrom_base::text::Join;
use serde_json::Value;

use super::metrics::latency;
use crate::context::Context;
use crate::exit::Failure;
use crate::output::optional;

/// Maximum width of the image/command column without `-o wide`.
const WORKLOAD_WIDTH: usize = 40;

pub(crate) async fn run(context: &Context) -> Result<(), Failure> {
    let list = context.client.components().await?;
    let recent = RecentMetrics::fetch(context).await;

    let problem = |component: &ComponentView| {
        let problem = component.problem.as_ref();
        optional(problem.map(|problem| problem.message.clone()))
    };
    let table = context
        .table(&list.items, |component| &component.name)
        .column("NAME", |component| &component.name)
        .column("STATE", state)
        .column("INSTANCES", instances)
        .column("WAITING", |component| component.waiting)
        .column("REQUESTS", |component| recent.requests(component))
        .column("ERRORS", |component| recent.errors(component))
        .column("P95", |component| recent.p95(component))
        .column("SOURCES", |component| component.sources.len())
        .long("IMAGE/COMMAND", WORKLOAD_WIDTH, |component| {
            workload_summary(&component.definition)
        })
        .wide("VERSION", |component| &component.version)
        .column("AGE", |component| context.ago(&component.updated_at))
        .wide("PROBLEM", problem);
    let empty = "no components; create one with `maelctl comp put NAME --image IMAGE`";
    context.list(&list, &table, empty)?;
    recent.warn_missing_nodes(context);

    let exposed = list
        .items
        .iter()
        .filter(|component| !component.exposed_on.is_empty());
    for component in exposed {
        let name = &component.name;
        let nodes = component.exposed_on.join(", ");
        context.print_status(&format!(
            "warning: {name} listens on all interfaces of node {nodes}, so remote clients can \
             bypass the ingress; configure the application to listen on 127.0.0.1"
        ));
    }
    Ok(())
}

/// Request metrics for the last five minutes. Cells are empty for components without requests.
pub(super) struct RecentMetrics(RecentRates);

impl RecentMetrics {
    /// Fetches the metrics. Errors yield empty metrics so that the rest is still shown.
    pub(super) async fn fetch(context: &Context) -> Self {
        Self(context.client.rates().await.unwrap_or_default())
    }

    fn cell(
        &self,
        component: &ComponentView,
        text: impl Fn(&RequestRates, f64) -> String,
    ) -> String {
        let rates = self
            .0
            .rates
            .get(&component.name)
            .filter(|rates| rates.requests > 0.0);
        optional(rates.map(|rates| text(rates, self.0.span_ms as f64 / 1000.0)))
    }

    fn requests(&self, component: &ComponentView) -> String {
        self.cell(component, |rates, seconds| {
            format!("{:.0}", rates.requests * seconds)
        })
    }

    fn errors(&self, component: &ComponentView) -> String {
        self.cell(component, |rates, seconds| {
            format!("{:.0}", rates.errors * seconds)
        })
    }

    fn p95(&self, component: &ComponentView) -> String {
        self.cell(component, |rates, _| latency(rates.p95_ms))
    }

    /// Summarizes request count, error count and p95 latency in one line.
    pub(super) fn sentence(&self, component: &ComponentView) -> String {
        let requests = self.requests(component);
        let errors = self.errors(component);
        let p95 = self.p95(component);
        self.cell(component, |_, _| {
            format!("{requests} in the last 5m, {errors} failed (5xx or no response), p95 {p95}")
        })
    }

    fn warn_missing_nodes(&self, context: &Context) {
        if !self.0.missing.is_empty() && !self.0.rates.is_empty() {
            context.print_status(&format!(
                "request metrics from node {} are unavailable",
                self.0.missing.join(", ")
            ));
        }
    }
}

/// The phase of a component, unless its definition is in conflict.
pub(super) fn state(component: &ComponentView) -> String {
    match component.conflict {
        Some(_) => "conflict".to_owned(),
        None => component.phase.to_string(),
    }
}

/// Number of instances by which a component is below its minimum.
fn missing(component: &ComponentView) -> u64 {
    let min = component.definition.pointer("/instances/min");
    let all: u32 = component.instances.values().sum();
    let min = min.and_then(Value::as_u64).unwrap_or(0);
    if component.stopped || component.asleep {
        return 0;
    }
    min.saturating_sub(u64::from(all) + u64::from(component.completed))
}

/// Formats instance counts, e.g. `2 ready, 1 missing`.
pub(super) fn instances(component: &ComponentView) -> String {
    let counts = component.instances.iter().filter(|(_, count)| **count > 0);
    let mut parts: Vec<String> = counts
        .map(|(state, count)| format!("{count} {state}"))
        .collect();
    match missing(component) {
        0 => {}
        missing => parts.push(format!("{missing} missing")),
    }
    if parts.is_empty() {
        "0".to_owned()
    } else {
        parts.join(", ")
    }
}

/// Returns a component's image reference, or else its command on one line.
fn workload_summary(definition: &Value) -> String {
    let image = definition.get("image");
    let reference =
        image.and_then(|image| image.as_str().or_else(|| image.get("reference")?.as_str()));
    let command = definition.get("command");
    match (reference, command) {
        (Some(reference), _) => reference.to_owned(),
        (None, Some(Value::String(command))) => command.clone(),
        (None, Some(Value::Array(words))) => words.iter().filter_map(Value::as_str).join(" "),
        (None, _) => String::new(),
    }
}
