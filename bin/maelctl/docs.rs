//! Generates the reference pages for `maelctl` and for the fields that its flags set.

use clap::{Arg, Command, CommandFactory as _};
use maelstrom_model::aliases::{ALIASES, SHORTHANDS};
use maelstrom_model::schema::{FieldSpec, FieldType, Heading};
use maelstrom_model::units::{BYTES_FORM, DURATION_FORM, format_bytes, format_duration};
use maelstrom_model::{Component, Source};
use maelstrom_testing::{clap_markdown, reference};
use serde_json::{Value, json};

use crate::exit::Exit;
use crate::parser::{Cli, layout};
use clap_markdown::{code_list, split_default};
use reference::{check_page, table};

const CLI: &str = "# maelctl CLI reference

`maelctl` deploys and manages applications through the admin API of any node. To read this reference in a terminal,
run `maelctl COMMAND --help`. Most flags of `comp put`, `comp set` and `es put` are listed with their
[component fields](component-fields.md) and [event source fields](event-source-fields.md) instead.

In the directory of a Compose project, you can name a component by its service: `maelctl logs web` reads the logs of
`shop-web`. A name that could mean several things is refused. `maelctl comp put` and `maelctl es put` need the full name
of what they create.

Commands that destroy something ask for confirmation, which `--yes` skips. Without a terminal, they fail unless you pass
`--yes`. The exceptions are `comp rm` and `es rm`.

";

const COMPONENT: &str = "# Component fields

You can define a component with flags, or in a YAML or JSON file that you pass to `maelctl comp put NAME -f FILE`.
A definition requires either `image` or `command`. A dot in a field name denotes a nested object.

```yaml
image: nginx:1
port: 80
instances: {min: 1, max: 5}
memory: {limit: 256MiB}
```

";

const SOURCE: &str = "# Event source fields

You can define an event source with flags, or in a YAML or JSON file that you pass to `maelctl es put NAME -f FILE`.
A definition names a component and contains exactly one of the sections `http`, `tcp`, `cron` and `sqs`.
An HTTP route requires a host, a path, or both.

```yaml
component: api
http: {host: api.example.com, rate: 100/s}
```

";

const FIELD_COLUMNS: [&str; 4] = ["Field and flag", "Type", "Description", "Default"];

/// Fields whose default is computed from another field, so that their help states a rule.
const DERIVED_DEFAULTS: [&str; 2] = ["concurrency.target", "instances.per_node"];

fn subcommand(path: &[&str]) -> Command {
    let mut root = Cli::command();
    root.build();
    let found = path
        .iter()
        .try_fold(&root, |parent, name| parent.find_subcommand(name));
    found.expect("a command").clone()
}

fn find_arg<'a>(command: &'a Command, id: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|arg| arg.get_id() == id)
}

/// Hides the flags that the field references describe, in the command at `path` and below it.
fn hide_field_flags(command: Command, path: &str) -> Command {
    let fields = Component::fields();
    let hide = |arg: Arg| {
        let is_field = match path {
            "maelctl comp put" | "maelctl comp set" => {
                fields.iter().any(|field| arg.get_id() == field.path)
            }
            "maelctl es put" => arg.get_help_heading().is_some(),
            _ => false,
        };
        if is_field { arg.hide(true) } else { arg }
    };
    command.mut_args(hide).mut_subcommands(|child| {
        let path = format!("{path} {}", child.get_name());
        hide_field_flags(child, &path)
    })
}

#[test]
fn cli_reference_is_up_to_date() {
    let mut root = hide_field_flags(Cli::command(), "maelctl");
    root.build();
    let mut page = CLI.to_owned();
    page += &clap_markdown::options(root.get_arguments().filter(|arg| arg.is_global_set()));
    for (heading, names) in layout::GROUPS {
        page += &format!("## {heading}\n\n");
        for name in *names {
            page += &clap_markdown::command(root.find_subcommand(name).expect(name), 3);
        }
    }
    let codes = Exit::ALL.map(|(exit, meaning)| [(exit as u8).to_string(), meaning.to_owned()]);
    page += &format!("## Exit codes\n\n{}", table(["Code", "Meaning"], codes));
    check_page("cli", &page);
}

fn type_name(value: &FieldType) -> String {
    match value {
        FieldType::Scalar => "string".to_owned(),
        FieldType::Duration(range) => {
            let [min, max] = [*range.start(), *range.end()].map(format_duration);
            format!("duration, {min} to {max}")
        }
        FieldType::Size(range) => {
            let [min, max] = [*range.start(), *range.end()].map(format_bytes);
            format!("size, {min} to {max}")
        }
        FieldType::Integer(range) => format!("integer, {} to {}", range.start(), range.end()),
        FieldType::Boolean | FieldType::Switch => "boolean".to_owned(),
        FieldType::Enum(names) => code_list(names),
        FieldType::CommandLine => "string or list".to_owned(),
        FieldType::Map => "map".to_owned(),
        FieldType::List(item) => format!("list ({})", type_name(item)),
        FieldType::Object(_) => "object".to_owned(),
        FieldType::StringOrObject(_) => "string or object".to_owned(),
    }
}

