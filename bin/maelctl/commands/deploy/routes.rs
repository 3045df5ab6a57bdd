//! Requests the routes that a deploy has made up, because a wrong one passes every readiness check.

use std::time::Duration;

use http::HeaderValue;
use http::header::{HOST, LOCATION};
use maelstrom_admin::ErrorCode;
use maelstrom_admin::api::{InvokeRequest, ProjectSpec};
use maelstrom_admin::client::ClientError;
use maelstrom_compose::{NewRoute, OWN_PROXY_RECIPE};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::context::Context;
use crate::exit::Failure;

const TIMEOUT: Duration = Duration::from_secs(10);

const ADD_TLS: &str = "if its port speaks TLS, add `app_protocol: https` to that entry of `ports`";
const REMOVE_TLS: &str =
    "if this is the right port, give its entry of `ports` `app_protocol: http`";

/// Warns about each of `routes` whose port does not answer as the route expects.
pub(super) async fn check_answers(routes: &[NewRoute], spec: &ProjectSpec, context: &Context) {
    for route in routes {
        let NewRoute {
            host, component, ..
        } = route;
        // A request would run a job or a function.
        let found = spec.components.get(component);
        let Some(found) = found.filter(|it| it.definition["kind"] == "service") else {
            continue;
        };

        let answer = tokio::time::timeout(TIMEOUT, plain_status(route, context)).await;
        let (problem, remedy) = match (answer.unwrap_or(Ok(None)), route.speaks_tls) {
            (Ok(None), false) => ("gives no HTTP response", ADD_TLS),
            // Most TLS servers answer plain HTTP like this, or not at all.
            (Ok(Some(400)), false) => ("answers 400 Bad Request", ADD_TLS),
            (Ok(Some(200..400)), true) => ("answers without TLS", REMOVE_TLS),
            (Ok(_) | Err(_), _) => continue,
        };
        context.print_status(&format!(
            "warning: {} {problem} for {host}/; {remedy}, and otherwise choose another with `--host {host}=SERVICE:PORT`",
            found.service
        ));
    }
}

/// The status with which the port of a route answers a `GET` without TLS, if it does.
async fn plain_status(route: &NewRoute, context: &Context) -> Result<Option<u16>, ClientError> {
    let mut connection = match context
        .client
        .connect_to(&route.component, route.port)
        .await
    {
        Err(ClientError::Api(error)) if error.code == ErrorCode::Upstream => return Ok(None),
        connection => connection?,
    };

    let host = route.host.trim_start_matches("*.");
    let request = format!("GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
    let mut start = [0; "HTTP/1.1 200".len()];
    if connection.write_all(request.as_bytes()).await.is_err()
        || connection.read_exact(&mut start).await.is_err()
    {
        return Ok(None);
    }

    let line = String::from_utf8_lossy(&start);
    let status = line.strip_prefix("HTTP/").and_then(|it| it.split_once(' '));
    Ok(status.and_then(|(_, status)| status.parse().ok()))
}

/// Fails if one of `servers` redirects the HTTPS URL of its route to itself.
pub(super) async fn check_redirects(
    servers: &[String],
    spec: &ProjectSpec,
    context: &Context,
) -> Result<(), Failure> {
    for route in spec.sources.values() {
        if let Some(name) = servers.iter().find(|name| route["component"] == **name)
            && let Some(host) = route["http"]["host"].as_str()
            && let Some(location) = redirect(name, host, context).await
            && location.eq_ignore_ascii_case(&format!("https://{host}"))
        {
            let problem = format!("redirect loop: {name} redirects https://{host}/ to itself");
            return Err(Failure::other(problem).hint(format!(
                "the release stays deployed; TLS ends at the ingress, so serve the site on the plain HTTP port: see {OWN_PROXY_RECIPE}"
            )));
        }
    }
    Ok(())
}

/// Where a component redirects an HTTPS request for the root of `host`, without default port and path.
async fn redirect(component: &str, host: &str, context: &Context) -> Option<String> {
    let response = context
        .client
        .invoke(component, &root_request(host))
        .await
        .ok()?;
    let location = response
        .headers
        .get(LOCATION)?
        .to_str()
        .ok()?
        .trim_end_matches('/')
        .trim_end_matches(":443");
    response
        .status
        .is_redirection()
        .then(|| location.to_owned())
}

/// A request for `https://HOST/`, as the ingress passes it on.
fn root_request(host: &str) -> InvokeRequest {
    let mut request = InvokeRequest {
        path: "/".to_owned(),
        timeout: Some(TIMEOUT),
        ..InvokeRequest::default()
    };

    let headers = &mut request.headers;
    headers.extend(HeaderValue::from_str(host).map(|host| (HOST, host)));
    headers.insert("x-forwarded-proto", HeaderValue::from_static("https"));
    request
}
