//! User isolation: processes run under dedicated users and cannot access the node or each other.

use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::Path;

use serde_json::json;

use crate::support::assert_root;
use crate::support::cluster::dir;
use crate::support::daemon::Daemon;
use crate::support::maelctl::{code_and_text, expect};
use crate::support::workstation::assert_has;

/// Starts a node without `MAEL_RUN_AS`, so that the default user isolation applies.
pub(crate) fn node(test: &str) -> Daemon {
    let node = Daemon::start_changed(dir(test), "process", |command| {
        _ = command.env_remove("MAEL_RUN_AS")
    });
    // The test created the directory, so apply the mode the daemon would use.
    std::fs::set_permissions(&node.dir, std::fs::Permissions::from_mode(0o700)).expect("closed");
    node
}

/// Runs a shell script as a job and returns its output.
fn run(node: &Daemon, name: &str, script: &str, more: &serde_json::Value) -> String {
    let mut document =
        json!({"kind": "job", "command": ["sh", "-c", format!("exec 2>&1; {script}; true")]});
    maelstrom::model::component::merge(&mut document, more);
    node.put("components", name, &document.to_string());
    code_and_text(node, &["run", name]).1
}

#[test]
#[ignore = "requires root"]
fn process_is_isolated_from_node_other_processes_and_api() {
    assert_root();
    let node = node("users");
    expect(0, &node, "cfg put OWN=mine --secret");
    let bank =
        json!({"kind": "worker", "command": ["sleep", "1000"], "env": {"PASSWORD": "hunter2"}});
    node.put("components", "users-bank", &bank.to_string());
    node.until("the other program runs", || node.states() == ["ready"]);
    let script = format!(
        "id -un; grep -E 'CapEff|NoNewPrivs' /proc/self/status; echo $OWN; echo home $HOME; touch $HOME/a b && echo writes; \
         echo again >/dev/stderr; cat /proc/*/environ 2>/dev/null | tr '\\0' '\\n' | grep ^PASSWORD; cat {0}/token; \
         ls /var/lib/maelstrom-users/users-bank; curl -sS --noproxy '*' http://{1}/v1/version; \
         curl -sS --unix-socket {0}/maelstrom.sock http://localhost/v1/version",
        node.dir.display(),
        node.api
    );
    let text = run(&node, "users-web", &script, &json!({"cfg": ["OWN"]}));
    assert_has(
        &text,
        &[
            "mael-users-web\n",
            "CapEff:\t0000000000000000",
            "NoNewPrivs:\t1",
            "mine",
            "writes",
            "token: Permission denied",
            "users-bank': Permission denied",
            "unless the client runs as root",
            "curl: (7)",
        ],
    );
    assert!(
        !text.contains("hunter2") && !text.contains("node_id"),
        "{text}"
    );
    assert_has(
        &expect(0, &node, "exec users-bank -- id -un"),
        &["mael-users-bank"],
    );
}

#[test]
#[ignore = "requires root"]
fn root_owned_directory_warns_on_put_and_failure_names_the_file() {
    assert_root();
    let node = node("read-only");
    let directory = tempfile::tempdir().expect("a folder");
    std::fs::set_permissions(&directory, std::fs::Permissions::from_mode(0o755)).expect("a mode");
    let cwd = directory.path().to_string_lossy();
    let command = "sh -c 'mkdir flows; echo the end of a stack trace >&2; exit 1'";
    let put = [
        "comp",
        "put",
        "users-writer",
        "--cwd",
        &cwd,
        "--command",
        command,
        "--min",
        "1",
        "--wait",
    ];

    let (code, text) = code_and_text(&node, &put);

    assert_ne!(code, 0, "{text}");
    assert_has(
        &text,
        &[
            &format!("cannot write to {cwd}"),
            "earlier output: mkdir: cannot create",
        ],
    );
}

