//! `maelctl scale`: sets the number of instances of a component.

use maelstrom_admin::api::{PutQuery, VersionPrecondition};
use serde_json::{Value, json};

use crate::cli;
use crate::commands::{comp, targets};
use crate::context::Context;
use crate::exit::Failure;
use crate::names;

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl scale hello 3\n  maelctl scale hello 1-10\n  maelctl scale hello 0\n"
)]
pub(crate) struct Args {
    /// Name of the component
    #[arg(value_parser = cli::name, add = names::components())]
    name: String,
    /// A fixed instance count (N), an autoscaling range (MIN-MAX), or 0 to scale to zero until the
    /// next request or other event starts an instance
    #[arg(value_name = "N", value_parser = changes)]
    changes: Value,
}

/// Parses a count or range into a patch for the definition.
fn changes(text: &str) -> anyhow::Result<Value> {
    let invalid = |_| anyhow::anyhow!("must be a number such as 3, or a range such as 1-10");
    let (min, max) = text.split_once('-').unwrap_or((text, text));
    let min: u32 = min.parse().map_err(invalid)?;
    let max: u32 = max.parse().map_err(invalid)?;
    Ok(if (min, max) == (0, 0) {
        scale_to_zero_patch()
    } else {
        json!({"instances": {"min": min, "max": max, "per_node": null}})
    })
}

fn scale_to_zero_patch() -> Value {
    // Set the minimum instance count explicitly, because it defaults to 1 for workers.
    json!({"instances": {"min": 0}, "min": null})
}

pub(crate) async fn run(mut args: Args, context: &Context) -> Result<(), Failure> {
    targets::expand([&mut args.name], context).await?;
    let name = &args.name;
    let changes = &args.changes;
    let query = PutQuery {
        end_instances: *changes == scale_to_zero_patch(),
        single_writer: true,
        ..PutQuery::default()
    };
    comp::change(
        name,
        changes,
        &VersionPrecondition::Any,
        &query,
        None,
        context,
    )
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_or_range_sets_min_and_max() {
        let instances = |text| changes(text).expect("a change")["instances"].clone();
        assert_eq!(
            instances("3"),
            json!({"min": 3, "max": 3, "per_node": null})
        );
        assert_eq!(
            instances("1-10"),
            json!({"min": 1, "max": 10, "per_node": null})
        );
        assert_eq!(instances("0"), json!({"min": 0}));
        assert!(changes("many").is_err() && changes("1-").is_err());
    }
}
