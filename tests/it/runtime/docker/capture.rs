//! Tests the capture of output that comes faster than it is read.

use std::io::{Read as _, Write as _};

use maelstrom_runtime::logs::{Line, Stream};

use super::*;

/// The lines of each stream. Docker stores about 6 MB for both.
const LINES: usize = 30_000;

/// Returns all that is stored of a container that was stopped right after a burst.
async fn after_burst(max_size: Option<&str>) -> Vec<Line> {
    let node = RuntimeHarness::new().await;
    let spec = node.spec(|component| {
        let option = max_size.map(|size| ("max-size".to_owned(), size.to_owned()));
        component.log.options.extend(option);
    });
    let started = node.start(&spec).await;
    let stored = || node.logs.tail(&spec.id.component(), usize::MAX, None);
    get(started.address, "/log?text=first").await;
    eventually("the capture has begun", || async {
        stored().iter().any(|line| line.text == "out first 0")
    })
    .await;

    // This blocks the only thread, and with it the capture.
    let mut connection = std::net::TcpStream::connect(started.address).expect("it listens");
    let request = format!("GET /log?lines={LINES} HTTP/1.1\r\nHost: app\r\n\r\n");
    connection.write_all(request.as_bytes()).expect("sent");
    connection.read_exact(&mut [0]).expect("a response");

    node.stop(&spec).await;
    stored()
}

fn numbers(lines: &[Line], prefix: &str) -> Vec<usize> {
    let number = |line: &Line| line.text.strip_prefix(prefix)?.parse().ok();
    lines.iter().filter_map(number).collect()
}

#[tokio::test]
#[ignore = "requires Docker"]
async fn a_burst_is_stored_whole_before_its_container_is_removed() {
    let lines = after_burst(None).await;
    for prefix in ["out line ", "err line "] {
        assert!(numbers(&lines, prefix).into_iter().eq(0..LINES), "{prefix}");
    }
    assert!(!lines.iter().any(|line| line.text.contains("missing")));
}

#[tokio::test]
#[ignore = "requires Docker"]
async fn each_gap_in_a_burst_that_docker_has_not_kept_is_shown() {
    let lines = after_burst(Some("1m")).await;
    let is_notice =
        |line: &Line| line.stream == Stream::System && line.text.contains("are missing");
    let parts: Vec<_> = lines.split(is_notice).collect();

    assert!(parts.len() > 1, "no gap is shown");
    for part in parts {
        let numbers = numbers(part, "out line ");
        assert!(numbers.is_sorted_by(|first, next| first + 1 == *next));
    }
    let all = numbers(&lines, "out line ");
    assert!(all.is_sorted_by(|first, next| first < next));
    assert_eq!(all.last(), Some(&(LINES - 1)));
}
