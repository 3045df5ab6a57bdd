//! Runs the commands in `docs/guides/applications.md` verbatim against Debian's packages. A root
//! node runs each under a separate user.

use std::path::Path;
use std::process::{Command, Stdio};

use crate::support::cluster::dir;
use crate::support::daemon::free_port;

/// Prefix of each example's output.
const GREETING: &str = "Hello from ";

/// Returns the documented examples that print a greeting, with their application names.
fn examples() -> Vec<(&'static str, &'static str)> {
    let page = include_str!("../../docs/guides/applications.md");
    let blocks = page
        .split("```sh\n")
        .skip(1)
        .filter_map(|rest| rest.split("\n```").next());
    let greeting = blocks.filter_map(|block| {
        let printed = block.split_once(GREETING)?.1;
        Some((printed.split(['\\', '\'', '\n']).next()?, block))
    });
    greeting.collect()
}

#[test]
#[ignore = "requires root and the Debian applications"]
fn every_documented_application_example_responds() {
    let node = crate::users::node("applications");
    let examples = examples();
    assert_eq!(examples.len(), 6, "{examples:?}");
    let programs = Path::new(env!("CARGO_BIN_EXE_maelctl"))
        .parent()
        .expect("a folder")
        .display()
        .to_string();
    let path = format!("{programs}:{}", std::env::var("PATH").unwrap_or_default());
    let (http, database) = (format!(":{}/", node.ports.http), free_port().to_string());
    std::thread::scope(|scope| {
        for (name, example) in examples {
            let script = example.replace(":8008/", &http).replace("5432", &database);
            let (node, path) = (&node, &path);
            scope.spawn(move || {
                let home = dir(&format!("application-{}", name.to_lowercase()));
                std::fs::create_dir_all(&home).expect("a directory");
                let output = Command::new("sh")
                    .args(["-euc", &script])
                    .current_dir(&home)
                    .env("PATH", path)
                    .env("MAEL_NODE", format!("http://{}", node.api))
                    .stdin(Stdio::null())
                    .output()
                    .expect("sh runs");
                let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
                let (printed, problem) = (text(&output.stdout), text(&output.stderr));
                assert!(
                    printed.ends_with(&format!("{GREETING}{name}\n")),
                    "{name}: {printed}\n{problem}\n{}",
                    node.log()
                );
                let _ = std::fs::remove_dir_all(home);
            });
        }
    });
}
