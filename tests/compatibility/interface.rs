//! Compares `interface.txt` with the generated reference, so that a removal shows in review.
//!
//! Other tests compare the reference with the code. Each line states one thing that a script may rely
//! on, so that an extension only adds lines. Descriptions and the names of placeholders are left out.

use std::collections::BTreeSet;
use std::{env, fs};

use serde_json::Value;

const LIST: &str = "tests/compatibility/interface.txt";

type Lines = BTreeSet<String>;

#[test]
fn interface_list_is_up_to_date() {
    let mut current = Lines::new();
    add_commands(&mut current, "cli", "maelctl");
    add_commands(&mut current, "daemon", "maelstromd");
    add_fields(&mut current, "component", "maelctl comp put");
    add_fields(&mut current, "event-source", "maelctl es put");
    add_keys_and_metrics(&mut current);
    add_api(&mut current);
    add_action(&mut current);

    let text = read(LIST);
    let listed: Lines = text.lines().map(str::to_owned).collect();
    let all = join(listed.union(&current));
    let may_write = env::var_os("MAELSTROM_WRITE_DOCS").is_some();
    if may_write {
        fs::write(maelstrom_testing::root().join(LIST), &all).expect("the list is writable");
    }

    let removed = join(listed.difference(&current));
    assert!(
        removed.is_empty(),
        "Maelstrom no longer has these parts of its interface:\n\n{removed}\nRestore them, or write \
         an upgrade step in CHANGELOG.md and then delete the lines from {LIST} by hand."
    );
    assert!(
        may_write || text == all,
        "{LIST} is stale: run `scripts/docs generate` and commit the result"
    );
}

/// Adds the commands of a program, with their arguments, and its exit codes.
fn add_commands(lines: &mut Lines, page: &str, program: &str) {
    for (heading, rows) in sections(page) {
        if heading == "Exit codes" {
            lines.extend(rows.iter().map(|row| format!("{program} exit {}", row[0])));
            continue;
        }

        // The global flags stand under the title.
        let is_command = heading.starts_with(program) && !heading.ends_with(" reference");
        let command = if is_command { &heading } else { program };
        lines.insert(command.to_owned());

        let mut position = 0;
        for row in rows {
            let names = code_spans(&row[0]);
            let argument = add_flag(lines, command, &names).unwrap_or_else(|| {
                position += 1;
                let argument = format!("{command} argument {position}");
                if names[0].starts_with('[') {
                    lines.insert(format!("{argument} is optional"));
                }
                if names[0].ends_with("...") {
                    lines.insert(format!("{argument} repeats"));
                }
                lines.insert(argument.clone());
                argument
            });

            let (_, values) = row[1].split_once("(one of ").unwrap_or_default();
            add_values(lines, &argument, values, &row[2]);
        }
    }
}

/// Adds the flag among `names`, such as `-f`, `--file <FILE>` and `$MAEL_FILE`, and returns it with
/// its command.
fn add_flag(lines: &mut Lines, command: &str, names: &[&str]) -> Option<String> {
    let usage = names.iter().find(|name| name.starts_with("--"))?;
    let (long, value) = usage.split_at(usage.find([' ', '[']).unwrap_or(usage.len()));
    let flag = format!("{command} {long}");

    if !value.starts_with(" <") {
        lines.insert(flag.clone());
    }
    if !value.is_empty() {
        lines.insert(format!("{flag} VALUE"));
    }
    for name in names {
        if name != usage && name.starts_with(['-', '$']) {
            lines.insert(format!("{flag} is also {name}"));
        }
    }
    Some(flag)
}

/// Adds the possible values of a flag or field, and its default unless that is described in words.
fn add_values(lines: &mut Lines, subject: &str, values: &str, default: &str) {
    for value in code_spans(values) {
        lines.insert(format!("{subject} = {value}"));
    }
    if !default.contains(' ') && !["", "required"].contains(&default) {
        let default = default.trim_matches('`');
        lines.insert(format!("{subject} defaults to {default}"));
    }
}

/// Adds the fields of a kind of definition, and the flags of `command` that set them.
fn add_fields(lines: &mut Lines, kind: &str, command: &str) {
    for row in rows(&format!("{kind}-fields")) {
        let names = code_spans(&row[0]);
        let field = format!("{kind} {}", names[0]);
        add_flag(lines, command, &names);

        if let [_, values, _, default] = &row[..] {
            add_values(lines, &field, values, default);
        }
        lines.insert(field);
    }
}

fn add_keys_and_metrics(lines: &mut Lines) {
    for (heading, rows) in sections("compose") {
        let level = match heading.as_str() {
            "The x-maelstrom extension" => "x-maelstrom",
            "Service keys" => "service",
            _ => "file",
        };
        for row in rows.iter().filter(|row| !row[1].contains("Not supported")) {
            for key in code_spans(&row[0]) {
                lines.insert(format!("compose {level} {key}"));
            }
        }
    }

    // Their flags, variables and defaults are those of `maelstromd serve`.
    for row in rows("configuration") {
        lines.insert(format!("configuration {}", code_spans(&row[0])[0]));
    }

    for row in rows("metrics") {
        let metric = format!("metric {}", code_spans(&row[0])[0]);
        lines.insert(format!("{metric}: {}", row[1]));
        for label in code_spans(&row[2]) {
            lines.insert(format!("{metric} by {label}"));
        }
    }
}

