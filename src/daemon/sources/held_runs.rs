//! Explains why this node starts no runs of a schedule while other nodes are unreachable.

use maelstrom_cron::sides::Hold;
use maelstrom_model::Source;
use maelstrom_model::source::{DeliveryGuarantee, Trigger};
use maelstrom_registry::rows::Definitions;

use crate::context::Context;

/// Number of nodes that an explanation names. Notifications have a size limit.
const LISTED_MAX: usize = 4;

/// Returns the reason and the remedy, or `None` unless the source's runs are held back.
pub(crate) fn explain(
    context: &Context,
    definitions: &Definitions,
    source: &Source,
) -> Option<String> {
    let (Trigger::Cron(cron), component) = (&source.trigger, &source.component) else {
        return None;
    };
    let cluster = &context.cluster;
    let is_running = source.enabled && !definitions.overrides.of(component).is_stopped;
    let has_votes = cron.delivery == DeliveryGuarantee::AtMostOnce;
    if !is_running || has_votes || cluster.down_nodes().is_empty() {
        return None;
    }

    let known = &cluster.members.load().known;
    let sides = definitions.schedule_sides(component, known, &context.view, context.clock.mono());
    let (nodes, reason) = match sides.hold(&cluster.live_nodes())? {
        Hold::RunsElsewhere(nodes) => (nodes, format!("without which {component} cannot run")),
        Hold::Outnumbered(nodes) => (nodes, "which may be starting them".to_owned()),
    };

    let mut names: Vec<_> = nodes.iter().map(|it| cluster.name_or_id(*it)).collect();
    names.sort();
    let first = names.first()?.clone();
    if names.len() > LISTED_MAX {
        names[LISTED_MAX] = format!("and {} more", names.len() - LISTED_MAX);
        names.truncate(LISTED_MAX + 1);
    }
    Some(format!(
        "runs are held back, because node {} cannot reach {}, {reason}; \
         remove each node that is gone for good, as in `maelctl node rm {first}`",
        cluster.name(cluster.me),
        names.join(", "),
    ))
}
