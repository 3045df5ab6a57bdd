//! Tests that a file is read whole and as typed, or refused with its line.

use super::*;

const OPTIONAL: &str = "services: {a: {image: x, env_file: [{path: a.env, required: false}]}}";
const RAW: &str = "services: {a: {image: x, env_file: [{path: a.env, format: raw}]}}";

fn utf16(text: &str) -> Vec<u8> {
    let units = [0xfeff].into_iter().chain(text.encode_utf16());
    units.flat_map(u16::to_le_bytes).collect()
}

fn directory_with(files: &[(&str, &[u8])]) -> tempfile::TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    for (name, content) in files {
        std::fs::write(dir.path().join(name), content).expect("written");
    }
    dir
}

/// Translates `compose` beside one more file. Returns the project, or else its diagnostics.
fn translate(compose: impl AsRef<[u8]>, name: &str, content: &[u8]) -> Result<Project, String> {
    let dir = directory_with(&[("compose.yaml", compose.as_ref()), (name, content)]);
    let others = [("site/dump.sql", ""), ("site/page", ""), ("Dockerfile", "")];
    let (project, text) = read_in(dir.path(), &others, Options::default());
    project.ok_or(text)
}

fn variables(compose: &str, env_file: &[u8]) -> Result<Json, String> {
    translate(compose, "a.env", env_file).map(|project| doc(&project, "a")["env"].clone())
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, String>, expected: &str) {
    let text = result.expect_err(expected);
    assert!(text.contains(expected), "{expected:?} is not in {text}");
    assert!(!text.contains("hush"), "{text}");
}

#[test]
fn an_env_file_is_read_in_the_encoding_that_an_editor_saved() {
    for compose in [OPTIONAL, RAW] {
        for file in [
            &b"# f\xfcr alle\r\nA=\xc3\xbc\r\n"[..],
            b"\xef\xbb\xbfA=\xc3\xbc",
            b"  # B=1\n\t A=\xc3\xbc\n ",
            &utf16("A=ü\r\n"),
        ] {
            assert_eq!(variables(compose, file), Ok(json!({"A": "ü"})));
        }
        for file in [&b"\nA=hush\xfc"[..], b"\nA='hush\xfc'", b"\n\xfc=hush"] {
            let expected = "a.env:2: the text is not valid UTF-8";
            assert_refused(variables(compose, file), expected);
        }
    }

    let inline = variables(OPTIONAL, b"A=1 # f\xfcr\nB='2' # f\xfcr");
    assert_eq!(inline, Ok(json!({"A": "1", "B": "2"})));
}

#[test]
fn an_optional_env_file_is_skipped_only_if_it_does_not_exist() {
    assert!(translate(OPTIONAL, "other.env", b"").is_ok());

    let (project, text) = read(&[("compose.yaml", OPTIONAL), ("a.env/inner", "")]);
    assert_refused(project.ok_or(text), "compose.yaml:1: cannot read a.env");
    assert_refused(variables(OPTIONAL, &vec![b'#'; 5 << 20]), "size limit");
}

#[test]
fn a_statement_or_a_comment_may_follow_a_closing_quote() {
    let file = b"export A=\"1\" B='2'\texport C=$A # c\nD=\"x\ny\" E=5\nF=\"6\"#c\n=====\n";
    let expected = json!({"A": "1", "B": "2", "C": "1", "D": "x\ny", "E": "5", "F": "6"});
    assert_eq!(variables(OPTIONAL, file), Ok(expected));
}

#[test]
fn other_text_after_a_closing_quote_is_refused() {
    for value in [
        r#""{"hush":false}""#,
        r#""ab"hush!ef""#,
        r#""ab"hush"#,
        r#""ab"hush=="#,
        r#""Acme" <hush@example.com>"#,
        r#""Acme" hush"#,
        "'it''s hush'",
        "\"C:\\dir\\\"\nB=\"hush\"",
        "\"C:\\dir\\\"\nB=\"http://hush\"",
        "\"C:\\dir\\\"\nB=\"#hush\"",
    ] {
        let file = format!("M='1\n2'\nA={value}\n");
        let expected = "a.env:3: text follows the closing quote in the value of A";
        assert_refused(variables(OPTIONAL, file.as_bytes()), expected);
    }
}

