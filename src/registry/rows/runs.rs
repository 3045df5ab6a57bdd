//! Persists run history as registry rows. See [`maelstrom_cron`] for the semantics.

use std::collections::BTreeMap;

use maelstrom_base::id::SourceName;
use maelstrom_base::time::Wall;
use maelstrom_crdt::{Kind, Register, Version, Write};
use maelstrom_cron::RunHistory;
use maelstrom_cron::history::{Outcome, Status};
use maelstrom_model::Source;
use maelstrom_model::source::{Cron, DeliveryGuarantee, Trigger};

use super::{Definitions, Rows, row, values};
use crate::edit::{Edit, EditError, EditOutcome};

/// A node's request for the exclusive right to start one run of an at-most-once schedule.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub struct RunClaim {
    pub source: SourceName,
    pub is_manual: bool,
    pub planned: Wall,
}

/// Run history by source. Parsed lazily, since most nodes never need it.
#[derive(Debug, Default)]
pub struct RunRows(BTreeMap<SourceName, Register>);

impl Rows for RunRows {
    const KIND: Kind = Kind::RUNS;
    type Name = SourceName;
    type Value = Register;
    type Stored = RunHistory;

    fn read(_: &SourceName, register: &Register) -> Option<Register> {
        (!register.is_tombstone()).then(|| register.clone())
    }

    fn set(definitions: &mut Definitions, name: SourceName, register: Option<Register>) {
        super::set(&mut definitions.runs.0, name, register);
    }
}

impl RunRows {
    pub fn version(&self, name: &SourceName) -> Option<Version> {
        self.0.get(name).map(Register::version)
    }
}

impl Definitions {
    /// The recorded runs of a schedule, if there are any.
    pub fn run_history(&self, name: &SourceName) -> Option<RunHistory> {
        let siblings = values(self.runs.0.get(name)?);
        Some(RunHistory::merge(siblings.filter_map(RunHistory::parse)))
    }
}

fn write(name: &SourceName, history: Option<&RunHistory>) -> Result<Write, EditError> {
    RunRows::write(name, history.map(|history| row(history.encode())))
}

/// Builds the history write for a new, re-enabled or rescheduled source, so that earlier times are
/// not caught up.
pub(crate) fn reset_catch_up(
    definitions: &Definitions,
    new: &Source,
    now: Wall,
) -> Result<Option<Write>, EditError> {
    let Trigger::Cron(cron) = &new.trigger else {
        return removed(definitions, &new.name);
    };

    let times = |cron: &Cron| {
        (
            cron.expression.clone(),
            cron.timezone.clone(),
            cron.gap,
            cron.repeat,
            cron.jitter,
        )
    };
    let is_unchanged = definitions.sources.get(&new.name).is_some_and(|old| {
        let Trigger::Cron(old_cron) = &old.value.trigger else {
            return false;
        };
        (old.value.enabled || !new.enabled) && times(old_cron) == times(cron)
    });
    if is_unchanged {
        return Ok(None);
    }

    // Discard history left by a removed schedule of the same name, which can happen if a run
    // started during the removal.
    let is_known = definitions.sources.contains_key(&new.name);
    let mut history = if is_known {
        definitions.run_history(&new.name).unwrap_or_default()
    } else {
        Default::default()
    };
    history.since = history.since.max(now);
    write(&new.name, Some(&history)).map(Some)
}

/// Updates a schedule's run history. Writes no audit entry.
pub fn change(
    name: SourceName,
    change: impl FnOnce(&mut RunHistory) + Send + Sync + 'static,
) -> Edit {
    Edit::new(move |definitions, now| {
        definitions.sources.require(&name)?;
        let before = definitions.run_history(&name);
        let mut history = before
            .clone()
            .unwrap_or_else(|| RunHistory::starting_at(now));
        change(&mut history);
        if before.as_ref() == Some(&history) {
            return Ok(EditOutcome::default());
        }
        Ok(EditOutcome::of([write(&name, Some(&history))?]))
    })
}

/// Builds the write that deletes a schedule's run history, if any.
pub(crate) fn removed(
    definitions: &Definitions,
    name: &SourceName,
) -> Result<Option<Write>, EditError> {
    definitions
        .run_history(name)
        .is_some()
        .then(|| write(name, None))
        .transpose()
}

/// Builds the writes that resume schedules after a restore. Runs since the backup are unknown, so
/// at-most-once schedules resume after `now`. In-progress runs are not repeated: one of them may
/// have made the backup.
pub fn restored(definitions: &Definitions, now: Wall) -> Result<Vec<Write>, EditError> {
    let mut writes = Vec::new();
    for (name, source) in definitions.sources.iter() {
        let Trigger::Cron(cron) = &source.value.trigger else {
            continue;
        };
        let mut history = definitions.run_history(name).unwrap_or_default();
        let before = history.clone();
        if cron.delivery == DeliveryGuarantee::AtMostOnce {
            history.since = history.since.max(now);
        }

        for run in before.open().iter().filter(|run| run.held.is_some()) {
            let problem =
                "result unknown: the cluster was restored from a backup taken during the run";
            history.end(run, now, Outcome::with_problem(Status::Lost, problem));
        }
        if history != before {
            writes.push(write(name, Some(&history))?);
        }
    }
    Ok(writes)
}

#[cfg(test)]
mod tests {
    use maelstrom_base::id::NodeId;
    use maelstrom_crdt::{Hlc, Registry, WritePrecondition};
    use maelstrom_cron::history::{NodeIncarnation, Run, RunId, RunTrigger};

    use super::*;
    use crate::rows::json_row;

    #[test]
    fn run_in_progress_at_backup_is_not_repeated_after_restore() {
        let name: SourceName = "nightly".parse().expect("a name");
        let mut registry = Registry::restore(NodeId(1), Hlc::default(), []);
        let doc = serde_json::json!({"component": "backup", "cron": {"schedule": "@daily"}});
        let source = registry.put(
            Kind::SOURCE,
            "nightly",
            json_row(&doc),
            WritePrecondition::Any,
            Wall(1),
        );
        source.expect("written");
        let planned = Wall(86_400_000);
        let mut history = RunHistory::starting_at(Wall(1));
        let id = RunId {
            planned,
            is_manual: false,
        };
        let mut run = Run::new(id, RunTrigger::Schedule, planned);
        run.held = Some((
            NodeIncarnation {
                node: NodeId(2),
                incarnation: 1,
            },
            planned,
        ));
        history.set(run);
        let begun = vec![write(&name, Some(&history)).expect("a write")];
        registry.write(begun, planned).expect("written");
        let now = Wall(planned.0 + 1000);
        let writes = restored(&Definitions::of(&registry), now).expect("valid writes");
        registry.write(writes, now).expect("written");
        let history = Definitions::of(&registry)
            .run_history(&name)
            .expect("a run history");
        assert!(
            history.open().is_empty() && history.ended().len() == 1,
            "{history:?}"
        );
    }
}
