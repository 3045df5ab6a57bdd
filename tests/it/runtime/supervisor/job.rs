//! Tests of jobs, which run one command per event.

use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;

use serde_json::json;

use super::{Reply, Supervisor, until};

const GET: &str = "GET / HTTP/1.1";
const QUEUE: &str = "POST / HTTP/1.1\r\nmaelstrom-event: queue";

fn job(command: &[&str]) -> Supervisor {
    Supervisor::start(json!({"kind": "job"}), command)
}

fn shell(script: &str) -> Supervisor {
    job(&["sh", "-c", script])
}

#[test]
fn request_body_is_stdin_and_stdout_is_the_response() {
    let mut cat = job(&["cat"]);
    let reply = cat.ask("POST / HTTP/1.1", b"no line end\0");
    assert_eq!((reply.status, reply.text()), (200, "no line end\0"));
    assert_eq!(reply.header("content-type"), "text/plain; charset=utf-8");
    assert_eq!(reply.header("maelstrom-exit-code"), "0");
    assert_eq!(cat.end(), (Some(0), "0".to_owned()));
    assert_eq!(cat.log(), "no line end\0");
}

#[test]
fn job_accepts_only_requests_with_its_secret_and_does_not_see_it() {
    let job = Supervisor::start(json!({"kind": "job", "secret": "hush"}), &["env"]);
    for header in [
        "maelstrom-arguments: [\"id\"]",
        "maelstrom-taken: ?",
        "maelstrom-supervisor-secret: ",
        "maelstrom-supervisor-secret: rush",
        "maelstrom-supervisor-secret: hushed",
    ] {
        let mut stream = job.connect();
        let head = format!("{GET}\r\nhost: x\r\n{header}\r\n\r\n");
        stream.write_all(head.as_bytes()).expect("written");
        assert_eq!(stream.read(&mut [0]).unwrap_or(0), 0, "{header}");
    }
    let reply = job.ask(&format!("{GET}\r\nmaelstrom-supervisor-secret: hush"), b"");
    assert_eq!(reply.status, 200);
    assert!(!reply.text().contains("hush"), "{}", reply.text());
}

#[test]
fn a_job_says_whether_it_has_its_event() {
    let mut cat = job(&["cat"]);
    let taken = |cat: &Supervisor| {
        let response = cat.ask("GET / HTTP/1.1\r\nmaelstrom-taken: ?", b"");
        response.header("maelstrom-taken").to_owned()
    };
    assert_eq!((taken(&cat), taken(&cat)), ("no".into(), "no".into()));
    let mut event = cat.connect();
    let head = b"POST / HTTP/1.1\r\nhost: x\r\ncontent-length: 2\r\n\r\n";
    event.write_all(head).expect("written");
    until("the job has it", || (taken(&cat) == "yes").then_some(()));
    event.write_all(b"ok").expect("written");
    assert_eq!(Reply::read(event).text(), "ok");
    assert_eq!(cat.end().0, Some(0));
}