fn add_api(lines: &mut Lines) {
    let document: Value = serde_json::from_str(&read("docs/openapi.json")).expect("JSON");
    for (name, schema) in entries(&document["components"]["schemas"]) {
        add_schema(lines, &format!("api {name}"), schema);

        // The fields of a flattened type are the outer type's too.
        for part in items(&schema["allOf"]).filter_map(|part| part["$ref"].as_str()) {
            let flattened = document.pointer(&part[1..]).expect("a schema");
            add_schema(lines, &format!("api {name}"), flattened);
        }
    }

    for (path, item) in entries(&document["paths"]) {
        for (method, operation) in entries(item).filter(|(key, _)| *key != "parameters") {
            let endpoint = format!("endpoint {path} {}", method.to_uppercase());
            for parameter in items(&operation["parameters"]) {
                let [place, name] = ["in", "name"].map(|key| plain(&parameter[key]));
                let subject = format!("{endpoint} {place} {name}");
                add_schema(lines, &subject, &parameter["schema"]);
            }

            let bodies = entries(&operation["responses"])
                .map(|(status, response)| (status.as_str(), response))
                .chain([("request", &operation["requestBody"])]);
            for (role, body) in bodies {
                for (format, content) in entries(&body["content"]) {
                    let subject = format!("{endpoint} {role} {format}");
                    add_schema(lines, &subject, &content["schema"]);
                }
            }
            lines.insert(endpoint);
        }
    }
}

/// Adds the types, values and fields of a JSON Schema.
fn add_schema(lines: &mut Lines, subject: &str, schema: &Value) {
    let constraints = ["type", "enum", "$ref", "allOf", "anyOf", "oneOf"];
    if constraints.iter().all(|key| schema.get(key).is_none()) {
        lines.insert(format!("{subject}: any"));
    }
    let types = items(&schema["type"]).chain([&schema["type"], &schema["$ref"]]);
    for name in types.filter_map(Value::as_str) {
        let name = name.trim_start_matches("#/components/schemas/");
        if !["null", "array"].contains(&name) {
            lines.insert(format!("{subject}: {name}"));
        }
    }
    for value in items(&schema["enum"]).filter(|value| !value.is_null()) {
        lines.insert(format!("{subject} = {}", plain(value)));
    }

    for (name, field) in entries(&schema["properties"]) {
        add_schema(lines, &format!("{subject}.{name}"), field);
    }
    for (key, suffix) in [("items", "[]"), ("additionalProperties", ".*")] {
        if schema[key].is_object() {
            add_schema(lines, &format!("{subject}{suffix}"), &schema[key]);
        }
    }
    for key in ["allOf", "anyOf", "oneOf"] {
        for part in items(&schema[key]) {
            add_schema(lines, subject, part);
        }
    }
}

fn add_action(lines: &mut Lines) {
    let text = read("action.yml");
    let mut section = "";
    for key in text.lines().filter_map(|line| line.strip_suffix(':')) {
        match key.strip_prefix("  ") {
            None => section = key,
            Some(name) if ["inputs", "outputs"].contains(&section) && !name.starts_with(' ') => {
                lines.insert(format!("action {section}.{name}"));
            }
            Some(_) => {}
        }
    }
}

/// The headings of a reference page, each with the cells of the table rows below it.
fn sections(page: &str) -> Vec<(String, Vec<Vec<String>>)> {
    let mut sections: Vec<(String, Vec<Vec<String>>)> = Vec::new();
    let text = read(&format!("docs/reference/{page}.md"));
    for line in text.split("```").step_by(2).flat_map(str::lines) {
        if line.starts_with('#') {
            sections.push((line.trim_start_matches(['#', ' ']).to_owned(), Vec::new()));
        } else if let Some(row) = line.strip_prefix("| ").and_then(|it| it.strip_suffix(" |")) {
            let (_, rows) = sections.last_mut().expect("a title");
            if row.starts_with("---") {
                // The previous row was the table's header.
                rows.pop();
            } else {
                rows.push(row.split(" | ").map(str::to_owned).collect());
            }
        }
    }
    sections
}

fn rows(page: &str) -> impl Iterator<Item = Vec<String>> + use<> {
    sections(page).into_iter().flat_map(|(_, rows)| rows)
}

fn code_spans(cell: &str) -> Vec<&str> {
    cell.split('`').skip(1).step_by(2).collect()
}

fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn plain(value: &Value) -> String {
    value.to_string().replace('"', "")
}

fn join<'a>(lines: impl Iterator<Item = &'a String>) -> String {
    lines.flat_map(|line| [line.as_str(), "\n"]).collect()
}

fn read(path: &str) -> String {
    fs::read_to_string(maelstrom_testing::root().join(path)).expect(path)
}
