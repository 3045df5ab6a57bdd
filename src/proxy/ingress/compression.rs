//! Compresses responses with gzip. Every chunk is flushed, so a stream is never delayed.

use std::io::{self, Write as _};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::{HeaderValue, Method, Request, Response, header};
use http_body::{Body as HttpBody, Frame};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::{Body, BodyError, Payload, headers};

/// Maximum concurrent encoders, of about 350 KiB each. Further responses are sent uncompressed.
const ENCODERS_MAX: usize = 128;

/// Smaller bodies fit into one packet anyway.
const LENGTH_MIN: u64 = 1024;

/// Higher levels cost much more CPU for a few percent.
const LEVEL: u32 = 3;

/// Whether the response to this request may be compressed.
pub(super) fn is_accepted(request: &Request<Payload>) -> bool {
    let is_gzip = |coding: &str| {
        let mut parts = coding.split([';', '=']).map(str::trim);
        parts
            .next()
            .is_some_and(|name| name.eq_ignore_ascii_case("gzip"))
            && parts
                .nth(1)
                .is_none_or(|weight| weight.parse::<f32>().is_ok_and(|weight| weight > 0.0))
    };
    let mut values = request.headers().get_all(header::ACCEPT_ENCODING).iter();
    request.method() != Method::HEAD
        && values.any(|value| value.to_str().unwrap_or_default().split(',').any(is_gzip))
}

/// Bounds the memory that a listener uses for compression.
#[derive(Debug)]
pub(super) struct Compressor(Arc<Semaphore>);

impl Default for Compressor {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(ENCODERS_MAX)))
    }
}

impl Compressor {
    pub(super) fn apply(&self, is_accepted: bool, response: &mut Response<Body>) {
        if !is_compressible(response) {
            return;
        }

        let head = response.headers_mut();
        headers::vary(head, "accept-encoding");
        if !is_accepted {
            return;
        }
        let Ok(permit) = Arc::clone(&self.0).try_acquire_owned() else {
            return;
        };

        head.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        for name in [
            "content-length",
            "accept-ranges",
            "content-digest",
            "repr-digest",
        ] {
            head.remove(name);
        }

        // A strong validator promises identical bytes.
        if let Some(tag) = head.get_mut(header::ETAG)
            && tag.as_bytes().starts_with(b"\"")
            && let Ok(weak) = HeaderValue::from_bytes(&[&b"W/"[..], tag.as_bytes()].concat())
        {
            *tag = weak;
        }

        let plain = Mutex::new(std::mem::take(response.body_mut()));
        *response.body_mut() = Body::of(GzipBody {
            plain,
            encoder: Some((GzEncoder::new(Vec::new(), Compression::new(LEVEL)), permit)),
            trailers: None,
        });
    }
}

fn is_compressible(response: &Response<Body>) -> bool {
    let head = response.headers();
    let text = |name: header::HeaderName| {
        head.get(name)
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default()
    };
    let media_type = text(header::CONTENT_TYPE)
        .split(';')
        .next()
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase();

    let suffixes = ["json", "xml", "javascript", "yaml", "/wasm", "/ttf", "/otf"];
    let length = text(header::CONTENT_LENGTH)
        .parse::<u64>()
        .ok()
        .or_else(|| response.body().size_hint().exact());

    (media_type.starts_with("text/") || suffixes.iter().any(|end| media_type.ends_with(end)))
        // An idle event stream would hold an encoder for hours.
        && !headers::is_event_stream(head)
        && !headers::is_grpc(head)
        && !matches!(response.status().as_u16(), 101 | 204..=206 | 304)
        && length.is_none_or(|length| length >= LENGTH_MIN)
        && !head.contains_key(header::CONTENT_ENCODING)
        && !headers::has_token(head, &header::CACHE_CONTROL, "no-transform")
}

struct GzipBody {
    /// Never locked: the mutex only makes the body `Sync`.
    plain: Mutex<Body>,
    /// `None` once the gzip stream is complete.
    encoder: Option<(GzEncoder<Vec<u8>>, OwnedSemaphorePermit)>,
    trailers: Option<Frame<Bytes>>,
}

impl HttpBody for GzipBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        let Some((encoder, _)) = &mut this.encoder else {
            return Poll::Ready(this.trailers.take().map(Ok));
        };

        let plain = this.plain.get_mut();
        let frame = ready!(Pin::new(&mut *plain).poll_frame(cx)).transpose()?;
        let (data, is_last) = match frame.map(Frame::into_data) {
            Some(Ok(data)) => (data, plain.is_end_stream()),
            end => {
                this.trailers = end.and_then(Result::err);
                (Bytes::new(), true)
            }
        };

        let encoded = encode(encoder, &data, is_last);
        if is_last {
            this.encoder = None;
        }
        Poll::Ready(Some(
            encoded.map(Frame::data).map_err(BodyError::Compression),
        ))
    }
}

fn encode(encoder: &mut GzEncoder<Vec<u8>>, data: &[u8], is_last: bool) -> io::Result<Bytes> {
    encoder.write_all(data)?;
    if is_last {
        encoder.try_finish()?;
    } else {
        // If flate2's output buffer is full, the first flush may only drain that buffer.
        encoder.flush()?;
        encoder.flush()?;
    }
    Ok(std::mem::take(encoder.get_mut()).into())
}

#[cfg(test)]
mod tests {
    use maelstrom_base::rng::Rng;

    use super::*;

    #[test]
    fn every_chunk_can_be_decoded_before_the_next() {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::new(LEVEL));
        let mut decoder = flate2::write::GzDecoder::new(Vec::new());
        let mut rng = Rng::from_seed(1);
        for length in [1, 0, 31_000, 32_768, 40_000, 63_500, 65_536, 130_000] {
            let chunk: Vec<_> = (0..length).map(|_| rng.below(256) as u8).collect();
            decoder
                .write_all(&encode(&mut encoder, &chunk, false).unwrap())
                .unwrap();
            decoder.flush().unwrap();
            assert!(std::mem::take(decoder.get_mut()) == chunk, "{length}");
        }
    }

    #[test]
    fn responses_over_the_encoder_limit_are_sent_uncompressed() {
        let compressor = Compressor(Arc::new(Semaphore::new(1)));
        let respond = || {
            let mut response = Response::builder()
                .header("content-type", "text/css")
                .body(Body::from(Bytes::from(vec![0; 2000])))
                .unwrap();
            compressor.apply(true, &mut response);
            response
        };
        let is_gzip =
            |response: Response<Body>| response.headers().contains_key("content-encoding");
        assert_eq!([respond(), respond()].map(is_gzip), [true, false]);
        assert!(is_gzip(respond()));
    }
}
