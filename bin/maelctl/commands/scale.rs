//! `maelctl scale`: sets the number of instances of a component.

use maelstrom_admin::api::{PutOutcome, PutQuery, PutResponse, VersionPrecondition};
use serde_json::{Value, json};

use super::lifecycle::{self, Waiting};
use super::{comp, stop};
use crate::context::Context;
use crate::exit::Failure;
use crate::names;
use crate::targets::{self, Kind, Scope};
use crate::wait::services::{Awaited, Goal, Wait};

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl scale web=3 worker=2\n  maelctl scale hello 1-10\n  maelctl scale hello 0\n",
    after_help = "N is a fixed instance count, an autoscaling range (MIN-MAX), or 0 to scale to zero \
                  until the next request or other event starts an instance. Any other N also starts \
                  a service that is stopped."
)]
pub(crate) struct Args {
    /// Services or components with their counts, or one name followed by its count
    #[arg(required = true, value_name = "NAME=N", add = names::components())]
    counts: Vec<String>,
    /// What happens anyway
    #[arg(long = "no-deps", hide = true)]
    _no_deps: bool,
    /// Let a service start on an empty or outdated volume, although its data is elsewhere
    #[arg(long)]
    allow_empty: bool,
    #[command(flatten)]
    waiting: Waiting,
}

/// Parses `NAME N`, or any number of `NAME=N`, into names with their patches.
fn parse(words: &[String]) -> Result<Vec<(String, Value)>, Failure> {
    let pairs = match words {
        [name, count] if !name.contains('=') => Some(vec![(name.as_str(), count.as_str())]),
        _ => words.iter().map(|word| word.split_once('=')).collect(),
    };
    let pairs = pairs.ok_or_else(|| Failure::usage("expected NAME=N, such as web=3"))?;

    let parse = |(name, count): (&str, &str)| {
        let invalid = |text: &str, error: String| Failure::usage(format!("{text} {error}"));
        let patch = changes(count).map_err(|error| invalid(count, error.to_string()))?;
        let name = targets::name(name).map_err(|error| invalid(name, error.to_string()))?;
        Ok((name, patch))
    };
    pairs.into_iter().map(parse).collect()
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

pub(crate) async fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let mut requests = parse(&args.counts)?;
    let scope = Scope::gather(context).await?;
    // All are checked first, so that a wrong one changes nothing.
    for (name, changes) in &mut requests {
        let named = [scope
            .resolve(name, &[Kind::Component], &[], context)
            .await?];
        name.clone_from(&named[0].name);
        targets::load(&scope, std::slice::from_ref(name), false, context).await?;
        lifecycle::check_not_job(&context.client.component(name).await?, &named)?;
        patch(name, changes, true, &args, context).await?;
    }

    let time = args.waiting.time;
    let mut wait = Wait::new(time, context);
    let mut responses = Vec::new();
    let mut ending = Vec::new();
    for (name, changes) in &requests {
        let is_to_zero = *changes == scale_to_zero_patch();
        if is_to_zero && !args.waiting.detach {
            let instances = context.client.instances(name.parse().ok().as_ref()).await?;
            ending.extend(instances.items);
        }

        let before = context.client.component(name).await?;
        let response = patch(name, changes, false, &args, context).await?;
        // A new count runs a completed service again by itself, and that run may be over by now.
        let has_run_again = before.completed > 0 && response.changed != PutOutcome::Unchanged;
        if !is_to_zero && before.stopped && !has_run_again {
            context.client.set_stopped(name, false).await?;
        }
        context.warn_all(&response.warnings);
        wait.add(Awaited::new(name, Goal::Scale, false, true));
        responses.push(response);
    }

    // An event may start another instance at any time, so only the old ones count.
    for instance in ending {
        stop::until_gone(&instance.id, &instance.node, time, context).await?;
    }
    args.waiting.finish(wait, &responses, context).await
}

async fn patch(
    name: &str,
    changes: &Value,
    dry_run: bool,
    args: &Args,
    context: &Context,
) -> Result<PutResponse, Failure> {
    let query = PutQuery {
        dry_run,
        end_instances: *changes == scale_to_zero_patch(),
        single_writer: true,
        allow_empty: args.allow_empty,
        ..PutQuery::default()
    };
    comp::patch(name, changes, &VersionPrecondition::Any, &query, context).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_count_follows_its_name_after_a_space_or_an_equals_sign() {
        let names = |line: &str| {
            let words: Vec<_> = line.split(' ').map(str::to_owned).collect();
            let pairs = parse(&words).ok()?;
            Some(
                pairs
                    .into_iter()
                    .map(|(name, _)| name)
                    .collect::<Vec<_>>()
                    .join(" "),
            )
        };
        assert_eq!(names("web 2").as_deref(), Some("web"));
        assert_eq!(names("web=2 mailQueue=0").as_deref(), Some("web mailqueue"));
        assert_eq!((names("web"), names("web=2 3")), (None, None));
    }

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
