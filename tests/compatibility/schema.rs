//! A stored format changes only together with a new fixture, and no fixture ever changes.
//!
//! The schema is the source of every type that is stored, without comments. It is stricter than the
//! formats are, because it also changes with the name of a type.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use maelstrom_base::hash::Hash64;
use maelstrom_testing::fixtures::{self, FIXTURES};
use maelstrom_testing::root;
use maelstrom_testing::rust_source::{File, rust_files, tokens};

/// What is stored besides the `Rows::Stored` types. The schema includes the types of their fields.
const STORED: &[(&str, &str)] = &[
    ("bin/maelctl/config.rs", "Contexts"),
    ("src/admin/api/overview.rs", "ProblemView"),
    ("src/catalog/tls_keys.rs", "AccountKey"),
    ("src/catalog/tls_keys.rs", "TicketKeys"),
    ("src/compose/permissions.rs", "Permission"),
    ("src/crdt/row/codec.rs", "WireSibling"),
    ("src/daemon/agent/fencing.rs", "Deadline"),
    ("src/daemon/agent/fencing/leases.rs", "Record"),
    ("src/daemon/monitor/alerts.rs", "AlertDefinition"),
    ("src/daemon/pki/acme/client.rs", "PendingOrder"),
    ("src/daemon/releases/checkouts.rs", "Kept"),
    ("src/daemon/volumes/offsite.rs", "Manifest"),
    (
        "src/daemon/volumes/snapshots/displaced.rs",
        "DisplacedRecord",
    ),
    ("src/model/blob.rs", "Manifest"),
    ("src/model/component/network.rs", "ProjectNetwork"),
    ("src/model/seed.rs", "Index"),
    ("src/node/known.rs", "KnownNodes"),
    ("src/observe/events.rs", "Entry"),
    ("src/observe/metrics/blocks.rs", "MetricsBlock"),
    ("src/proxy/deferred.rs", "DeferredRequest"),
    ("src/registry/rows/queued_events.rs", "QueuedEvent"),
    ("src/registry/secrets.rs", "StoredValue"),
    ("src/runtime/mesh_names.rs", "MeshNames"),
    ("src/runtime/process/record.rs", "ProcessRecord"),
];

#[test]
fn stored_formats_are_those_of_the_latest_fixture() {
    let (latest, _) = FIXTURES[FIXTURES.len() - 1];
    let recorded = fixtures::path(latest, "schema.txt");
    let today = Path::new(env!("CARGO_TARGET_TMPDIR")).join("schema.txt");
    let schema = schema(&rust_files(&["bin", "src"]));
    fs::write(&today, &schema).expect("a writable directory");

    assert!(
        fs::read_to_string(&recorded).is_ok_and(|recorded| recorded == schema),
        "a stored format has changed: add a fixture, as tests/compatibility/README.md describes. See\n\
         diff {} {}",
        recorded.display(),
        today.display()
    );
}

#[test]
fn fixtures_are_never_recorded_again() {
    let directories = names_in(&root().join("tests/compatibility"), Path::is_dir);
    let listed = FIXTURES.iter().map(|(commit, _)| (*commit).to_owned());
    assert_eq!(directories, listed.collect());

    for (commit, expected) in FIXTURES {
        let mut hash = Hash64::default();
        for name in names_in(&fixtures::path(commit, ""), Path::is_file) {
            hash.bytes(name.as_bytes());
            hash.bytes(&fs::read(fixtures::path(commit, &name)).expect("a file"));
        }
        let found = hash.finish();
        assert!(
            found == *expected,
            "{commit} has the checksum {found:#018x}. Unless it is new, restore it and add a migration"
        );
    }
}

fn names_in(directory: &Path, is_wanted: fn(&Path) -> bool) -> BTreeSet<String> {
    let entries = fs::read_dir(directory).expect("a directory").flatten();
    let wanted = entries.filter(|entry| is_wanted(&entry.path()));
    let names = wanted.map(|entry| entry.file_name().to_string_lossy().into_owned());
    names.collect()
}

/// A struct or an enum that derives `Deserialize`.
struct Type<'a> {
    path: &'a str,
    name: String,
    source: String,
}

