//! This node's grants for at-most-once runs, which it keeps as metadata of its store. See
//! [`maelstrom_cron`] for the semantics.

use maelstrom_base::id::SourceName;
use maelstrom_base::time::Wall;
use maelstrom_cron::{RunHistory, claim};
use maelstrom_registry::rows::runs::RunClaim;

use crate::store::{Store, StoreError};

/// Returns the metadata key of the latest granted scheduled time.
fn grant_key(source: &SourceName, is_manual: bool) -> String {
    format!(
        "{}/{source}",
        if is_manual {
            "granted-by-hand"
        } else {
            "granted"
        }
    )
}

/// Grants a claim on an at-most-once run and persists the grant. Returns `false` if the same or a
/// later scheduled time was already granted.
pub(crate) fn grant(
    store: &mut Store,
    history: &RunHistory,
    claim: &RunClaim,
    now: Wall,
) -> Result<bool, StoreError> {
    let name = grant_key(&claim.source, claim.is_manual);
    let granted = store.metadata(&name)?.map(|bytes| {
        // The value was written in an unknown format by another Maelstrom version. Treat all
        // scheduled times up to now as granted.
        bytes
            .try_into()
            .map_or(now, |bytes| Wall(u64::from_be_bytes(bytes)))
    });

    let is_granted = claim::may_grant(history, granted, claim.planned, now);
    if is_granted {
        store.set_metadata(&name, Some(&claim.planned.0.to_be_bytes()))?;
    }
    Ok(is_granted)
}

/// Deletes the grants of a removed schedule. They are not needed for a new one of the same name,
/// because it only runs later times.
pub(crate) fn forget(store: &mut Store, source: &SourceName) -> Result<(), StoreError> {
    for name in [false, true].map(|is_manual| grant_key(source, is_manual)) {
        if store.metadata(&name)?.is_some() {
            store.set_metadata(&name, None)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scheduled_time_is_granted_once_across_restarts() {
        let dir = tempfile::tempdir().expect("a directory");
        let claim = |planned: u64, is_manual: bool| RunClaim {
            source: "s".parse().expect("a name"),
            is_manual,
            planned: Wall(planned),
        };
        let grant = |store: &mut Store, claim: &RunClaim| {
            grant(store, &RunHistory::default(), claim, Wall(9)).expect("durable")
        };
        let (mut store, _) = Store::open(dir.path(), 1, Wall(0)).expect("a store");
        assert!(grant(&mut store, &claim(5, false)));
        assert!(
            grant(&mut store, &claim(5, true)),
            "a run by hand is another one"
        );
        drop(store);
        let (mut store, _) = Store::open(dir.path(), 2, Wall(0)).expect("a store");
        for (planned, granted) in [(5, false), (4, false), (6, true), (6, false), (5, false)] {
            assert_eq!(
                grant(&mut store, &claim(planned, false)),
                granted,
                "{planned}"
            );
        }
        forget(&mut store, &claim(0, false).source).expect("durable");
        assert!(grant(&mut store, &claim(1, false)));
    }
}
