//! The sample component as an image, built from a local tarball without any registry, and a few raw
//! Docker calls that share no code with the tested client.
//!
//! The image is removed with the last test that uses it. Images of killed test runs are removed by
//! the next run.

#![allow(dead_code, unreachable_pub, reason = "each test file uses its part")]

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use serde_json::Value;

use super::sample;

/// The label on all test images. Its value is the process id of the test run.
const LABEL: &str = "maelstrom.test.pid";

/// Docker's socket.
pub fn socket() -> PathBuf {
    let host = std::env::var("DOCKER_HOST").ok();
    host.and_then(|host| host.strip_prefix("unix://").map(PathBuf::from))
        .unwrap_or_else(|| "/var/run/docker.sock".into())
}

/// Sends one request over a new connection. Returns status and body.
pub fn call(method: &str, path: &str, content: &str, body: &[u8]) -> io::Result<(u16, Vec<u8>)> {
    call_at(&socket(), method, path, content, body)
}

/// Like [`call`], for the engine at this socket.
pub fn call_at(
    socket: &Path,
    method: &str,
    path: &str,
    content: &str,
    body: &[u8],
) -> io::Result<(u16, Vec<u8>)> {
    let mut stream = UnixStream::connect(socket)?;
    // Use HTTP/1.0, so that the response is delimited by connection close and not chunked.
    let head = format!(
        "{method} {path} HTTP/1.0\r\nHost: docker\r\nContent-Type: {content}\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    stream.write_all(head.as_bytes())?;
    stream.write_all(body)?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response)?;
    let end = response
        .windows(4)
        .position(|four| four == b"\r\n\r\n")
        .ok_or(io::ErrorKind::InvalidData)?;
    let status = String::from_utf8_lossy(&response[..end]);
    let status = status
        .split(' ')
        .nth(1)
        .and_then(|text| text.parse().ok())
        .ok_or(io::ErrorKind::InvalidData)?;
    Ok((status, response[end + 4..].to_vec()))
}

/// Calls the Docker API with an optional JSON body and returns the JSON response. Panics unless the
/// call succeeds.
pub fn json(method: &str, path: &str, body: Option<&Value>) -> Value {
    let text = body.map(Value::to_string).unwrap_or_default();
    let (status, response) =
        call(method, path, "application/json", text.as_bytes()).expect("Docker answers");
    assert!(
        (200..300).contains(&status),
        "{method} {path}: {status} {}",
        String::from_utf8_lossy(&response)
    );
    serde_json::from_slice(&response).unwrap_or(Value::Null)
}

/// All containers with a label, running or not.
pub fn containers(label: &str) -> Vec<Value> {
    let list = json(
        "GET",
        &format!("/containers/json?all=1&filters={}", filter(label)),
        None,
    );
    list.as_array().cloned().unwrap_or_default()
}

/// Removes all containers with a label, including frozen ones.
pub fn remove_containers(label: &str) {
    for container in containers(label) {
        let id = container["Id"].as_str().expect("an id");
        // Docker would wait for a frozen process, so thaw it first.
        drop(std::fs::write(
            format!("/sys/fs/cgroup/freezer/docker/{id}/freezer.state"),
            "THAWED",
        ));
        drop(call(
            "DELETE",
            &format!("/containers/{id}?force=1&v=1"),
            "text/plain",
            b"",
        ));
    }
}

fn filter(label: &str) -> String {
    format!(
        "%7B%22label%22%3A%5B%22{}%22%5D%7D",
        label.replace('=', "%3D")
    )
}

/// The image of the sample component. Its entry point is `/testapp`, and it contains `/bin/sh`.
#[derive(Debug)]
pub struct TestImage {
    /// The image's name in Docker.
    pub name: String,
}

impl TestImage {
    /// The image, shared by all tests of this process. Panics without Docker.
    pub fn get() -> Arc<Self> {
        static IMAGE: Mutex<Weak<TestImage>> = Mutex::new(Weak::new());
        let mut shared = IMAGE.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(image) = shared.upgrade() {
            return image;
        }
        if let Err(error) = call("GET", "/_ping", "text/plain", b"") {
            panic!("no Docker engine at {}: {error}", socket().display());
        }
        sweep();
        let image = Arc::new(Self::build(&sample::static_testapp()));
        *shared = Arc::downgrade(&image);
        image
    }

