//! Carries out what `alerts` decides. Each alert has a task of its own, so a receiver that hangs delays no other.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::admin::api::ProblemView;
use crate::base::id::AlertName;
use crate::base::rng::Rng;
use crate::base::telemetry;
use crate::base::time::Wall;
use crate::crdt::Version;
use crate::daemon::api::ApiContext;
use crate::observe::alerts::{Notifier, Problem, Undelivered};
use crate::registry::rows::alert_ledgers;

/// The longest pause between two turns of a notifier.
const TURN: Duration = Duration::from_secs(1);

/// The result of something that a notifier has asked for. At most one of each is under way.
enum Done {
    Saved(bool),
    Sent(Result<(), Undelivered>),
}

/// Keeps one task for each alert until `stop`. A changed alert gets a new task.
pub(in crate::daemon::api) async fn run(context: Arc<ApiContext>, stop: CancellationToken) {
    let mut tasks: BTreeMap<AlertName, (Version, DropGuard)> = BTreeMap::new();
    let mut changes = context.catalog.changes();
    loop {
        let wanted: BTreeMap<AlertName, Version> = {
            let definitions = context.catalog.read();
            let all = definitions.alerts.0.iter();
            all.map(|(name, entry)| (name.clone(), entry.version))
                .collect()
        };
        tasks.retain(|name, (version, _)| wanted.get(name) == Some(version));
        for (name, version) in wanted {
            tasks.entry(name.clone()).or_insert_with(|| {
                let (end, work) = (stop.child_token(), notify(Arc::clone(&context), name));
                telemetry::spawn_supervised("alert", end.clone().run_until_cancelled_owned(work));
                (version, end.drop_guard())
            });
        }
        if stop.run_until_cancelled(changes.changed()).await.is_none() {
            return;
        }
    }
}

async fn notify(context: Arc<ApiContext>, name: AlertName) {
    let (context, name) = (&*context, &name);
    let read = context
        .alert(name)
        .and_then(|(_, one)| Ok((one.receiver()?, one.alert)));
    let (receiver, alert) = match read {
        Ok(read) => read,
        Err(error) => {
            return tracing::warn!(alert = %name, %error, "this node cannot send an alert");
        }
    };
    let receiver = &receiver;
    let mut notifier = Notifier::new(alert, Rng::from_seed(fastrand::u64(..)));
    let mut problems = context.monitor.problems();
    let mut under_way: FuturesUnordered<BoxFuture<'_, Done>> = FuturesUnordered::new();
    loop {
        let now = context.clock.now();
        // A node that has just started or stood still knows neither all problems nor what others have told.
        if context.view.current_since(now).is_some() {
            let all = Arc::clone(&problems.borrow_and_update());
            let open = all.iter().filter(|view| view.until.is_none()).map(problem);
            let stored = context.catalog.read().alert_ledgers.of(name);
            notifier.handle_turn(
                open.collect(),
                stored,
                context.alert_owner() == context.node,
                now,
            );
            if let Some(save) = notifier.poll_save(now.mono) {
                let saved = context.try_edit(alert_ledgers::save(name.clone(), save));
                under_way.push(Box::pin(async move { Done::Saved(saved.await.is_ok()) }));
            }
            if let Some(message) = notifier.poll_send(now.mono) {
                under_way.push(Box::pin(async move {
                    Done::Sent(receiver.send(name, &message).await)
                }));
            }
        }
        tokio::select! {
            Some(done) = under_way.next() => match done {
                Done::Saved(is_saved) => notifier.handle_saved(is_saved, context.clock.mono()),
                Done::Sent(result) => {
                    if let Err(failed) = &result {
                        tracing::warn!(alert = %name, reason = failed.reason, "cannot deliver an alert");
                    }
                    notifier.handle_sent(result, context.clock.now());
                }
            },
            Ok(()) = problems.changed() => {}
            () = tokio::time::sleep(TURN) => {}
        }
    }
}

fn problem(view: &ProblemView) -> Problem {
    let before = view.before.iter().map(|event| {
        format!(
            "Just before, {} {}: {}",
            event.what, event.subject, event.text
        )
    });
    let command = view
        .commands
        .iter()
        .take(1)
        .map(|[command, _]| format!("See `{command}`"));
    let lines = [view.text.clone()].into_iter().chain(before).chain(command);
    Problem {
        key: view.key.clone(),
        kind: view.kind,
        subject: view.subject.clone(),
        component: view.component.clone(),
        title: view.title.clone(),
        text: lines.collect::<Vec<_>>().join("\n"),
        since: Wall(view.since),
    }
}
