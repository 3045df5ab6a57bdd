//! Tests of writes, preconditions, batches and wrong clocks.

use super::*;

const NOW: Wall = Wall(1_000_000);

fn registry(node: u64) -> Registry {
    Registry::restore(NodeId(node), Hlc::default(), [])
}

fn row(text: &str) -> Row {
    Row {
        format: 1,
        bytes: text.to_owned().into(),
    }
}

fn key(kind: Kind, name: &str) -> Key {
    Key::new(kind, name).expect("a key")
}

fn put(
    registry: &mut Registry,
    name: &str,
    text: &str,
    precondition: WritePrecondition,
) -> Result<WriteReceipt, PutError> {
    registry.put(Kind::COMPONENT, name, row(text), precondition, NOW)
}

fn text(registry: &Registry, name: &str) -> Option<String> {
    let register = registry.get(Kind::COMPONENT, name)?;
    register
        .winner()
        .map(|row| String::from_utf8_lossy(&row.bytes).into_owned())
}

/// Merges all registers of `from` into `to`.
fn sync(from: &Registry, to: &mut Registry) {
    for (key, register) in from.registers() {
        let bytes = register.encode().expect("a register");
        to.merge(key.clone(), Register::decode(&bytes).expect("a register"));
    }
}

#[test]
fn put_is_readable_and_returns_changes_to_persist() {
    let mut registry = registry(1);
    let receipt = put(&mut registry, "api", "v1", WritePrecondition::Absent).expect("a put");
    assert_eq!(text(&registry, "api").as_deref(), Some("v1"));
    let [change] = &receipt.changed[..] else {
        panic!("{receipt:?}")
    };
    assert_eq!(
        Register::decode(&change.encoded).as_ref(),
        Ok(registry.register(&change.key).expect("the register exists"))
    );
    assert_eq!(
        receipt.version,
        registry.get(Kind::COMPONENT, "api").map(Register::version)
    );
}

#[test]
fn the_same_put_again_changes_nothing() {
    let mut registry = registry(1);
    let first = put(&mut registry, "api", "v1", WritePrecondition::Any).expect("a put");
    let root = registry.root();
    let again = put(&mut registry, "api", "v1", WritePrecondition::Any).expect("a put");
    assert!(again.is_unchanged() && !first.is_unchanged());
    assert_eq!((again.version, registry.root()), (first.version, root));
}

#[test]
fn stale_version_is_rejected_with_both_versions() {
    let mut registry = registry(1);
    let first = put(&mut registry, "api", "v1", WritePrecondition::Any)
        .expect("a put")
        .version
        .expect("a put has a version");
    let second = put(
        &mut registry,
        "api",
        "v2",
        WritePrecondition::Version(first),
    )
    .expect("a put")
    .version
    .expect("a put has a version");
    let error = put(
        &mut registry,
        "api",
        "v3",
        WritePrecondition::Version(first),
    )
    .expect_err("stale");
    assert_eq!(
        error.to_string(),
        format!(
            "component api was modified concurrently: found version {second}, expected {first}; fetch the latest version and try again"
        )
    );
    assert_eq!(text(&registry, "api").as_deref(), Some("v2"));
}

#[test]
fn a_row_that_must_be_absent_or_present_is_checked() {
    let mut registry = registry(1);
    let version = put(&mut registry, "api", "v1", WritePrecondition::Any)
        .expect("a put")
        .version
        .expect("a put has a version");
    assert!(matches!(
        put(&mut registry, "api", "v2", WritePrecondition::Absent),
        Err(PutError::Exists { .. })
    ));
    let error = put(
        &mut registry,
        "web",
        "v1",
        WritePrecondition::Version(version),
    )
    .expect_err("absent");
    assert_eq!(
        error.to_string(),
        format!("component web does not exist; expected version {version}")
    );
}

#[test]
fn a_deleted_row_is_gone_can_be_deleted_again_and_made_again() {
    let mut registry = registry(1);
    assert!(
        registry
            .delete(Kind::COMPONENT, "api", WritePrecondition::Any, NOW)
            .expect("nothing to do")
            .is_unchanged()
    );
    put(&mut registry, "api", "v1", WritePrecondition::Any).expect("a put");
    assert!(
        !registry
            .delete(Kind::COMPONENT, "api", WritePrecondition::Any, NOW)
            .expect("a delete")
            .is_unchanged()
    );
    assert!(
        registry
            .delete(Kind::COMPONENT, "api", WritePrecondition::Any, NOW)
            .expect("nothing to do")
            .is_unchanged()
    );
    assert_eq!((text(&registry, "api"), registry.len()), (None, 1));
    put(&mut registry, "api", "v1", WritePrecondition::Absent).expect("a put");
    assert_eq!(text(&registry, "api").as_deref(), Some("v1"));
}

