//! Tests of which local files are uploaded, and of who can read them.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

use super::*;

const CODE: &str = "services: {a: {image: x, x-maelstrom: {code: app}}}";

/// Translates the files in `dir`, after adding `files`.
fn translate(dir: &Path, files: &[(&str, &str)], options: Options) -> Project {
    let (project, text) = read_in(dir, files, options);
    project.expect(&text)
}

/// The mode and owner of each entry of the project's only upload, by relative path.
fn uploaded(project: &Project) -> BTreeMap<String, (u32, u64)> {
    assert_eq!(project.blobs.len(), 1);
    let mut archive = tar::Archive::new(project.blobs[0].open().unwrap());
    let mut entries = BTreeMap::new();
    for entry in archive.entries().unwrap() {
        let entry = entry.unwrap();
        let path: PathBuf = entry.path().unwrap().iter().skip(1).collect();
        let header = entry.header();
        let access = (header.mode().unwrap() & 0o7777, header.uid().unwrap());
        entries.insert(path.display().to_string(), access);
    }
    entries
}

/// The paths below the root of the project's only upload.
fn names(project: &Project) -> Vec<String> {
    uploaded(project).into_keys().skip(1).collect()
}

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

#[test]
fn private_files_stay_private_in_a_mount_but_not_as_code_or_config() {
    let dir = tempfile::tempdir().expect("a directory");
    let app = dir.path().join("app");
    let options = Options::default;
    fs::create_dir_all(app.join("keys")).unwrap();
    for (name, mode) in [("key", 0o600), ("shared", 0o640), ("page", 0o664)] {
        fs::write(app.join(name), name).unwrap();
        chmod(&app.join(name), mode);
    }
    chmod(&app.join("keys"), 0o700);
    let owner = u64::from(app.metadata().unwrap().uid());
    let read = |file: &str| translate(dir.path(), &[("compose.yaml", file)], options());

    let mount = "services: {a: {image: x, volumes: ['./app:/app:ro']}}";
    let first = read(mount);
    let entries = uploaded(&first);
    assert_eq!(
        ["key", "shared", "keys", "page"].map(|name| entries[name]),
        [(0o600, owner), (0o640, owner), (0o700, owner), (0o644, 0)]
    );

    // Another checkout of the same files is no new release.
    chmod(&app.join("page"), 0o644);
    let key = fs::File::open(app.join("key")).unwrap();
    key.set_modified(std::time::UNIX_EPOCH).unwrap();
    assert_eq!(read(mount).blobs[0].digest, first.blobs[0].digest);

    chmod(&app, 0o700);
    let entries = uploaded(&read(CODE));
    assert_eq!([entries[""], entries["key"]], [(0o755, 0), (0o644, 0)]);
    let config = "services: {a: {image: x, configs: [c]}}\nconfigs: {c: {file: app/key}}";
    assert_eq!(uploaded(&read(config))[""], (0o644, 0));
}

#[test]
fn code_omits_what_the_repository_excludes() {
    let worktree = [
        (".git", "gitdir: main/worktrees/w\n"),
        ("main/worktrees/w/commondir", "../..\n"),
        ("main/info/exclude", "/app/notes"),
    ];
    for repository in [&[(".git/info/exclude", "/app/notes")][..], &worktree[..]] {
        let files = [("compose.yaml", CODE), ("app/main", ""), ("app/notes", "")];
        assert_eq!(names(&good(&[&files[..], repository].concat())), ["main"]);
    }
}

#[test]
fn code_and_previews_omit_the_same_secrets_and_mounts_keep_build_output() {
    let dir = tempfile::tempdir().expect("a directory");
    let upload = |service: &str, preview: Option<&str>, maelignore: &str| {
        let file = format!(
            "services: {{a: {{image: x, {service}}}}}\nsecrets: {{s: {{file: app/password}}}}"
        );
        let files = [
            ("compose.yaml", file.as_str()),
            (".gitignore", "built"),
            (".maelignore", maelignore),
            ("app/.env", ""),
            ("app/.npmrc", "_authToken=abc"),
            ("app/built", ""),
            ("app/main", ""),
            ("app/password", ""),
        ];
        let options = Options {
            preview: preview.map(str::to_owned),
            ..Options::default()
        };
        names(&translate(dir.path(), &files, options)).join(" ")
    };
    let code = "x-maelstrom: {code: app}";
    let mount = "volumes: ['./app:/app:ro']";
    assert_eq!(upload(mount, None, "main"), ".env .npmrc built password");
    assert_eq!(upload(mount, Some("pr"), "!.env"), "built main");
    assert_eq!(upload(code, None, ""), "main");
    assert_eq!(upload(code, None, "!.env\n!built"), ".env built main");
    assert_eq!(upload(code, Some("pr"), "!.env\n!built"), "built main");
}
