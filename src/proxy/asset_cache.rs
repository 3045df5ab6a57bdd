//! Disk cache that retains `Cache-Control: immutable` responses for a day. Pages loaded before a
//! deploy can then still fetch the old version's assets.
//!
//! Best effort: an asset is cached only on the node that received the request.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};
use std::{fs, io};

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Method, Response, StatusCode, request};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::body::Body;
use super::headers::{REQUEST_ID, has_token};
use crate::base::atomic_file::{self, Durability};
use crate::base::hash::Hash64;
use crate::base::id::ComponentName;
use crate::base::telemetry;
use crate::base::time::Wall;
use crate::proxy::router::RouteTarget;

/// Cache TTL. Pages rarely stay open longer without a reload.
const AGE_MAX: Duration = Duration::from_secs(24 * 3600);

/// Total cache size in bytes, enough for the assets of a few hundred deploys.
const TOTAL_MAX: u64 = 256 << 20;

/// Bytes written between eviction passes.
const EVICTION_INTERVAL_BYTES: u64 = 16 << 20;

/// Disk block size, to which file sizes are rounded up.
const DISK_BLOCK_SIZE: u64 = 4096;

/// Maximum asset size. Assets are buffered in memory until complete.
const FILE_MAX: usize = 8 << 20;

/// Maximum concurrently buffered assets.
const CONCURRENT_WRITES_MAX: usize = 4;

/// Supported content encodings, best compression first. The empty string is identity.
const CODINGS: [&str; 5] = ["br", "zstd", "gzip", "deflate", ""];

/// The asset cache shared by all components.
#[derive(Debug)]
pub struct AssetCache {
    dir: PathBuf,
    wall: fn() -> Wall,
    /// Index of the files in `dir`, with their write times in Unix milliseconds.
    names: Mutex<BTreeMap<String, u64>>,
    /// Bytes written since the last eviction pass.
    written: AtomicU64,
    write_permits: Arc<Semaphore>,
}

/// Metadata stored as the first line of a cache file.
#[derive(Debug, Serialize, Deserialize)]
struct AssetMetadata {
    /// The full cache key, for detecting hash collisions.
    key: String,
    /// Write time in Unix milliseconds.
    at: u64,
    headers: Vec<(String, String)>,
}

/// A cacheable request.
#[derive(Debug, Clone)]
pub(super) struct AssetRequest {
    component: ComponentName,
    /// Host, path and query.
    url: String,
    /// Whether the request has cookies, on which the response may depend.
    has_cookies: bool,
    accept: HeaderMap,
}

impl AssetRequest {
    /// Returns `None` if the request is not cacheable, e.g. because it is authenticated.
    pub(super) fn of(parts: &request::Parts, component: &ComponentName) -> Option<Self> {
        if parts.method != Method::GET || parts.headers.contains_key(header::AUTHORIZATION) {
            return None;
        }
        let host = parts.headers.get(header::HOST)?.to_str().ok()?;
        let accept = parts.headers.get(header::ACCEPT_ENCODING);
        Some(Self {
            component: component.clone(),
            has_cookies: parts.headers.contains_key(header::COOKIE),
            url: format!("{}{}", host.to_ascii_lowercase(), parts.uri),
            accept: accept
                .map(|value| (header::ACCEPT_ENCODING, value.clone()))
                .into_iter()
                .collect(),
        })
    }

    /// Adds the stripped route prefix to the key. Otherwise the URL could collide with a source
    /// that has a different access policy or port.
    pub(super) fn through(mut self, target: &RouteTarget) -> Self {
        if let Some(prefix) = &target.strip {
            self.url = format!("{prefix} {}", self.url);
        }
        self
    }

    fn accepts(&self, coding: &str) -> bool {
        coding.is_empty() || has_token(&self.accept, &header::ACCEPT_ENCODING, coding)
    }

    fn key(&self, coding: &str) -> String {
        format!("{coding} {}", self.url)
    }