#[test]
#[ignore = "requires root"]
fn user_defaults_to_directory_owner_and_put_reports_unreadable_paths() {
    assert_root();
    let node = node("named-users");
    let directory = tempfile::tempdir().expect("a folder");
    let set_mode = |mode| {
        std::fs::set_permissions(&directory, std::fs::Permissions::from_mode(mode)).expect("a mode")
    };
    set_mode(0o700);
    let put = format!(
        "comp put users-closed --kind job --command id --cwd {}",
        directory.path().display()
    );
    let refusal = format!(
        "user mael-users-closed lacks permission to access {} (mode 0700)",
        directory.path().display()
    );
    assert_has(
        &expect(0, &node, &put),
        &["running as user mael-users-closed", &refusal],
    );
    let (code, text) = code_and_text(&node, &["run", "users-closed"]);
    assert!(code != 0 && text.contains(&refusal), "{text}");

    chown(&directory, Some(1), Some(1)).expect("owned");
    // A symlink must not be trusted to select the user, because its owner could point it at any
    // user's directory.
    let links = tempfile::tempdir().expect("a folder");
    let link = links.path().join("current");
    std::fs::set_permissions(&links, std::fs::Permissions::from_mode(0o755)).expect("a mode");
    std::os::unix::fs::symlink(&directory, &link)
        .and_then(|()| std::os::unix::fs::lchown(&link, Some(2), None))
        .expect("a link");
    let put = format!(
        "comp put users-link --kind job --command id --cwd {}",
        link.display()
    );
    assert_has(
        &expect(0, &node, &put),
        &["running as user mael-users-link"],
    );
    for (name, more, user) in [
        ("owner", json!({"cwd": directory.path()}), "uid=1(daemon)"),
        (
            "named",
            json!({"user": "nobody:daemon"}),
            "(nobody) gid=1(daemon)",
        ),
        ("root", json!({"user": "root"}), "uid=0(root)"),
    ] {
        assert_has(&run(&node, name, "id", &more), &[user]);
    }
}

#[test]
#[ignore = "requires root"]
fn component_env_has_no_effect_before_privileges_are_dropped() {
    assert_root();
    let node = node("preload");
    let directory = tempfile::tempdir().expect("a folder");
    std::fs::set_permissions(&directory, std::fs::Permissions::from_mode(0o700)).expect("a mode");
    // Use `LD_DEBUG_OUTPUT` as a probe: the dynamic loader writes that file on every exec, if the
    // current user has permission.
    let env = json!({"LD_DEBUG": "libs", "LD_DEBUG_OUTPUT": directory.path().join("log")});
    assert_has(
        &run(
            &node,
            "users-preload",
            "echo $LD_DEBUG",
            &json!({"env": env}),
        ),
        &["libs"],
    );
    assert_eq!(
        Path::read_dir(directory.path()).expect("a folder").count(),
        0
    );
}

#[test]
#[ignore = "requires root"]
fn another_user_cannot_send_events_to_a_function() {
    assert_root();
    let node = node("function-port");
    let script = "while curl -s --noproxy '*' $AWS_LAMBDA_RUNTIME_API/2018-06-01/runtime/invocation/next; do :; done";
    let function = json!({"kind": "function", "command": ["sh", "-c", script], "min": 1});
    node.put("components", "users-function", &function.to_string());
    node.until("it waits for an event", || node.states() == ["ready"]);
    let address = node.instances()[0]["address"]
        .as_str()
        .expect("an address")
        .to_owned();
    let text = run(
        &node,
        "users-thief",
        &format!("curl -sS --noproxy '*' -d 1 {address}"),
        &json!({}),
    );
    assert!(
        text.contains("curl: (52)") || text.contains("curl: (56)") || text.contains("curl: (55)"),
        "{text}"
    );
}

#[test]
#[ignore = "requires root"]
fn a_program_cannot_make_the_node_connect_to_the_admin_api_for_it() {
    assert_root();
    let node = node("deputy");
    let api = node.ports.api;
    let server = "exec busybox httpd -f -p 127.0.0.1:$PORT";
    let callee = json!({"command": ["sh", "-c", server], "expose": [api]});
    node.put("components", "deputy", &callee.to_string());
    let script =
        format!("curl -sS --noproxy '*' -H 'Host: localhost' http://$DEPUTY_HOST:{api}/v1/tokens");
    assert_has(
        &run(
            &node,
            "deputy-caller",
            &script,
            &json!({"uses": ["deputy"]}),
        ),
        &["access denied for user nobody"],
    );

    let squatter = json!({"command": ["sleep", "1000"], "port": api, "start_timeout": "2s"});
    node.put("components", "deputy-main", &squatter.to_string());
    let (code, text) = code_and_text(&node, &["invoke", "deputy-main", "--path", "/v1/tokens"]);
    assert!(code != 0 && !text.contains("items"), "{text}");
}