    /// An image whose `/testapp` is the sample Lambda function.
    pub fn of_function() -> Self {
        Self::build(&sample::static_testfunction())
    }

    fn build(program: &Path) -> Self {
        let tar = tarball_of(program).expect("the files of the image");
        let pid = std::process::id();
        let name = format!("maelstrom-test:{pid}-{}", super::contract::unique());
        let (repository, tag) = name.split_once(':').expect("a tag");
        let changes =
            format!("ENTRYPOINT%20%5B%22%2Ftestapp%22%5D&changes=LABEL%20{LABEL}%3D{pid}");
        let path =
            format!("/images/create?fromSrc=-&repo={repository}&tag={tag}&changes={changes}");
        let (status, response) =
            call("POST", &path, "application/x-tar", &tar).expect("Docker answers");
        assert!(
            status == 200,
            "{status} {}",
            String::from_utf8_lossy(&response)
        );
        Self { name }
    }
}

impl TestImage {
    /// Builds an image from this one's files and these Dockerfile instructions.
    pub fn derived(&self, changes: &[&str]) -> Self {
        let container = json(
            "POST",
            "/containers/create",
            Some(&serde_json::json!({"Image": self.name})),
        );
        let id = container["Id"].as_str().expect("an id");
        let name = format!(
            "maelstrom-test:{}-{}",
            std::process::id(),
            super::contract::unique()
        );
        let (repository, tag) = name.split_once(':').expect("a tag");
        let changes = changes
            .join("\n")
            .bytes()
            .map(|byte| format!("%{byte:02X}"))
            .collect::<String>();
        let path = format!("/commit?container={id}&repo={repository}&tag={tag}&changes={changes}");
        json("POST", &path, None);
        json("DELETE", &format!("/containers/{id}?force=1&v=1"), None);
        Self { name }
    }
}

impl Drop for TestImage {
    /// Removes the image by ID, because nodes add their own tags.
    fn drop(&mut self) {
        let found = call("GET", &format!("/images/{}/json", self.name), "", b"");
        let found = found
            .ok()
            .and_then(|(_, body)| serde_json::from_slice(&body).ok());
        let found: Value = found.unwrap_or_default();
        let id = found["Id"].as_str().unwrap_or(&self.name);
        drop(call("DELETE", &format!("/images/{id}?force=1"), "", b""));
    }
}

/// Removes the images of test runs that have ended.
fn sweep() {
    // With the containerd store, the listing fails while another test removes an image.
    let path = format!("/images/json?filters={}", filter(LABEL));
    let (_, body) = call("GET", &path, "text/plain", b"").expect("Docker answers");
    let images: Value = serde_json::from_slice(&body).unwrap_or_default();
    for image in images.as_array().into_iter().flatten() {
        let pid = image["Labels"][LABEL].as_str().unwrap_or("0");
        if !Path::new("/proc").join(pid).exists() {
            drop(call(
                "DELETE",
                &format!("/images/{}?force=1", image["Id"].as_str().expect("an id")),
                "text/plain",
                b"",
            ));
        }
    }
}

/// The root file system of the image: the sample component and a static shell.
pub fn tarball() -> io::Result<Vec<u8>> {
    tarball_of(&sample::static_testapp())
}

fn tarball_of(program: &Path) -> io::Result<Vec<u8>> {
    let mut tar = tar::Builder::new(Vec::new());
    tar.mode(tar::HeaderMode::Deterministic);
    tar.sparse(false);
    for (source, name) in [
        (Path::new("/"), "bin"),
        (Path::new("/"), "tmp"),
        (Path::new("/bin/busybox"), "bin/sh"),
        (program, "testapp"),
    ] {
        let added = tar.append_path_with_name(source, name);
        added.map_err(|error| io::Error::other(format!("{}: {error}", source.display())))?;
    }
    tar.into_inner()
}