    fn name(&self, coding: &str) -> String {
        let mut hash = Hash64::default();
        hash.bytes(self.key(coding).as_bytes());
        format!("{}.{:016x}", self.component, hash.finish())
    }
}

/// Captures a response for the cache while it streams to the client.
#[derive(Debug)]
pub(super) struct AssetWriter {
    files: Arc<AssetCache>,
    name: String,
    head: AssetMetadata,
    body: Vec<Bytes>,
    length: usize,
    _permit: OwnedSemaphorePermit,
}

impl AssetWriter {
    /// Appends a chunk. Returns false if the asset exceeds the size limit.
    pub(super) fn push(&mut self, data: &Bytes) -> bool {
        self.length += data.len();
        self.body.push(data.clone());
        self.length <= FILE_MAX
    }

    /// Writes the completed asset to disk in the background.
    pub(super) fn save(self) {
        if tokio::runtime::Handle::try_current().is_ok() {
            telemetry::spawn("asset cache", async move {
                let saved = tokio::task::spawn_blocking(move || self.write()).await;
                if let Ok(Err(error)) = saved {
                    tracing::debug!(%error, "cannot cache a static asset");
                }
            });
        }
    }

    fn write(self) -> io::Result<()> {
        let mut bytes = serde_json::to_vec(&self.head)?;
        bytes.push(b'\n');
        self.body
            .iter()
            .for_each(|part| bytes.extend_from_slice(part));
        fs::create_dir_all(&self.files.dir)?;
        let path = self.files.dir.join(&self.name);
        atomic_file::write(&path, &bytes, Durability::Buffered)?;
        self.files.names.lock().insert(self.name, self.head.at);
        let length = bytes.len() as u64;
        if self.files.written.fetch_add(length, Ordering::Relaxed) + length
            > EVICTION_INTERVAL_BYTES
        {
            self.files.clean();
        }
        Ok(())
    }
}

impl AssetCache {
    /// Opens the cache in `dir`, which need not exist.
    pub fn open(dir: PathBuf, wall: fn() -> Wall) -> Arc<Self> {
        let files = Self {
            dir,
            wall,
            names: Mutex::default(),
            written: AtomicU64::new(0),
            write_permits: Arc::new(Semaphore::new(CONCURRENT_WRITES_MAX)),
        };
        files.clean();
        Arc::new(files)
    }

    /// Evicts expired files, then the oldest ones until the cache fits its size limit.
    fn clean(&self) {
        self.written.store(0, Ordering::Relaxed);
        let now = Duration::from_millis((self.wall)().0);
        let file = |entry: fs::DirEntry| {
            let metadata = entry.metadata().ok()?;
            let age = metadata.modified().ok()?.duration_since(UNIX_EPOCH).ok()?;
            let name = entry.file_name().into_string().ok()?;
            Some((now.saturating_sub(age), metadata.len(), name))
        };
        let found = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let mut found: Vec<_> = found.filter_map(file).collect();
        found.sort();
        let mut total = 0;
        let (kept, removed): (Vec<_>, Vec<_>) = found.into_iter().partition(|(age, length, _)| {
            total += length.next_multiple_of(DISK_BLOCK_SIZE);
            *age < AGE_MAX && total <= TOTAL_MAX
        });
        for (_, _, name) in removed {
            _ = fs::remove_file(self.dir.join(name));
        }
        let now = (self.wall)().0;
        let written = |(age, _, name): (Duration, u64, String)| {
            let age = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
            (name, now.saturating_sub(age))
        };
        *self.names.lock() = kept.into_iter().map(written).collect();
    }

    /// Purges a component's assets.
    pub fn forget(&self, component: &ComponentName) {
        let is_of = |name: &String, _: &mut u64| {
            name.rsplit_once('.')
                .is_some_and(|(of, _)| of == component.as_str())
        };
        let mut names = self.names.lock();
        for (name, _) in names.extract_if(.., is_of) {
            _ = fs::remove_file(self.dir.join(name));
        }
    }