#[test]
fn a_raw_env_file_keeps_values_and_drops_no_line() {
    let read = variables(RAW, b"A:B=\"$x\" # c \nFROM_SHELL\nUNSET\n");
    let expected = json!({"A:B": "\"$x\" # c ", "FROM_SHELL": "shell"});
    assert_eq!(read, Ok(expected));

    for line in ["export A=hush", "=hush", "hush hush"] {
        assert_refused(variables(RAW, line.as_bytes()), "a.env:1: invalid line");
    }
    let misspelt = RAW.replace("raw", "Raw");
    assert_refused(variables(&misspelt, b""), "`env_file.format` must be");
}

#[test]
fn unusual_names_are_variables_or_secrets_like_any_other() {
    let file = "services: {a: {image: x, env_file: a.env, environment: {
        'Logging:Level': debug, 'ConnectionStrings:Default': 'Host=db;Password=hush'}}}";
    let project = translate(file, "a.env", b"2FA_ENABLED=1\n2FA_SECRET=hush\nhosts[0]=a");
    let component = &project.expect("a project").spec.components["p-a"];

    let plain = json!({"2FA_ENABLED": "1", "Logging:Level": "debug", "hosts[0]": "a"});
    assert_eq!(component.definition["env"], plain);
    let secrets: Vec<_> = component.secrets.keys().collect();
    assert_eq!(secrets, ["2FA_SECRET", "ConnectionStrings:Default"]);
}

#[test]
fn a_compose_file_is_read_in_the_encoding_that_an_editor_saved() {
    let file = "services:\n  a: {image: x, environment: {A: ü}}\n";
    for file in [utf16(file), [file.as_bytes(), b"# f\xfcr"].concat()] {
        let project = translate(file, ".env", b"# f\xfcr").expect("a project");
        assert_eq!(doc(&project, "a")["env"], json!({"A": "ü"}));
    }

    let invalid = translate(b"services:\n  a: {image: x, user: hush\xfc}", ".env", b"");
    assert_refused(invalid, "compose.yaml:2: the text is not valid UTF-8");
}

#[test]
fn the_documents_of_a_file_are_merged_like_override_files() {
    let documents = "---
services: {a: {image: x, environment: [A=1, B=0, B=1]}}
---
services: {a: {environment: {B: 2}}}
---
";
    let extends = "services: {a: {extends: {file: b.yaml, service: a}}}";
    for main in [documents, "include: [b.yaml]", extends] {
        let project = good(&[("compose.yaml", main), ("b.yaml", documents)]);
        assert_eq!(doc(&project, "a")["env"], json!({"A": "1", "B": "2"}));
    }

    let invalid = translate(format!("{documents}text"), ".env", b"");
    assert_refused(invalid, "compose.yaml:6: invalid Compose file");
}

#[test]
fn a_maelignore_applies_or_is_refused() {
    let file = "services: {a: {image: x, volumes: ['./site:/site:ro']}}";
    for rules in [utf16("dump.sql\r\n"), b"# f\xfcr\ndump.sql".to_vec()] {
        let project = translate(file, ".maelignore", &rules).expect("a project");
        let mut archive = tar::Archive::new(project.blobs[0].open().unwrap());
        let entries = archive.entries().unwrap().skip(1);
        let paths = entries.map(|entry| entry.unwrap().path().unwrap().into_owned());
        let names: Vec<_> = paths.map(|it| it.file_name().unwrap().to_owned()).collect();
        assert_eq!(names, ["page"]);
    }

    for rules in [&b"a\nf\xfcr.sql"[..], b"a\nd\0b\0", b"a\n*.{sql"] {
        let refused = translate(file, ".maelignore", rules);
        assert_refused(refused, ".maelignore: line 2: ");
        assert!(translate(file, ".gitignore", rules).is_ok());
    }
}

#[test]
fn a_dockerignore_that_docker_would_misread_is_refused() {
    let build = |rules: &[u8]| translate("services: {a: {build: .}}", ".dockerignore", rules);
    assert!(build(b"\xef\xbb\xbf# f\xfcr\nsite").is_ok());
    assert_refused(build(&utf16("site")), "Docker cannot read UTF-16");
    assert_refused(build(b"a\ns\0i\0"), ".dockerignore: line 2: ");
}

#[test]
fn a_suggested_flag_is_quoted_for_the_shell() {
    let diagnostics = Diagnostics::default();
    let required = ["my prod.env", "--profile=a b"].map(str::to_owned);
    for name in &required {
        diagnostics.input(name, None, None);
    }

    check_inputs(required.into(), &diagnostics);
    let text: String = diagnostics.take().into_iter().map(|it| it.text).collect();
    for flag in [
        "`--unset 'my prod.env'`",
        "`'--profile=a b'`",
        "`--unset 'a b'`",
    ] {
        assert!(text.contains(flag), "{text}");
    }
}
