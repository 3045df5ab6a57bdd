//! Follows the rollout of a component, for the commands that take `--wait`.

use maelstrom_admin::api::{RolloutState, RolloutView};

use crate::commands::release::with_restore_advice;
use crate::context::Context;
use crate::exit::Failure;
use crate::interrupt;
use crate::wait::WaitOptions;

/// Consecutive polls (three seconds) that must report `done`. Many processes become ready, then
/// exit on first use of a missing dependency.
const STABLE_POLLS: u32 = 15;

/// Waits until a rollout is done or has failed, and prints the result. If no instance runs, this
/// starts one to test the definition.
pub(super) async fn wait(name: &str, time: WaitOptions, context: &Context) -> Result<(), Failure> {
    let mut printed = String::new();
    let mut stable_polls = 0;
    let mut is_start_requested = false;
    let mut was_ready = false;
    let problem = format!("component {name} is not ready yet");
    let hint = format!(
        "the rollout continues in the background; check its progress with `maelctl comp show {name}`"
    );

    let view = time.until(&problem, &hint, async || {
        let view = context.client.rollout(name).await?;
        if matches!(
            view.state.known(),
            Some(RolloutState::Done | RolloutState::Rolling)
        ) && !view.healthy
            && view.min + view.ready + view.coming + view.old == 0
            && !std::mem::replace(&mut is_start_requested, true)
        {
            context.client.start(name).await?;
        }

        was_ready |= view.ready > 0;
        // An instance that was ready and has since been stopped as idle still counts as a success.
        let is_idle = was_ready && view.coming == 0 && view.problem.is_none();
        stable_polls = if view.state == RolloutState::Done && (view.ready > 0 || is_idle) {
            stable_polls + 1
        } else {
            0
        };

        let is_done =
            view.state == RolloutState::Done && (view.healthy || stable_polls >= STABLE_POLLS);
        let is_over = is_done
            || matches!(
                view.state.known(),
                Some(RolloutState::Failed | RolloutState::RolledBack | RolloutState::Stopped)
            );
        if !is_over && view.message != printed {
            context.print_status(&view.message);
            printed.clone_from(&view.message);
        }
        Ok(is_over.then_some(view))
    });

    let view = interrupt::detach_on_interrupt(view, &hint).await?;
    report_outcome(&view, context)
}

/// Prints the outcome of a rollout, and returns an error if it failed or was rolled back.
fn report_outcome(view: &RolloutView, context: &Context) -> Result<(), Failure> {
    let name = &view.name;
    let message = &view.message;
    let has_failed = matches!(
        view.state.known(),
        Some(RolloutState::Failed | RolloutState::RolledBack)
    );
    if !has_failed || context.format.is_for_scripts() {
        context.show(view, name, format!("rollout {}: {message}", view.state))?;
    }

    if has_failed {
        let hint = format!("check the logs with `maelctl logs {name}`");
        return Err(Failure::other(format!("component {name}: {message}"))
            .hint(with_restore_advice(hint, &view.restore_commands)));
    }
    Ok(())
}