    /// Tees the response into the cache if it is an immutable asset.
    pub(super) fn keep(
        self: &Arc<Self>,
        response: Response<Body>,
        request: impl FnOnce() -> Option<AssetRequest>,
    ) -> Response<Body> {
        let Some(coding) = coding_of_file(&response) else {
            return response;
        };
        let Some(request) = request() else {
            return response;
        };
        let is_public = has_token(response.headers(), &header::CACHE_CONTROL, "public");
        if request.has_cookies && !is_public {
            return response;
        }
        let name = request.name(coding);
        let now = (self.wall)().0;
        let is_new = |at: &u64| u128::from(now.saturating_sub(*at)) < AGE_MAX.as_millis() / 2;
        if self.names.lock().get(&name).is_some_and(is_new) {
            return response;
        }
        let Ok(permit) = Arc::clone(&self.write_permits).try_acquire_owned() else {
            return response;
        };
        let text = |(name, value): (&HeaderName, &HeaderValue)| {
            let is_kept = *name != REQUEST_ID;
            is_kept.then(|| Some((name.to_string(), value.to_str().ok()?.to_owned())))?
        };
        let writer = AssetWriter {
            files: Arc::clone(self),
            name,
            head: AssetMetadata {
                key: request.key(coding),
                at: (self.wall)().0,
                headers: response.headers().iter().filter_map(text).collect(),
            },
            body: Vec::new(),
            length: 0,
            _permit: permit,
        };
        response.map(|body| body.copied(writer))
    }

    /// Looks up the cached response for a request.
    pub(super) async fn find(self: &Arc<Self>, request: &AssetRequest) -> Option<Response<Body>> {
        let is_kept = |coding: &&&str| {
            request.accepts(coding) && self.names.lock().contains_key(&request.name(coding))
        };
        let coding = *CODINGS.iter().find(is_kept)?;
        let (path, key) = (self.dir.join(request.name(coding)), request.key(coding));
        let read = tokio::task::spawn_blocking(move || read(&path));
        let (head, body) = read.await.ok()??;
        let age = (self.wall)().0.saturating_sub(head.at);
        if head.key != key || u128::from(age) > AGE_MAX.as_millis() {
            return None;
        }
        let mut response = Response::new(Body::from(body));
        for (name, value) in head.headers {
            let name = HeaderName::from_bytes(name.as_bytes()).ok()?;
            response
                .headers_mut()
                .append(name, HeaderValue::from_str(&value).ok()?);
        }
        response
            .headers_mut()
            .insert(header::AGE, (age / 1000).into());
        Some(response)
    }
}

fn read(path: &Path) -> Option<(AssetMetadata, Bytes)> {
    let bytes = Bytes::from(fs::read(path).ok()?);
    let end = bytes.iter().position(|byte| *byte == b'\n')?;
    let head = serde_json::from_slice(&bytes[..end]).ok()?;
    Some((head, bytes.slice(end + 1..)))
}

