//! Requests the routes that a deploy has made up, because a wrong one passes every readiness check.

use std::collections::BTreeSet;
use std::time::Duration;

use http::header::{HOST, LOCATION};
use http::{HeaderValue, StatusCode};
use maelstrom_admin::ErrorCode;
use maelstrom_admin::api::{InvokeRequest, ProjectSpec};
use maelstrom_admin::client::ClientError;
use maelstrom_compose::OWN_PROXY_RECIPE;

use crate::context::Context;
use crate::exit::Failure;

const TIMEOUT: Duration = Duration::from_secs(10);

/// Warns about each of `components` that does not answer the requests of its `--host` with HTTP.
pub(super) async fn check_answers(
    components: &BTreeSet<String>,
    spec: &ProjectSpec,
    context: &Context,
) {
    for name in components {
        // An invocation goes to the main port without TLS, and would run a job or a function.
        let mut routes = spec.sources.values().filter(|it| it["component"] == *name);
        let route = routes.find(|route| {
            let fields = route["http"].as_object();
            fields.is_some_and(|fields| fields.keys().eq(["host"]))
        });
        let Some(host) = route.and_then(|it| it["http"]["host"].as_str()) else {
            continue;
        };
        let Some(component) = spec
            .components
            .get(name)
            .filter(|it| it.definition["kind"] == "service")
        else {
            continue;
        };

        let problem = match context.client.invoke(name, &root_request(host)).await {
            // Most TLS servers answer plain HTTP like this.
            Ok(response) if response.status == StatusCode::BAD_REQUEST => "answers 400 Bad Request",
            Err(ClientError::Api(error))
                if matches!(error.code, ErrorCode::Upstream | ErrorCode::Timeout) =>
            {
                "gives no HTTP response"
            }
            Ok(_) | Err(_) => continue,
        };
        context.print_status(&format!(
            "warning: {} {problem} for {host}/; if its port speaks TLS, add `app_protocol: https` to that entry of `ports`, and otherwise choose another with `--host {host}=SERVICE:PORT`",
            component.service
        ));
    }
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
