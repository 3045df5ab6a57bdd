//! A fake Docker engine with one volume, and neither images nor containers.

use std::io;
use std::path::{Path, PathBuf};

use http::StatusCode;
use maelstrom_io::telemetry;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};

pub(super) const VOLUME: &str = "data";

/// The directory that a container would mount.
pub(super) fn volume_dir(root: &Path) -> PathBuf {
    root.join("volumes").join(VOLUME).join("_data")
}

/// Starts the engine with this data root, and returns the path of its socket.
pub(super) fn serve(root: &Path) -> PathBuf {
    std::fs::create_dir_all(volume_dir(root)).unwrap();
    let socket = root.join("docker.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    let root = root.to_owned();
    telemetry::spawn("docker", async move {
        while let Ok((stream, _)) = listener.accept().await {
            telemetry::spawn("docker connection", serve_connection(stream, root.clone()));
        }
    });
    socket
}

async fn serve_connection(stream: UnixStream, root: PathBuf) -> io::Result<()> {
    let mut lines = BufReader::new(stream).lines();
    while let Some(request) = lines.next_line().await? {
        // Skip the headers. The daemon only reads from this engine, so no body follows.
        while lines
            .next_line()
            .await?
            .is_some_and(|line| !line.is_empty())
        {}
        let path = request.split([' ', '?']).nth(1).unwrap_or_default();
        let response = if path == "/events" {
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n".to_owned()
        } else {
            let (status, body) = respond(path, &root);
            let length = body.to_string().len();
            format!("HTTP/1.1 {status}\r\ncontent-length: {length}\r\n\r\n{body}")
        };
        lines.get_mut().write_all(response.as_bytes()).await?;
    }
    Ok(())
}

fn respond(path: &str, root: &Path) -> (StatusCode, Value) {
    let volume = json!({
        "Name": VOLUME, "Driver": "local", "Mountpoint": volume_dir(root),
        "Scope": "local", "Labels": {}, "Options": {},
    });
    let body = match path {
        "/_ping" => json!("OK"),
        "/info" => json!({"DockerRootDir": root}),
        "/containers/json" | "/images/json" | "/networks" => json!([]),
        "/volumes" => json!({"Volumes": [volume]}),
        _ if path.strip_prefix("/volumes/") == Some(VOLUME) => volume,
        _ => return (StatusCode::NOT_FOUND, json!({"message": path})),
    };
    (StatusCode::OK, body)
}