fn schema(files: &[File]) -> String {
    let types: Vec<_> = files.iter().flat_map(types_in).collect();

    let mut pending = Vec::new();
    for (path, name) in STORED {
        let found = types.iter().find(|it| it.path == *path && it.name == *name);
        pending.push(found.unwrap_or_else(|| panic!("{name} has left {path}")));
    }
    for file in files {
        for line in file.text.lines().filter(|it| it.contains("type Stored =")) {
            pending.extend(mentioned(line, &file.path, &types));
        }
    }

    // Sorted by content, so that moving a type to another file changes nothing.
    let mut entries = BTreeSet::new();
    while let Some(next) = pending.pop() {
        if entries.insert(next.source.clone()) {
            pending.extend(mentioned(&next.source, next.path, &types));
        }
    }
    entries.extend(files.iter().flat_map(definition_fields));
    Vec::from_iter(entries).join("\n")
}

/// The types that `source` names. Of several with one name, those closest to `path` count.
fn mentioned<'a>(source: &str, path: &str, types: &'a [Type<'a>]) -> Vec<&'a Type<'a>> {
    let closeness = |other: &Type<'_>| {
        let parts = path.split('/').zip(other.path.split('/'));
        parts.take_while(|(a, b)| a == b).count()
    };

    let mut found = Vec::new();
    let words = tokens(source);
    for (before, word) in words.iter().zip(words.iter().skip(1)) {
        // Anywhere else, the word is the name of a variant.
        let is_type = matches!(before.text.as_str(), ":" | "::" | "<" | "(" | "[" | "=")
            || (before.text == "," && before.line == word.line);
        if !is_type {
            continue;
        }

        // The types of the admin API have the names of those that they show.
        let is_visible = |it: &&Type<'_>| !it.path.starts_with("src/admin") || closeness(it) > 1;
        let named = types.iter().filter(|it| it.name == word.text);
        let named: Vec<_> = named.filter(is_visible).collect();
        let best = named.iter().map(|it| closeness(it)).max();
        found.extend(named.into_iter().filter(|it| Some(closeness(it)) == best));
    }
    found
}

/// Relies on rustfmt, after which an item's last line is the first that is not indented.
fn types_in(file: &File) -> Vec<Type<'_>> {
    let mut types = Vec::new();
    let text = file.text.replace(")]\n#[derive(", ", ");
    for item in text.split("\n#[derive(").skip(1) {
        let (derived, rest) = item.split_once(")]\n").expect("the end of the attribute");
        if !derived.contains("Deserialize") {
            continue;
        }

        let mut source = String::new();
        for line in rest.lines() {
            let code = line.trim_start();
            if !code.is_empty() && !code.starts_with("//") && !is_other_attribute(code) {
                let words = line.split(' ');
                let words = words.filter(|word| *word != "pub" && !word.starts_with("pub("));
                source += &(words.collect::<Vec<_>>().join(" ") + "\n");
            }
            if code == line && !code.starts_with("//") && code.ends_with(['}', ';']) {
                break;
            }
        }

        let mut words = tokens(&source).into_iter().map(|token| token.text);
        words.find(|word| word == "struct" || word == "enum");
        let name = words.next().expect(&file.path);
        let path = &file.path;
        types.push(Type { path, name, source });
    }
    types
}

fn is_other_attribute(line: &str) -> bool {
    line.starts_with("#[") && line.ends_with(']') && !line.starts_with("#[serde")
}

/// The keys of components and event sources, an entry for each `fields!`.
fn definition_fields(file: &File) -> impl Iterator<Item = String> {
    file.text.split("\nfields! { ").skip(1).map(|block| {
        let lines = block.lines().take_while(|line| !line.starts_with('}'));
        let keys: BTreeSet<_> = lines.filter_map(key_in).collect();
        let name = block.split([' ', '(']).next().unwrap_or_default();
        format!(
            "fields of {name}\n    {}\n",
            Vec::from_iter(keys).join("\n    ")
        )
    })
}

/// Reads a line such as `field: live "KEY" ...`.
fn key_in(line: &str) -> Option<&str> {
    let (field, rest) = line.trim_start().split_once(": ")?;
    let (key, _) = rest
        .trim_start_matches("live ")
        .strip_prefix('"')?
        .split_once('"')?;
    (!field.contains(' ')).then_some(key)
}
