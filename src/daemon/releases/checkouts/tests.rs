use super::*;

/// A checkout whose variables are credentials if their names end in `KEY`.
fn checkout(variables: &[(&str, &str)]) -> Checkout {
    let variables = variables.iter().map(|(name, value)| Variable {
        name: (*name).to_owned(),
        value: Some((*value).to_owned()),
        secret: name.ends_with("KEY"),
        ..Variable::default()
    });
    Checkout {
        files: [("compose.yaml".to_owned(), String::new())].into(),
        variables: variables.collect(),
        ..Checkout::default()
    }
}

/// What is kept after a successful release of each value.
fn after(name: &str, values: &[&str]) -> Kept {
    let values = values.iter();
    values.fold(Kept::default(), |last, value| {
        last.followed_by(checkout(&[(name, value)]))
    })
}

#[test]
fn only_a_replaced_credential_counts_as_revived() {
    for (name, history, value, expected) in [
        ("KEY", &["a", "b"][..], "a", true),
        ("KEY", &["a", "b", "c"], "a", true),
        ("KEY", &["a", "b"], "b", false),
        ("KEY", &["a", "b"], "c", false),
        // The user has asked for it.
        ("KEY", &["a", "b", "a"], "a", false),
        ("KEY", &["a", "b", "a"], "b", true),
        ("KEY", &["30", "60"], "30", false),
        ("KEY", &["True", "False"], "True", false),
        ("LEVEL", &["a", "b"], "a", false),
    ] {
        let last = after(name, history);
        let next = last.followed_by(checkout(&[(name, value)]));
        assert_eq!(
            !last.revived(&last, &next).is_empty(),
            expected,
            "{name} {history:?} {value}"
        );
    }
}

#[test]
fn a_value_of_an_env_file_that_the_shell_has_overridden_counts_as_replaced() {
    let mut on_disk = checkout(&[("KEY", "old")]);
    on_disk.variables[0].path = Some(".env".to_owned());
    let mut rotated = on_disk.clone();
    rotated.variables.push(Variable {
        path: None,
        ..checkout(&[("KEY", "new")]).variables.remove(0)
    });

    let last = Kept::default()
        .followed_by(on_disk.clone())
        .followed_by(rotated.clone());
    assert_eq!(last.revived(&last, &last.followed_by(rotated)), [].into());
    assert_eq!(
        last.revived(&last, &last.followed_by(on_disk)),
        ["KEY".to_owned()].into()
    );
}

#[test]
fn a_credential_that_changes_with_every_deploy_displaces_no_other() {
    let mut last = after("API_KEY", &["leaked"]);
    for number in 0..100 {
        last = last.followed_by(checkout(&[
            ("API_KEY", "fresh"),
            ("CI_KEY", &format!("job{number}")),
        ]));
    }

    assert_eq!(last.replaced.len(), REPLACED_MAX + 1);
    let next = last.followed_by(checkout(&[("API_KEY", "leaked")]));
    assert_eq!(last.revived(&last, &next), ["API_KEY".to_owned()].into());
}

#[test]
fn a_rollback_keeps_the_current_credentials_and_reverts_the_rest() {
    let old = Kept::default().followed_by(checkout(&[("KEY", "a"), ("LEVEL", "info")]));
    let current = old.followed_by(checkout(&[
        ("KEY", "b"),
        ("LEVEL", "debug"),
        ("NEW_KEY", "c"),
    ]));

    let restored = old.restored(current.clone());
    assert!(restored.checkout == checkout(&[("KEY", "b"), ("LEVEL", "info")]));
    assert_eq!(restored.replaced, current.replaced);

    // The release is older than its project's first checkout.
    let restored = Kept::default().restored(current).checkout;
    assert!(restored.files.is_empty());
    assert!(restored.variables == checkout(&[("KEY", "b"), ("NEW_KEY", "c")]).variables);
}
