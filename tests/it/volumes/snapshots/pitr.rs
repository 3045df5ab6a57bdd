//! Runs `examples/postgres-pitr` with the host's Postgres and pgBackRest in place of its image.

use std::process::{Command, Stdio};

use serde_json::json;

use super::Fleet;
use crate::support::daemon::{KillOnDrop, free_port};
use crate::support::engine::IMAGE;
use crate::support::netns::SWITCH;
use crate::support::s3::{CREDENTIALS, S3Server};
use crate::support::workstation::{Workstation, assert_has, outcome};

/// The part of the official image's entrypoint that the example relies on.
const ENTRYPOINT: &str = r#"#!/bin/sh
chown postgres /var/run/postgresql
exec setpriv --reuid postgres --regid postgres --clear-groups sh -ec '
[ -s "$PGDATA/PG_VERSION" ] || { initdb -N -A trust; echo host all all all trust >>"$PGDATA/pg_hba.conf"; }
exec "$@" -h "*"' sh "$@"
"#;

/// Terminates TLS for the S3 server, because pgBackRest requires it.
fn start_tls_proxy(laptop: &Workstation, port: u16, server: &S3Server) -> KillOnDrop {
    let pem = laptop.path("tls.pem").display().to_string();
    let line = format!("req -x509 -newkey rsa:2048 -nodes -subj /CN=s3 -keyout {pem} -out {pem}");
    assert_eq!(outcome(Command::new("openssl").args(line.split(' '))).0, 0);
    let mut socat = Command::new("socat");
    socat.arg(format!(
        "openssl-listen:{port},bind={SWITCH},fork,cert={pem},verify=0"
    ));
    socat.arg(format!("tcp:{}", server.address));
    KillOnDrop(socat.stderr(Stdio::null()).spawn().expect("socat"))
}

#[tokio::test]
#[ignore = "requires root, dockerd, restic, Postgres, pgBackRest, socat and an S3 server"]
async fn postgres_recovers_its_archived_commits_after_its_node_is_lost() {
    let mut fleet = Fleet::start("pitr", 3);
    let server = S3Server::start(SWITCH).await;
    let laptop = Workstation::new();
    let port = free_port();
    let _proxy = start_tls_proxy(&laptop, port, &server);
    // This creates the bucket.
    let mut restic = Command::new("restic");
    restic.args(["init", "--repo", &server.url("wal")]);
    assert_eq!(
        outcome(restic.envs(CREDENTIALS).env("RESTIC_PASSWORD", "x")).0,
        0
    );

    let example = include_str!("../../../../examples/postgres-pitr/compose.yaml");
    laptop.write("compose.yaml", example);
    laptop.edit("compose.yaml", "build: .", &format!("image: {IMAGE}"));
    // Docker looks for a user name in the image, not in the mounted /etc/passwd.
    let user = outcome(Command::new("id").args(["-u", "postgres"])).1;
    laptop.edit(
        "compose.yaml",
        "user: postgres",
        &format!("user: '{}'", user.trim()),
    );
    laptop.write(
        "start.sh",
        include_str!("../../../../examples/postgres-pitr/start.sh"),
    );
    let credentials = CREDENTIALS
        .map(|(name, value)| format!("{name}={value}\n"))
        .concat();
    laptop.write(
        ".env",
        &format!("{credentials}DB_PASSWORD=secret\nS3_BUCKET=wal\nS3_ENDPOINT={SWITCH}:{port}\n"),
    );
    let entrypoint = fleet.restic_file(0, "docker-entrypoint.sh");
    // The copy is executable.
    std::fs::copy(fleet.restic_file(0, "restic"), &entrypoint).expect("a file");
    std::fs::write(&entrypoint, ENTRYPOINT).expect("a file");
    let mut volumes = super::host_programs();
    volumes.push(format!(
        "{}:/opt/docker-entrypoint.sh:ro",
        entrypoint.display()
    ));
    let service = json!({
        "volumes": volumes,  "x-maelstrom": {"pull": "never"},
        "environment": {
            "PATH": format!("{}:/opt", super::postgres_path()),
            "PGBACKREST_LOCK_PATH": "/dev/shm/lock", "PGBACKREST_SPOOL_PATH": "/dev/shm/spool",
            "PGBACKREST_REPO1_S3_URI_STYLE": "path", "PGBACKREST_REPO1_STORAGE_VERIFY_TLS": "n",
        },
    });
    let services = json!({"services": {"db": service, "backup": service, "dump": service}});
    laptop.write("compose.override.yaml", &services.to_string());

    laptop.expect(0, fleet.node(0), "deploy --yes");
    let owner = fleet.await_ready("pg-db");
    let via = (owner + 1) % 3;
    let sql = |fleet: &Fleet, query: &str| {
        let args = [
            "exec", "pg-db", "--", "psql", "-U", "postgres", "-Atc", query,
        ];
        crate::support::maelctl::code_and_text(fleet.node(via), &args).1
    };
    sql(
        &fleet,
        "create table orders as select 'before the backup' as name",
    );
    fleet.ok(via, "run pg-backup");
    fleet.ok(via, "run pg-dump");
    fleet.snapshot(owner, "pg_dumps");
    sql(&fleet, "insert into orders values ('after the backup')");
    // Stands in for the minute of `archive_timeout`.
    let segment = sql(&fleet, "select pg_walfile_name(pg_switch_wal())");
    fleet.until("the segment is archived", || {
        sql(&fleet, "select last_archived_wal from pg_stat_archiver") == segment
    });

    fleet.destroy_disk(owner);
    fleet.await_membership();
    fleet.ok(via, "volume restore --project pg --allow-empty --yes");
    fleet.until("the archive is replayed", || {
        sql(&fleet, "select pg_is_in_recovery()").trim() == "f"
    });
    assert_has(
        &sql(&fleet, "table orders"),
        &["before the backup", "after the backup"],
    );
    fleet.ok(via, "run pg-backup");

    let dump = laptop.path("db.dump").display().to_string();
    fleet.ok(via, &format!("cp --new pg-dump:/dumps/db.dump {dump}"));
    let (_, text) = outcome(Command::new("pg_restore").args(["-f", "-", &dump]));
    assert_has(&text, &["before the backup"]);
}