/// Describes a field, and checks that a default in its help text agrees with the parser.
///
/// `parsed` is the definition `minimal` with all defaults filled in.
fn field_row(
    path: &str,
    field: &FieldSpec,
    arg: Option<&Arg>,
    [minimal, parsed]: [&Value; 2],
) -> [String; 4] {
    let (description, mut default) = match field.help {
        "" => clap_markdown::describe(arg.unwrap_or_else(|| panic!("{path} has no help text"))),
        help => split_default(help),
    };
    let pointer = format!("/{}", path.replace('.', "/"));
    if minimal.pointer(&pointer).is_some() {
        if default.is_empty() {
            default = "required".to_owned();
        }
    } else if let Some(value @ (Value::Bool(_) | Value::Number(_) | Value::String(_))) =
        parsed.pointer(&pointer)
    {
        let actual = value.to_string().replace('"', "");
        if default.is_empty() {
            default.clone_from(&actual);
        }
        assert!(
            default.split([' ', ',', ';']).any(|word| word == actual)
                || DERIVED_DEFAULTS.contains(&path),
            "the help of {path} gives the default {default:?}, but it is {actual:?}"
        );
    }
    let mut names = format!("`{path}`");
    if let Some(arg) = arg.filter(|arg| arg.get_long().is_some()) {
        let short = arg.get_short().map(|short| format!("-{short}"));
        names += "<br>";
        names += &code_list(short.into_iter().chain([arg.to_string()]));
    }
    [names, type_name(&field.value), description, default]
}

#[test]
fn component_reference_is_up_to_date() {
    let put = subcommand(&["comp", "put"]);
    let minimal = json!({"image": "nginx"});
    let parsed = Component::parse(&"web".parse().expect("a name"), &minimal)
        .expect("a component")
        .redacted();
    let row = |path: &str, field: &FieldSpec| {
        field_row(path, field, find_arg(&put, path), [&minimal, &parsed])
    };
    let position = |field: &FieldSpec| match &field.flag {
        Some(flag) => (flag.heading, flag.position),
        None => (Heading::Runtime, u8::MAX),
    };
    let mut fields = Component::fields();
    // Processes repeat some container fields, without help text.
    fields.retain(|field| !field.help.is_empty() || find_arg(&put, field.path).is_none());
    fields.sort_by_key(position);

    let mut page =
        format!("{COMPONENT}A duration is {DURATION_FORM}.\nA size is {BYTES_FORM}.\n\n");
    for group in fields.chunk_by(|a, b| position(a).0 == position(b).0) {
        let mut rows = Vec::new();
        for field in group {
            rows.push(row(field.path, field));
            if let FieldType::List(item) = &field.value
                && let FieldType::StringOrObject(parts) | FieldType::Object(parts) = &**item
            {
                for part in parts {
                    rows.push(row(&format!("{}[].{}", field.path, part.path), part));
                }
            }
        }
        let title = position(&group[0]).0.title().unwrap_or("Common fields");
        page += &format!("## {title}\n\n{}", table(FIELD_COLUMNS, rows));
    }
    let short = SHORTHANDS
        .iter()
        .map(|(group, part)| [format!("`{group}`"), format!("`{group}.{part}`")]);
    let aliases = ALIASES
        .iter()
        .map(|(path, alias)| [format!("`{alias}`"), format!("`{path}`")]);
    page += "## Short forms and aliases\n\n";
    page += &table(["Name", "Equivalent field"], short.chain(aliases));
    check_page("component-fields", &page);
}

#[test]
fn event_source_reference_is_up_to_date() {
    let put = subcommand(&["es", "put"]);
    let required = json!({
        "http": {"host": "example.com"},
        "tcp": {"listen": 2222},
        "cron": {"schedule": "@daily"},
        "sqs": {"queue": "jobs"},
    });
    let row = |kind: &str, path: &str, field: &FieldSpec| {
        let minimal = json!({"component": "api", kind: required[kind]});
        let parsed = Source::parse(&"web".parse().expect("a name"), &minimal).expect(kind);
        let arg = find_arg(&put, &path.replace('.', "_")).or_else(|| find_arg(&put, field.path));
        field_row(path, field, arg, [&minimal, &parsed.with_defaults()])
    };

    let mut common = Vec::new();
    let mut sections = String::new();
    for field in Source::fields() {
        let name = field.path;
        if let FieldType::Object(parts) = &field.value {
            let rows = parts
                .iter()
                .map(|part| row(name, &format!("{name}.{}", part.path), part));
            sections += &format!("## `{name}` fields\n\n{}", table(FIELD_COLUMNS, rows));
        } else {
            common.push(row("http", name, &field));
        }
    }

    let common = table(FIELD_COLUMNS, common);
    check_page(
        "event-source-fields",
        &format!("{SOURCE}{common}{sections}"),
    );
}
