//! A Lambda function using AWS's Rust runtime client. With the argument `stream`, it streams its
//! responses.

use lambda_http::lambda_runtime::streaming::{self, channel};
use lambda_http::{Body, Error, Request, Response, run, run_with_streaming_response, service_fn};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    if std::env::args().any(|argument| argument == "stream") {
        run_with_streaming_response(service_fn(stream)).await
    } else {
        run(service_fn(answer)).await
    }
}

async fn answer(event: Request) -> Result<Response<Body>, Error> {
    let path = event.uri().path();
    match path {
        "/error" => Err("on purpose".into()),
        "/panic" => panic!("on purpose"),
        "/binary" => {
            // The runtime client treats a body without a content type as text.
            let response = Response::builder().header("content-type", "image/x-test");
            Ok(response.body(Body::Binary((0..=255).collect()))?)
        }
        _ => Ok(Response::new(Body::Text(format!("rust {path}")))),
    }
}

async fn stream(_: Request) -> Result<Response<streaming::Body>, Error> {
    let (mut parts, body) = channel();
    tokio::spawn(async move {
        for part in ["one ", "two"] {
            let _ = parts.send_data(part.into()).await;
        }
    });
    Ok(Response::builder().status(206).body(body)?)
}