#[test]
fn a_batch_with_one_stale_write_changes_nothing() {
    let mut registry = registry(1);
    put(&mut registry, "api", "v1", WritePrecondition::Any).expect("a put");
    let root = registry.root();
    let hlc = registry.hlc();
    let good = Write {
        key: key(Kind::SOURCE, "web"),
        row: Some(row("s")),
        expect: WritePrecondition::Any,
    };
    let bad = Write {
        key: key(Kind::COMPONENT, "api"),
        row: None,
        expect: WritePrecondition::Absent,
    };
    assert!(matches!(
        registry.write(vec![good.clone(), bad], NOW),
        Err(PutError::Exists { .. })
    ));
    assert!(matches!(
        registry.write(vec![good.clone(), good], NOW),
        Err(PutError::Repeated(_))
    ));
    assert_eq!((registry.root(), registry.hlc()), (root, hlc));
}

#[test]
fn component_and_sources_are_deleted_atomically() {
    let mut registry = registry(1);
    let keys = [
        key(Kind::COMPONENT, "api"),
        key(Kind::SOURCE, "one"),
        key(Kind::SOURCE, "two"),
    ];
    let batch = |row: Option<Row>| {
        keys.iter()
            .map(|key| Write {
                key: key.clone(),
                row: row.clone(),
                expect: WritePrecondition::Any,
            })
            .collect::<Vec<_>>()
    };
    registry.write(batch(Some(row("x"))), NOW).expect("puts");
    assert_eq!(
        registry
            .list(Kind::SOURCE)
            .map(|(name, _)| name)
            .collect::<Vec<_>>(),
        ["one", "two"]
    );
    assert_eq!(
        registry
            .write(batch(None), NOW)
            .expect("deletes")
            .changed
            .len(),
        3
    );
    assert_eq!(
        registry.list(Kind::SOURCE).count() + registry.list(Kind::COMPONENT).count(),
        0
    );
}

#[test]
fn a_write_that_could_not_be_made_durable_is_reverted() {
    let mut registry = registry(1);
    put(&mut registry, "api", "v1", WritePrecondition::Any).expect("a put");
    let root = registry.root();
    let changed = put(&mut registry, "api", "v2", WritePrecondition::Any).expect("a put");
    let made = put(&mut registry, "web", "v1", WritePrecondition::Any).expect("a put");
    registry.undo(made);
    registry.undo(changed);
    assert_eq!(
        (
            registry.root(),
            text(&registry, "api").as_deref(),
            registry.len()
        ),
        (root, Some("v1"), 1)
    );
}

#[test]
fn concurrent_puts_are_a_conflict_on_both_nodes_until_a_re_put_settles_it() {
    let mut a = registry(1);
    let mut b = registry(2);
    put(&mut a, "api", "from a", WritePrecondition::Any).expect("a put");
    put(&mut b, "api", "from b", WritePrecondition::Any).expect("a put");
    sync(&a.clone(), &mut b);
    sync(&b, &mut a);
    assert_eq!(
        (a.root(), a.conflicts().count(), b.conflicts().count()),
        (b.root(), 1, 1)
    );
    // The times are equal, so the greater node id wins on both nodes.
    assert_eq!(
        (text(&a, "api"), text(&b, "api")),
        (Some("from b".to_owned()), Some("from b".to_owned()))
    );
    // Rewriting the winning value is not a no-op, because it resolves the conflict.
    assert!(
        !put(&mut a, "api", "from b", WritePrecondition::Any)
            .expect("a put")
            .is_unchanged()
    );
    sync(&a, &mut b);
    assert_eq!((b.conflicts().count(), a.root()), (0, b.root()));
}

#[test]
fn a_put_at_the_same_time_as_a_delete_is_not_lost() {
    let mut a = registry(1);
    let mut b = registry(2);
    put(&mut a, "api", "v1", WritePrecondition::Any).expect("a put");
    sync(&a, &mut b);
    put(&mut a, "api", "v2", WritePrecondition::Any).expect("a put");
    b.delete(Kind::COMPONENT, "api", WritePrecondition::Any, NOW)
        .expect("a delete");
    sync(&b, &mut a);
    let (_, register) = a.conflicts().next().expect("a conflict");
    assert!(
        register
            .siblings()
            .iter()
            .any(|sibling| sibling.row == Some(row("v2")))
    );
    assert!(matches!(
        put(&mut a, "api", "v3", WritePrecondition::Absent),
        Err(PutError::Exists { .. })
    ));
}

