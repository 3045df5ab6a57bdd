//! HTTP handlers for the Lambda Runtime, Extensions and Telemetry APIs.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use rustix::process::Signal;
use serde::Deserialize;
use serde_json::json;
use tokio::net::TcpStream;

use crate::body::{IncompleteBody, ResponseBody, collect, full_response, text_of};
use crate::server;

use super::extensions;
use super::instance::{FunctionInstance, InvocationEvent};
use super::invocation::{FunctionError, InvocationOutcome};
use super::stream;

/// Body size limit for all calls except invocation responses.
const BODY_MAX: usize = 1024 * 1024;

/// How long a process may keep running after reporting an init error.
const INIT_ERROR_EXIT_MAX: Duration = Duration::from_secs(1);

const ERROR_TYPE: HeaderName = HeaderName::from_static("lambda-runtime-function-error-type");
const RESPONSE_MODE: &str = "lambda-runtime-function-response-mode";
const EXTENSION_ID: HeaderName = HeaderName::from_static("lambda-extension-identifier");

pub(super) async fn connection(instance: Rc<FunctionInstance>, stream: TcpStream) {
    let reply = |request| handle_request(&instance, request);
    // AWS's runtime clients cannot send a secret, so only the loopback address protects this API.
    server::serve(stream, true, None, reply).await;
}

async fn handle_request(
    instance: &Rc<FunctionInstance>,
    request: Request<Incoming>,
) -> Result<Response<ResponseBody>, IncompleteBody> {
    let (head, body) = request.into_parts();
    let path: Vec<&str> = head.uri.path().split('/').skip(1).collect();
    let is_get = head.method == Method::GET;

    match path.as_slice() {
        ["2018-06-01", "runtime", "invocation", "next"] if is_get => Ok(next(instance).await),
        ["2018-06-01", "runtime", "invocation", id, "response"] => {
            response(instance, id, &head.headers, body).await
        }
        ["2018-06-01", "runtime", "invocation", id, "error"] => {
            let error = posted_error(&head.headers, body).await?;
            let is_known = instance.finish(id, InvocationOutcome::Error(error));
            Ok(if is_known {
                accepted()
            } else {
                unknown_request()
            })
        }
        ["2018-06-01", "runtime", "init", "error"] => {
            let error = posted_error(&head.headers, body).await?;
            Ok(init_failed(instance, error))
        }
        ["2020-01-01", "extension", "register"] => register(instance, &head.headers, body).await,
        ["2020-01-01", "extension", "event", "next"] if is_get => {
            let id = text_of(&head.headers, EXTENSION_ID.as_str());
            let event = extensions::next(instance, id.unwrap_or_default()).await;
            Ok(event.map_or_else(unknown_extension, |event| {
                json_response(StatusCode::OK, event)
            }))
        }
        ["2020-01-01", "extension", step @ ("init" | "exit"), "error"] => {
            let error = posted_error(&head.headers, body).await?;
            let kind = if *step == "init" {
                "InitError"
            } else {
                "ExitError"
            };
            instance.fail(
                1,
                format!("Extension.{kind}: {}: {}", error.kind, error.message),
            );
            Ok(accepted())
        }
        ["2022-07-01", "telemetry"] | ["2020-08-15", "logs"] => subscribe(instance, body).await,
        _ => Ok(error_response(
            StatusCode::NOT_FOUND,
            "NotFound",
            "unknown Lambda Runtime API path",
        )),
    }
}

/// Records an init error, and kills the runtime process unless it exits by itself.
fn init_failed(instance: &FunctionInstance, error: FunctionError) -> Response<ResponseBody> {
    let group = instance.update(|state| {
        let runtime = state
            .runtime
            .as_mut()
            .filter(|runtime| !runtime.has_polled)?;
        runtime.init_error = Some(error);
        Some(runtime.group)
    });
    let Some(group) = group else {
        return wrong_state();
    };

    tokio::task::spawn_local(async move {
        tokio::time::sleep(INIT_ERROR_EXIT_MAX).await;
        group.signal(Signal::KILL);
    });
    accepted()
}

async fn next(instance: &Rc<FunctionInstance>) -> Response<ResponseBody> {
    let Some(event) = instance.next().await else {
        return wrong_state();
    };
    let InvocationEvent {
        id,
        json,
        deadline,
        trace,
        client_context,
    } = event;

    let mut response = json_response(StatusCode::OK, json);
    let texts = [
        ("lambda-runtime-aws-request-id", id),
        ("lambda-runtime-deadline-ms", deadline.0.to_string()),
        ("lambda-runtime-invoked-function-arn", instance.arn.clone()),
        ("lambda-runtime-trace-id", trace),
    ];
    let headers = response.headers_mut();
    for (name, text) in texts {
        if let Ok(value) = HeaderValue::try_from(text) {
            headers.insert(name, value);
        }
    }

    // Omit the header if unset; some clients fail on an empty value.
    if let Some(context) = client_context {
        headers.insert("lambda-runtime-client-context", context);
    }
    response
}

