//! Shows a release as it happens: its plan, its progress and its outcome.

use std::collections::BTreeSet;
use std::time::Duration;

use maelstrom_admin::api::{
    CertificateState, LogLine, LogQuery, PlannedChange, ProjectPlan, ProjectView, ReleaseQuery,
    ReleaseState, ServicePhase, SourceView, restore_advice,
};
use maelstrom_admin::client::ClientError;
use maelstrom_base::text::Join;
use maelstrom_router::pattern::is_localhost;

use crate::context::Context;
use crate::exit::{Exit, Failure};
use crate::interrupt;
use crate::output::Format;
use crate::output::optional;
use crate::wait::WaitOptions;
use crate::wait::operation;
use crate::wait::progress::Progress;
use crate::wait::services::require_healthy;

mod plan;

pub(crate) use plan::{Detail, plan_text};

/// Number of log lines printed for a failed component, so that a failed release fits one screen.
const FAILURE_LOG_LINES: usize = 8;

/// Number of log lines searched for those of the failed instance.
const SEARCHED_LOG_LINES: u32 = 500;

/// Seconds to wait for new certificates, which usually take less than ten.
const CERTIFICATE_WAIT_SECONDS: u32 = 30;

/// Prints the notes and warnings of a plan.
pub(crate) fn print_advice(plan: &ProjectPlan, context: &Context) {
    for note in &plan.notes {
        context.print_status(&format!("note: {note}"));
    }
    context.warn_all(&plan.warnings);
}

/// Ends the release `open`, which rolls back or halts, and waits for that.
pub(crate) async fn abort(
    name: &str,
    open: &str,
    is_replaced: bool,
    time: WaitOptions,
    context: &Context,
) -> Result<ProjectView, Failure> {
    let query = ReleaseQuery {
        // No plan has this base, so a release that has succeeded meanwhile is not reverted.
        base: Some(String::new()),
        replace: is_replaced.then(|| open.to_owned()),
        ..ReleaseQuery::default()
    };
    context.client.release(name, None, &query).await?;
    follow(name, open, &[], time, context).await
}

/// Prints a plan and asks for confirmation, unless `yes` is set. Returns whether the plan has changes.
pub(crate) fn confirm_plan(
    plan: &ProjectPlan,
    yes: bool,
    context: &Context,
) -> Result<bool, Failure> {
    print_advice(plan, context);
    if plan.changes.is_empty() {
        return Ok(false);
    }

    let text = plan_text(plan, Detail::Summary);
    match context.format {
        Format::Table | Format::Wide => context.print(text)?,
        Format::Json | Format::Yaml | Format::Name => {
            text.lines().for_each(|line| context.print_status(line));
        }
    }
    context.require_confirmation("Apply these changes?", yes)?;
    Ok(true)
}

pub(crate) fn problem(view: &ProjectView) -> String {
    optional(view.failed.as_ref().map(|name| format!("{name}: ")))
        + &view
            .output
            .after(view.problem.as_deref().unwrap_or_default())
}

fn print_expiry(view: &ProjectView, context: &Context) {
    if let Some(at) = &view.expires_at {
        context.print_status(&format!(
            "preview environment {} and its volumes will be deleted at {at}",
            view.name
        ));
    }
}

/// Prints the result for an empty plan.
pub(crate) async fn unchanged(plan: &ProjectPlan, context: &Context) -> Result<(), Failure> {
    let view = context.client.project(&plan.name).await?;
    print_expiry(&view, context);
    let sources = sources(&view, context).await;
    warn_about_queues(&sources, context);
    context.show(
        &view,
        &plan.name,
        plan_text(plan, Detail::Summary) + &url_lines(&view, &sources, context).await,
    )
}