/// Returns the content encoding of a shareable, immutable response (empty for identity), or `None`
/// if it is not cacheable.
fn coding_of_file(response: &Response<Body>) -> Option<&'static str> {
    let headers = response.headers();
    let has = |token| has_token(headers, &header::CACHE_CONTROL, token);
    let mut vary = headers.get_all(header::VARY).iter();
    let is_file = response.status() == StatusCode::OK
        && has("immutable")
        && !has("private")
        && !has("no-store")
        && !headers.contains_key(header::SET_COOKIE)
        && vary.all(|value| value.as_bytes().eq_ignore_ascii_case(b"accept-encoding"));
    let coding = headers.get(header::CONTENT_ENCODING);
    let coding = coding.map_or(Some(""), |coding| coding.to_str().ok())?;
    let known = CODINGS
        .into_iter()
        .find(|known| coding.eq_ignore_ascii_case(known));
    known.filter(|_| is_file)
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;

    use super::*;

    fn request(uri: &str, headers: &[(&'static str, &str)]) -> Option<AssetRequest> {
        let mut request = http::Request::builder()
            .uri(uri)
            .header("host", "shop.localhost");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let parts = request.body(()).expect("a request").into_parts().0;
        AssetRequest::of(&parts, &"shop".parse().expect("a name"))
    }

    fn response(headers: &[(&'static str, &str)]) -> Response<Body> {
        let mut response = Response::builder();
        for (name, value) in headers {
            response = response.header(*name, *value);
        }
        let body = Bytes::from_static(b"text");
        response.body(Body::from(body)).expect("a response")
    }

    const FOREVER: (&str, &str) = ("cache-control", "public, max-age=31536000, immutable");

    /// Streams a response to the client and waits for any cache write.
    async fn pass(files: &Arc<AssetCache>, request: &AssetRequest, response: Response<Body>) {
        let passed = files
            .keep(response, || Some(request.clone()))
            .into_body()
            .collect()
            .await;
        assert_eq!(passed.expect("whole").to_bytes(), "text");
        let all = CONCURRENT_WRITES_MAX as u32;
        let written = Arc::clone(&files.write_permits)
            .acquire_many_owned(all)
            .await;
        drop(written.expect("open"));
    }

    #[tokio::test]
    async fn immutable_asset_is_served_until_purged_or_a_day_old() {
        let dir = tempfile::tempdir().expect("a directory");
        let now = || Wall(UNIX_EPOCH.elapsed().expect("after 1970").as_millis() as u64);
        let files = AssetCache::open(dir.path().join("files"), now);
        let app = request("/app.1.js?x=1", &[("accept-encoding", "gzip, br")]).expect("a file");
        let gzip = response(&[
            FOREVER,
            ("content-encoding", "gzip"),
            ("vary", "Accept-Encoding"),
        ]);
        pass(&files, &app, gzip).await;
        let found = files.find(&app).await.expect("it is kept");
        assert_eq!(found.headers()["content-encoding"], "gzip");
        assert_eq!(found.headers()["age"], "0");
        assert_eq!(
            found.into_body().collect().await.expect("whole").to_bytes(),
            "text"
        );
        let plain = request("/app.1.js?x=1", &[]).expect("a file");
        assert!(files.find(&plain).await.is_none(), "it cannot read gzip");

        let again = AssetCache::open(dir.path().join("files"), now);
        assert!(again.find(&app).await.is_some(), "it outlives the daemon");
        let tomorrow =
            || Wall((UNIX_EPOCH.elapsed().expect("after 1970") + AGE_MAX).as_millis() as u64);
        let later = AssetCache::open(dir.path().join("files"), tomorrow);
        assert!(later.find(&app).await.is_none(), "it is a day old");

        pass(&again, &plain, response(&[FOREVER])).await;
        again.forget(&"other".parse().expect("a name"));
        assert!(again.find(&plain).await.is_some());
        again.forget(&"shop".parse().expect("a name"));
        assert!(again.find(&plain).await.is_none());
    }

    #[tokio::test]
    async fn private_or_mutable_responses_are_not_cached() {
        let dir = tempfile::tempdir().expect("a directory");
        let files = AssetCache::open(dir.path().to_owned(), || Wall(0));
        let app = request("/app.js", &[]).expect("a file");
        for headers in [
            vec![("cache-control", "max-age=60")],
            vec![("cache-control", "immutable, private")],
            vec![FOREVER, ("set-cookie", "a=1")],
            vec![FOREVER, ("vary", "cookie")],
            vec![FOREVER, ("content-encoding", "unknown")],
        ] {
            pass(&files, &app, response(&headers)).await;
            assert!(files.names.lock().is_empty(), "{headers:?}");
        }
        assert!(request("/app.js", &[("authorization", "Basic x")]).is_none());
        let alice = request("/app.js", &[("cookie", "session=alice")]).expect("a file");
        pass(&files, &alice, response(&[("cache-control", "immutable")])).await;
        assert!(files.names.lock().is_empty(), "it may be for her alone");
        pass(&files, &alice, response(&[FOREVER])).await;
        assert_eq!(files.names.lock().len(), 1, "it is public");
    }
}
