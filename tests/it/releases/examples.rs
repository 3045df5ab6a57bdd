//! A warning means that the user must act, so the files that we publish must not cause one.

use std::fs;
use std::process::Command;

use crate::support::machines::DockerHosts;
use crate::support::workstation::{Workstation, outcome};
use crate::support::{engine, maelctl};

/// What the READMEs of the examples ask their users to set.
const VARIABLES: &str = "DB_PASSWORD=a CLUSTER_PASSWORD=b S3_BUCKET=c AWS_ACCESS_KEY_ID=d AWS_SECRET_ACCESS_KEY=e \
    RECORD=f DNS_SERVER=g TSIG_KEY=h ADDRESS=192.0.2.1 NODE3=n0";

/// The images that the examples pull or build. A plan needs only that they exist.
const IMAGES: &str = "python:3.13-slim postgres:17 public.ecr.aws/lambda/nodejs:22 public.ecr.aws/lambda/python:3.13 \
    dns-failover-claim keepalived-vrrp postgres-app-web postgres-ha pg-db pg-backup pg-dump wildcard-renew readme-web";

#[test]
#[ignore = "requires root and dockerd"]
fn the_plans_of_the_readme_and_the_examples_have_no_warning() {
    let machines = DockerHosts::start("plans", 3);
    let cluster = machines.cluster();
    let engine = machines.engines[0].host();
    let laptop = Workstation::new();
    let root = maelstrom_testing::root();
    let prepare = format!(
        r#"cp -r "$0"/examples .; cp -r examples/postgres-app examples/readme
        for name in {IMAGES}; do docker tag {} $name; done"#,
        engine::IMAGE
    );
    let mut shell = Command::new("sh");
    shell
        .args(["-ec", &prepare])
        .arg(root)
        .current_dir(laptop.path(""));
    assert_eq!(
        outcome(shell.env("DOCKER_HOST", &engine)),
        (0, String::new())
    );
    let readme = fs::read_to_string(root.join("README.md")).expect("the README");
    let file = readme
        .split("```")
        .find_map(|block| block.strip_prefix("yaml"));
    laptop.write(
        "examples/readme/compose.yaml",
        file.expect("a Compose file"),
    );

    for entry in fs::read_dir(laptop.path("examples")).expect("the examples") {
        let dir = entry.expect("an entry").path();
        let flags = match dir.file_name().and_then(|name| name.to_str()) {
            // `sleepy` is for the demo's nodes, on which `scripts/smoke` deploys it.
            Some("README.md" | "sleepy") => continue,
            Some("readme") => "--host shop.example.com --idle 1m",
            Some("postgres-app") => "--host shop.example.com",
            _ => "",
        };
        fs::write(dir.join(".env"), VARIABLES.replace(' ', "\n")).expect("written");
        let (code, text) = outcome(
            laptop
                .command("deploy --dry-run --no-build --allow all")
                .args(flags.split_whitespace())
                .current_dir(&dir)
                .env("MAEL_NODE", maelctl::address(&cluster.nodes[0]))
                .env("DOCKER_HOST", &engine),
        );
        assert!(
            code == 3 && !text.contains("warning"),
            "{}:\n{text}",
            dir.display()
        );
    }
}