async fn response(
    instance: &Rc<FunctionInstance>,
    id: &str,
    headers: &HeaderMap,
    body: Incoming,
) -> Result<Response<ResponseBody>, IncompleteBody> {
    let content_type = headers.get(header::CONTENT_TYPE).cloned();
    // Also detect streaming by content type, because the Go runtime client omits the response mode
    // header.
    let is_stream = text_of(headers, RESPONSE_MODE).is_some_and(|mode| mode == "streaming")
        || content_type
            .as_ref()
            .is_some_and(|kind| kind == stream::PRELUDE_CONTENT_TYPE);

    let is_known = if is_stream {
        let content_type =
            content_type.unwrap_or(HeaderValue::from_static("application/octet-stream"));
        stream::forward(instance, id, content_type, body).await
    } else {
        let max = instance.settings.max_body;
        let Some(result) = collect(body, max).await? else {
            let message = format!("the response exceeds the limit of {max} bytes");
            let error = FunctionError::new("Function.ResponseSizeTooLarge", message.clone());
            instance.finish(id, InvocationOutcome::Error(error));
            let status = StatusCode::PAYLOAD_TOO_LARGE;
            return Ok(error_response(status, "RequestEntityTooLarge", &message));
        };
        instance.finish(id, InvocationOutcome::Result(result))
    };

    Ok(if is_known {
        accepted()
    } else {
        unknown_request()
    })
}

async fn posted_error(
    headers: &HeaderMap,
    body: Incoming,
) -> Result<FunctionError, IncompleteBody> {
    let json = collect(body, BODY_MAX).await?.unwrap_or_default();
    Ok(FunctionError::posted(
        text_of(headers, ERROR_TYPE.as_str()),
        json,
    ))
}

async fn register(
    instance: &FunctionInstance,
    headers: &HeaderMap,
    body: Incoming,
) -> Result<Response<ResponseBody>, IncompleteBody> {
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Registration {
        events: Vec<String>,
    }

    let json = collect(body, BODY_MAX).await?.unwrap_or_default();
    let registration: Registration = serde_json::from_slice(&json).unwrap_or_default();
    let Some(name) = text_of(headers, "lambda-extension-name") else {
        let text = "the `Lambda-Extension-Name` header is missing";
        return Ok(error_response(
            StatusCode::FORBIDDEN,
            "Extension.InvalidExtensionName",
            text,
        ));
    };

    let id = extensions::register(instance, name, &registration.events);
    let function_info = json!({
        "functionName": instance.settings.name, "functionVersion": "$LATEST",
        "handler": instance.settings.handler, "accountId": "000000000000",
    });
    let mut response = json_response(StatusCode::OK, function_info.to_string());
    if let Ok(id) = HeaderValue::try_from(id) {
        response.headers_mut().insert(EXTENSION_ID, id);
    }
    Ok(response)
}

async fn subscribe(
    instance: &Rc<FunctionInstance>,
    body: Incoming,
) -> Result<Response<ResponseBody>, IncompleteBody> {
    let json = collect(body, BODY_MAX).await?.unwrap_or_default();
    Ok(match instance.log.telemetry.subscribe(&json) {
        Ok(subscriber) => {
            let instance = Rc::clone(instance);
            // Re-evaluate whether the function can be frozen.
            let idle = move || instance.update(|_| ());
            tokio::task::spawn_local(subscriber.deliver(idle));
            json_response(StatusCode::OK, "OK")
        }
        Err(reason) => error_response(
            StatusCode::BAD_REQUEST,
            "ValidationError",
            &reason.to_string(),
        ),
    })
}

fn json_response(status: StatusCode, json: impl Into<Bytes>) -> Response<ResponseBody> {
    let mut response = full_response(status, json);
    let kind = HeaderValue::from_static("application/json");
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}

fn accepted() -> Response<ResponseBody> {
    json_response(StatusCode::ACCEPTED, "{\"status\":\"OK\"}\n")
}

fn error_response(status: StatusCode, kind: &str, message: &str) -> Response<ResponseBody> {
    let json = json!({"errorType": kind, "errorMessage": message});
    json_response(status, json.to_string())
}

fn unknown_request() -> Response<ResponseBody> {
    let text = "no invocation with this request ID is in progress";
    error_response(StatusCode::BAD_REQUEST, "InvalidRequestID", text)
}

fn unknown_extension() -> Response<ResponseBody> {
    let text = "unknown extension identifier";
    error_response(
        StatusCode::FORBIDDEN,
        "Extension.UnknownExtensionIdentifier",
        text,
    )
}

fn wrong_state() -> Response<ResponseBody> {
    let text = "this API call is not allowed in the current lifecycle phase";
    error_response(StatusCode::FORBIDDEN, "InvalidStateTransition", text)
}