/// Sends an event with a delivery ID and disconnects once the job is running.
fn begin_and_leave(job: &Supervisor, event: &str) {
    let mut stream = job.connect();
    let head = format!(
        "POST / HTTP/1.1\r\nhost: x\r\nmaelstrom-event: {event}\r\n\
         maelstrom-delivery-id: nightly/1\r\ncontent-length: 0\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).expect("written");
    until("the job runs", || job.log().contains("begun").then_some(()));
}

#[test]
fn job_survives_node_disconnect_and_its_result_can_be_fetched() {
    let ask = |job: &Supervisor, id: &str| {
        job.ask(&format!("GET / HTTP/1.1\r\nmaelstrom-taken: {id}"), b"")
    };
    let mut job = shell("echo begun; until test -e end; do sleep 0.01; done; echo done; exit 3");
    begin_and_leave(&job, "schedule");
    let reply = ask(&job, "nightly/1");
    assert_eq!(
        (reply.status, reply.header("maelstrom-taken")),
        (202, "yes")
    );
    let other = ask(&job, "nightly/2");
    assert_eq!(
        (other.status, other.header("maelstrom-delivery-id")),
        (200, "")
    );
    File::create(job.path("end")).expect("a file");
    until("it has ended", || job.path("exit").exists().then_some(()));
    let reply = until("the result", || {
        Some(ask(&job, "nightly/1")).filter(|reply| reply.status != 202)
    });
    assert_eq!((reply.status, reply.text()), (500, "begun\ndone\n"));
    assert_eq!(reply.header("maelstrom-exit-code"), "3");
    assert_eq!(job.end().0, Some(3), "nobody else needs it");
}

#[test]
fn job_can_be_canceled_by_delivery_id() {
    let mut job = shell("trap 'echo asked; exit 7' INT; echo begun; while :; do sleep 0.01; done");
    begin_and_leave(&job, "schedule");
    for id in ["nightly/2", "nightly/1"] {
        job.ask(
            &format!("GET / HTTP/1.1\r\nmaelstrom-taken: {id}\r\nmaelstrom-end: INT"),
            b"",
        );
        let is_asked = id == "nightly/1";
        if is_asked {
            until("it ends", || job.log().contains("asked").then_some(()));
        }
        assert_eq!(job.log().contains("asked"), is_asked, "{id}");
    }
    until("the result", || {
        let reply = job.ask("GET / HTTP/1.1\r\nmaelstrom-taken: nightly/1", b"");
        (reply.header("maelstrom-exit-code") == "7").then_some(())
    });
    assert_eq!(job.end().0, Some(7));
}

#[test]
fn binary_output_is_returned_as_bytes() {
    let reply = job(&["cat"]).ask("POST / HTTP/1.1", b"\xff\xfe");
    assert_eq!(reply.header("content-type"), "application/octet-stream");
    assert_eq!(reply.body, b"\xff\xfe");
}

#[test]
fn a_job_that_fails_gives_its_reason_to_the_node_but_not_to_an_http_client() {
    let script = "echo out; echo reason >&2; exit 3";
    let mut failed = shell(script);
    let reply = failed.ask(GET, b"");
    assert_eq!((reply.status, reply.text()), (500, ""));
    assert_eq!(reply.header("maelstrom-exit-code"), "3");
    assert_eq!(failed.end(), (Some(3), "3".to_owned()));
    let reply = shell(script).ask(QUEUE, b"");
    assert_eq!(reply.status, 500);
    let mut lines: Vec<_> = reply.text().lines().collect();
    lines.sort_unstable();
    assert_eq!(lines, ["out", "reason"]);
}

#[test]
fn killed_job_exits_with_128_plus_signal() {
    let mut killed = shell("kill -KILL $$");
    assert_eq!(killed.ask(GET, b"").header("maelstrom-exit-code"), "137");
    assert_eq!(killed.end().0, Some(137));
}

#[test]
fn job_takes_one_event_and_ignores_empty_connections() {
    let cat = job(&["cat"]);
    drop(cat.connect());
    let mut first = cat.connect();
    let head = "POST / HTTP/1.1\r\nhost: x\r\ncontent-length: 4\r\n\r\non";
    first.write_all(head.as_bytes()).expect("written");
    until("the job has started", || {
        cat.log().contains("on").then_some(())
    });
    let second = cat.ask(GET, b"");
    assert_eq!(second.status, 503);
    assert_eq!(second.header("maelstrom-taken"), "yes");
    first.write_all(b"ly").expect("written");
    assert_eq!(Reply::read(first).text(), "only");
}

#[test]
fn headers_of_the_node_are_variables_and_arguments() {
    let script = r#"echo "$1,$2"; env | grep -c MAELSTROM_SUPERVISOR; env | grep -e MAELSTROM_EVENT -e MAELSTROM_RUN -e USER_AGENT | sort"#;
    let shell = job(&["sh", "-c", script, "name", "own"]);
    let head = "GET / HTTP/1.1\r\nmaelstrom-run-id: r-1\r\nuser-agent: curl\r\n\
                maelstrom-arguments: [\"\\u00e4 b\"]";
    assert_eq!(
        shell.ask(head, b"").text(),
        "own,ä b\n0\nMAELSTROM_EVENT=http\nMAELSTROM_RUN_ID=r-1\n"
    );
}

#[test]
fn caller_accepting_trailers_gets_streamed_output_then_exit_code() {
    let slow = shell("echo first; cat; echo noise >&2; exit 4");
    let mut stream = slow.connect();
    let head = "POST / HTTP/1.1\r\nhost: x\r\nmaelstrom-event: call\r\nte: trailers\r\n\
                content-length: 2\r\n\r\n";
    stream.write_all(head.as_bytes()).expect("written");
    // The job is still waiting for input, so this output was streamed.
    let mut seen = Vec::new();
    while !seen.windows(6).any(|found| found == b"first\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).expect("a part");
        seen.extend(byte);
    }
    stream.write_all(b"x\n").expect("written");
    let mut rest = String::new();
    stream.read_to_string(&mut rest).expect("the rest");
    assert!(rest.contains("x\n") && !rest.contains("noise"), "{rest:?}");
    assert!(
        rest.ends_with("0\r\nmaelstrom-exit-code: 4\r\n\r\n"),
        "{rest:?}"
    );
}

#[test]
fn stdout_and_stderr_are_framed_on_request() {
    let head = "GET / HTTP/1.1\r\nmaelstrom-event: call\r\nte: trailers\r\n\
                accept: application/vnd.docker.multiplexed-stream";
    let reply = shell("echo out; sleep 0.2; echo error >&2").ask(head, b"");
    assert_eq!(
        reply.body,
        b"\x01\0\0\0\0\0\0\x04out\n\x02\0\0\0\0\0\0\x06error\n\x03\0\0\0\0\0\0\x010"
    );
    assert_eq!(reply.trailers["maelstrom-exit-code"], "0");
}

#[test]
fn a_long_output_is_whole_only_if_the_job_succeeds() {
    let print = "head -c 7000000 /dev/zero";
    let reply = shell(print).ask(GET, b"");
    assert_eq!(
        (reply.status, reply.body.len(), reply.is_complete),
        (200, 7_000_000, true)
    );
    let reply = shell(&format!("{print}; exit 1")).ask(GET, b"");
    assert_eq!((reply.status, reply.is_complete), (200, false));
}

#[test]
fn result_is_the_tail_of_long_output() {
    let reply = shell("head -c 7000000 /dev/zero; echo end").ask(QUEUE, b"");
    assert_eq!((reply.status, reply.body.len()), (200, 64 * 1024));
    assert!(reply.body.ends_with(b"\0end\n"));
}

#[test]
fn manual_invocation_gets_full_output_or_the_error() {
    let call = "POST / HTTP/1.1\r\nmaelstrom-event: call";
    let reply = shell("seq 1 20000").ask(call, b"");
    assert_eq!((reply.status, reply.body.len()), (200, 108_894));
    let reply = shell("echo why >&2; exit 1").ask(call, b"");
    assert_eq!((reply.status, &*reply.body), (500, &b"why\n"[..]));
}

#[test]
fn a_gigabyte_of_output_needs_no_memory_and_its_reader_may_go_away() {
    let temp_dir = tempfile::tempdir().expect("a directory");
    let nowhere = File::create("/dev/null").expect("/dev/null opens");
    let script = "head -c 1000000000 /dev/zero; grep VmHWM /proc/$PPID/status > memory";
    let command = ["sh", "-c", script];
    let mut loud = Supervisor::start_with_log(json!({"kind": "job"}), &command, temp_dir, nowhere);
    let mut stream = loud.connect();
    stream
        .write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n")
        .expect("written");
    stream.read_exact(&mut [0; 1000]).expect("a part");
    drop(stream);
    assert_eq!(loud.end().0, Some(0));
    let memory = std::fs::read_to_string(loud.path("memory")).expect("its memory");
    let kilobytes: Option<u32> = memory
        .split_whitespace()
        .nth(1)
        .and_then(|n| n.parse().ok());
    assert!(kilobytes.is_some_and(|most| most < 40_000), "{memory}");
}

#[test]
fn input_that_a_job_does_not_read_is_no_error() {
    let reply = job(&["true"]).ask("POST / HTTP/1.1", &vec![b'x'; 5_000_000]);
    assert_eq!((reply.status, reply.is_complete), (200, true));
}

#[test]
fn job_with_truncated_input_is_killed() {
    let mut cat = shell("cat; echo complete > done");
    let mut stream = cat.connect();
    stream
        .write_all(b"POST / HTTP/1.1\r\nhost: x\r\ncontent-length: 9\r\n\r\nhalf")
        .expect("written");
    until("the job reads", || cat.log().contains("half").then_some(()));
    drop(stream);
    assert_eq!(cat.end(), (Some(125), "125".to_owned()));
    assert!(cat.log().contains("was truncated"), "{}", cat.log());
    assert!(!cat.path("done").exists());
}

#[test]
fn a_job_that_closed_its_input_survives_a_client_that_goes_away() {
    let mut deaf = shell("exec <&-; echo deaf; until test -e gone; do sleep 0.01; done");
    let mut stream = deaf.connect();
    stream
        .write_all(b"POST / HTTP/1.1\r\nhost: x\r\ncontent-length: 9\r\n\r\nhalf")
        .expect("written");
    until("the job runs", || deaf.log().contains("deaf").then_some(()));
    drop(stream);
    std::thread::sleep(std::time::Duration::from_millis(50));
    File::create(deaf.path("gone")).expect("a file");
    assert_eq!(deaf.end().0, Some(0));
}

#[test]
fn processes_that_a_job_leaves_behind_are_killed_and_not_waited_for() {
    let mut parent = shell("sleep 1000 & echo $!; exec >&-; exit 0");
    let reply = parent.ask(GET, b"");
    assert_eq!(parent.end().0, Some(0));
    let left = format!("/proc/{}", reply.text().trim());
    until("it is gone", || (!Path::new(&left).exists()).then_some(()));
}

#[test]
fn signals_reach_the_whole_job() {
    let mut trap = shell("trap 'echo got; exit 7' USR1; echo ready; while :; do sleep 0.01; done");
    let mut stream = trap.connect();
    stream
        .write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n")
        .expect("written");
    until("it runs", || trap.log().contains("ready").then_some(()));
    trap.signal("USR1");
    assert_eq!(Reply::read(stream).header("maelstrom-exit-code"), "7");
    assert_eq!(trap.end().0, Some(7));
}

#[test]
fn a_supervisor_without_an_event_just_ends() {
    let mut idle = job(&["true"]);
    drop(idle.connect());
    idle.signal("TERM");
    assert_eq!(idle.end(), (Some(0), "0".to_owned()));
}

#[test]
fn a_command_that_cannot_be_started_has_the_codes_of_docker_run() {
    for (command, code) in [("/no/such/command", 127), ("/etc/passwd", 126)] {
        let mut failed = job(&[command]);
        let reply = failed.ask(QUEUE, b"");
        assert_eq!(reply.status, 500);
        assert!(reply.text().contains(command), "{}", reply.text());
        assert_eq!(failed.end().0, Some(code));
        assert_eq!(failed.log().lines().count(), 1);
    }
}

#[test]
fn invalid_settings_exit_with_a_one_line_error() {
    let mut wrong = Supervisor::start(json!({"kind": "unknown"}), &["true"]);
    assert_eq!(wrong.end().0, Some(125));
    assert_eq!(wrong.log().lines().count(), 1, "{}", wrong.log());
    let mut empty = job(&[]);
    assert_eq!(empty.end().0, Some(125));
}