#[test]
fn a_row_from_a_clock_far_ahead_can_be_overwritten_and_does_not_drag_others_along() {
    let mut a = registry(1);
    let mut b = registry(2);
    let ahead = Wall(NOW.0 + 3 * 3_600_000);
    a.put(
        Kind::COMPONENT,
        "api",
        row("v1"),
        WritePrecondition::Any,
        ahead,
    )
    .expect("a put");
    // Writes made after the clock is corrected must also become visible.
    put(&mut a, "web", "v1", WritePrecondition::Any).expect("a put");
    sync(&a, &mut b);
    assert_eq!(
        (text(&b, "api").as_deref(), text(&b, "web").as_deref()),
        (Some("v1"), Some("v1"))
    );
    put(&mut b, "cron", "v1", WritePrecondition::Any).expect("a put");
    assert_eq!(
        b.hlc(),
        Hlc::from_wall(NOW),
        "it has overwritten nothing of that clock"
    );
    put(&mut b, "api", "v2", WritePrecondition::Any).expect("a put");
    sync(&b, &mut a);
    assert_eq!(
        (text(&a, "api").as_deref(), a.conflicts().count(), a.root()),
        (Some("v2"), 0, b.root())
    );
}

#[test]
fn out_of_range_wall_clock_rejects_writes_until_corrected() {
    let mut registry = registry(1);
    let put = |registry: &mut Registry, now| {
        registry.put(Kind::CONFIG, "x", row("v"), WritePrecondition::Any, now)
    };
    assert_eq!(
        put(&mut registry, Wall(u64::MAX)).expect_err("no such year"),
        PutError::Clock
    );
    assert!(put(&mut registry, NOW).is_ok());
}

#[test]
fn restart_preserves_rows_and_clock_monotonicity() {
    let mut before = registry(1);
    put(&mut before, "api", "v1", WritePrecondition::Any).expect("a put");
    let rows: Vec<(Key, Register)> = before
        .registers()
        .map(|(key, register)| (key.clone(), register.clone()))
        .collect();
    let mut after = Registry::restore(NodeId(1), Hlc::default(), rows);
    assert_eq!(after.root(), before.root());
    after
        .put(
            Kind::COMPONENT,
            "api",
            row("v2"),
            WritePrecondition::Any,
            Wall(0),
        )
        .expect("a put with a clock that went back");
    sync(&after, &mut before);
    assert_eq!(
        (text(&before, "api").as_deref(), before.conflicts().count()),
        (Some("v2"), 0)
    );
}

#[test]
fn unknown_kind_is_stored_and_forwarded() {
    let mut a = registry(1);
    let mut b = registry(2);
    a.put(Kind(999), "x", row("?"), WritePrecondition::Any, NOW)
        .expect("a put");
    sync(&a, &mut b);
    assert_eq!(
        b.list(Kind(999)).map(|(name, _)| name).collect::<Vec<_>>(),
        ["x"]
    );
}

#[test]
fn only_tombstones_are_collected() {
    let mut registry = registry(1);
    put(&mut registry, "api", "v1", WritePrecondition::Any).expect("a put");
    assert!(!registry.forget(&key(Kind::COMPONENT, "api")));
    registry
        .delete(Kind::COMPONENT, "api", WritePrecondition::Any, NOW)
        .expect("a delete");
    assert!(registry.forget(&key(Kind::COMPONENT, "api")));
    assert_eq!((registry.len(), registry.root()), (0, 0));
}

#[test]
fn oversized_row_or_key_is_rejected_with_its_size() {
    let mut registry = registry(1);
    let error = put(
        &mut registry,
        "api",
        &"x".repeat(ROW_MAX + 1),
        WritePrecondition::Any,
    )
    .expect_err("too long");
    assert_eq!(
        error.to_string(),
        "component api is too large: 262145 bytes; the limit is 262144"
    );
    assert_eq!(
        put(&mut registry, "", "x", WritePrecondition::Any).expect_err("empty"),
        PutError::Key(KeyError::Empty)
    );
}