/// Reports a started release, with any warnings not already `shown`. Follows it if `time` is set.
pub(crate) async fn begun(
    shown: &ProjectPlan,
    begun: &ProjectPlan,
    time: Option<WaitOptions>,
    context: &Context,
) -> Result<(), Failure> {
    let name = &begun.name;
    let warnings = begun.warnings.iter();
    context.warn_all(warnings.filter(|warning| !shown.warnings.contains(warning)));
    match begun.release.as_ref().zip(time) {
        Some((release, time)) => {
            let view = follow(name, release, &begun.changes, time, context).await?;
            report_outcome(&view, context).await
        }
        None => {
            let text = format!(
                "project {name}: release started; watch its progress with `maelctl project show {name} --wait`"
            );
            context.show(&context.client.project(name).await?, name, text)
        }
    }
}

/// Prints the progress of a release until it finishes. `changes` is empty if its plan is unknown.
pub(crate) async fn follow(
    name: &str,
    release: &str,
    changes: &[PlannedChange],
    time: WaitOptions,
    context: &Context,
) -> Result<ProjectView, Failure> {
    let mut progress = Progress::of_plan(changes);
    let hint = format!(
        "the release continues in the background; watch its progress with `maelctl project show \
         {name} --wait`, or roll it back with `maelctl rollback {name}`"
    );
    let problem = format!("the release of {name} is still in progress");
    let mut is_lost = false;
    let mut watched = None;

    let view = time.until(&problem, &hint, async || {
        let view = match context.client.project(name).await {
            Err(error @ ClientError::Api(_)) => return Err(error.into()),
            // Keep polling after a transient error, e.g. a suspended client or a restarting node.
            Err(error) => {
                if !std::mem::replace(&mut is_lost, true) {
                    context.print_status(&format!(
                        "{error}; reconnecting (the release continues in the background)"
                    ));
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
                return Ok(None);
            }
            Ok(view) => view,
        };
        is_lost = false;

        if view.release != release {
            let text = format!(
                "this release was superseded by release {} of project {name}",
                view.number
            );
            return Err(Failure::new(Exit::Conflict, text).hint(
                "run `maelctl deploy --dry-run` to compare your Compose files with the deployed project",
            ));
        }

        for line in progress.release(&view) {
            context.print_status(&line);
        }
        if let Some(running) = &view.operation
            && watched.as_ref() != Some(&running.id)
            && progress.is_slow(&running.id)
        {
            watched = Some(running.id.clone());
            // The release retries or reports a failure.
            let _ = operation::follow(context, running.clone()).await;
        }

        if matches!(view.state.known(), Some(ReleaseState::Done | ReleaseState::Failed)) {
            for (component, reason) in &view.kept {
                context.print_status(&format!("not rolled back: {component}: {reason}"));
            }
            return Ok(Some(view));
        }
        Ok(None)
    });
    let view = interrupt::detach_on_interrupt(view, &hint).await?;

    // A version that has served before is ready even if its check fails, as after a rollback.
    let unhealthy = view.components.iter().filter(|(_, status)| {
        view.state == ReleaseState::Done && status.phase == ServicePhase::Unhealthy
    });
    for (service, status) in unhealthy {
        if status.optional || !progress.involves(service) {
            context.warn_all([format!("{service} runs, but fails its health check")]);
        } else if let Err(mut failure) = require_healthy(service, time, context).await {
            let outcome = format!("release {} is in place, but ", view.number);
            failure.message.insert_str(0, &outcome);
            return Err(failure);
        }
    }
    Ok(view)
}

/// The event sources of a project. The outcome of a release matters more than an error from listing them.
pub(crate) async fn sources(view: &ProjectView, context: &Context) -> Vec<SourceView> {
    let listed = context.client.sources().await.map(|list| list.items);
    let mut sources = listed.unwrap_or_else(|error| {
        context.print_status(&format!("warning: cannot list the event sources: {error}"));
        Vec::new()
    });
    sources.retain(|source| view.sources.contains_key(&source.name));
    sources
}

/// Whether clients connect to an event source.
pub(crate) fn has_address(source: &SourceView) -> bool {
    source.kind == "http" || source.kind == "tcp"
}

/// Warns about the queues whose last poll failed. They do not fail the release, because a queue can be
/// created only after its server is deployed.
fn warn_about_queues(sources: &[SourceView], context: &Context) {
    let queues = sources.iter().filter(|it| it.kind == "sqs" && it.enabled);
    context.warn_all(queues.filter_map(|SourceView { name, problem, .. }| {
        let problem = problem.as_ref()?;
        Some(format!(
            "the last poll of event source {name} failed: {problem}"
        ))
    }));
}

/// Waits for the first certificates of the project's HTTPS URLs, and warns about missing ones. They
/// do not fail the release, because DNS is often switched after deploying.
async fn await_certificates(view: &ProjectView, context: &Context) {
    let urls = view.sources.values();
    let hosts: BTreeSet<_> = urls
        .filter_map(|url| url.strip_prefix("https://")?.split([':', '/']).next())
        .collect();
    if hosts.is_empty() {
        return;
    }

    let mut missing = Vec::new();
    for second in 0..CERTIFICATE_WAIT_SECONDS {
        missing = match context.client.certificates().await {
            Ok(list) => list.items,
            Err(error) => {
                return context.print_status(&format!(
                    "warning: cannot check TLS certificate status: {error}"
                ));
            }
        };
        missing.retain(|certificate| {
            hosts.contains(certificate.name.as_str())
                && (certificate.expires_at.is_none()
                    || certificate.state == CertificateState::Expired)
        });

        match missing
            .iter()
            .find(|certificate| certificate.state == CertificateState::Ordering)
        {
            None => break,
            Some(certificate) if second == 0 => context.print_status(&format!(
                "waiting for a TLS certificate for {}",
                certificate.name
            )),
            Some(_) => {}
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }

    for certificate in missing {
        let reason = certificate
            .error
            .unwrap_or_else(|| certificate.state.to_string());
        context.print_status(&format!(
            "warning: {} has no valid certificate ({reason}); run `maelctl doctor` to diagnose the problem",
            certificate.name
        ));
    }
}

/// The project's addresses, each on a new line.
pub(crate) async fn url_lines(
    view: &ProjectView,
    sources: &[SourceView],
    context: &Context,
) -> String {
    let addressed = sources.iter().filter(|it| has_address(it));
    let urls = addressed.filter_map(|it| view.sources.get(&it.name));
    let port = context.client.nodes().await.ok().and_then(|nodes| {
        let own = nodes.items.into_iter().find(|node| node.own)?;
        Some(own.address.rsplit_once(':')?.1.to_owned()).filter(|port| port != "80")
    });

    let with_port = |url: &String| match (
        url.strip_prefix("http://")
            .and_then(|rest| rest.split_once('/')),
        &port,
    ) {
        (Some((host, path)), Some(port)) => format!("\n  http://{host}:{port}/{path}"),
        _ => format!("\n  {url}"),
    };
    let with_note = |line: String| match line.split('/').nth(2) {
        Some(host) if is_localhost(host) => format!("{line} (reachable only on a node itself)"),
        Some(_) | None => line,
    };
    let mut lines: Vec<_> = urls.map(with_port).map(with_note).collect();
    lines.sort();
    lines.concat()
}

/// Prints the outcome of a release: the project's URLs, or the log tail of the failed component.
pub(crate) async fn report_outcome(view: &ProjectView, context: &Context) -> Result<(), Failure> {
    let ProjectView { name, number, .. } = view;
    print_expiry(view, context);

    if view.state == ReleaseState::Done {
        print_restore_advice(view, context);
        context.warn_all(&view.warnings);
        let errors = view.answers.iter().filter(|(_, status)| **status >= 500);
        context.warn_all(errors.map(|(service, status)| {
            format!(
                "{service} answers a GET on its route with {status}; see `maelctl logs {service}`"
            )
        }));
        let sources = sources(view, context).await;
        warn_about_queues(&sources, context);
        await_certificates(view, context).await;
        return context.show(
            view,
            name,
            format!(
                "project {name}: release {number} is done{}",
                url_lines(view, &sources, context).await
            ),
        );
    }

    let mut hint = "check `maelctl events` for details".to_owned();
    if let Some(component) = &view.failed {
        // The outcome matters more than an error from fetching its logs.
        let log = failure_log(component, view, context)
            .await
            .unwrap_or_default();
        for line in &log {
            let mark = if line.stream == "system" { '*' } else { '|' };
            context.print_status(&format!("{} {mark} {}", line.instance, line.text));
        }
        hint = if log.is_empty() {
            format!("for more output, run `maelctl logs {component}`")
        } else {
            format!("for more output, run `maelctl logs {component} --release {name}/{number}`")
        };
    }

    let outcome = if view.halted {
        "failed and was left in place"
    } else {
        "failed and was rolled back"
    };
    let text = format!(
        "release {number} of project {name} {outcome}: {}",
        problem(view)
    );
    Err(Failure::other(text).hint(with_next_steps(hint, view)))
}

/// Appends the ways out of a failed release to a hint, each on a new line.
fn with_next_steps(mut text: String, view: &ProjectView) -> String {
    let name = &view.name;
    if view.halted {
        text += "\nto go on, fix the cause and repeat your `maelctl deploy`";
        if !view.kept.is_empty() {
            text += &format!(
                "\nto roll back and keep the data as it is now, run `maelctl rollback {name}`"
            );
        }
    } else if view
        .components
        .values()
        .any(|it| it.phase == ServicePhase::Stopped)
    {
        text += &format!(
            "\nwhat was stopped before the release is still stopped; start it with `maelctl start {name}`"
        );
    }

    if !view.halted && !view.undo {
        return with_restore_advice(text, &view.restore_commands);
    }
    if !view.restore_commands.is_empty() {
        // A new image that is still running would upgrade the restored files again. A first release has
        // nothing to go back to.
        let then = if view.halted && view.kept.is_empty() {
            String::new()
        } else {
            format!(" && maelctl rollback {name}")
        };
        text += &format!(
            "\nto restore the data too, which discards all writes since the snapshot, run `maelctl stop {name} && {}{then}`",
            view.restore_commands.join(" && ")
        );
    }
    text
}

pub(crate) fn print_restore_advice(view: &ProjectView, context: &Context) {
    for command in &view.restore_commands {
        context.print_status(&format!("note: {}", restore_advice(command)));
    }
}

/// Appends the advice to a hint, so that it follows the error that it is about.
pub(crate) fn with_restore_advice(hint: String, commands: &[String]) -> String {
    let advice = commands.iter().map(|command| restore_advice(command));
    [hint].into_iter().chain(advice).join("\n")
}

/// The last lines of the instance that failed.
async fn failure_log(
    component: &str,
    view: &ProjectView,
    context: &Context,
) -> Result<Vec<LogLine>, ClientError> {
    let query = LogQuery {
        release: Some(format!("{}/{}", view.name, view.number)),
        tail: Some(SEARCHED_LOG_LINES),
        ..LogQuery::default()
    };
    let mut stream = context.client.logs(component, &query).await?;
    let mut lines = Vec::new();
    while let Ok(Some(line)) = stream.next().await {
        // The others are notices about the response.
        if !line.instance.is_empty() {
            lines.push(line);
        }
    }

    // Each restart repeats the same output.
    let last = lines.iter().rfind(|line| line.stream != "system");
    if let Some(instance) = last.map(|line| line.instance.clone()) {
        lines.retain(|line| line.instance == instance);
    }
    let start = lines.len().saturating_sub(FAILURE_LOG_LINES);
    Ok(lines.split_off(start))
}
