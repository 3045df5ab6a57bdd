//! Detects a project's own proxy that still redirects to HTTPS behind the ingress.

use std::time::Duration;

use http::HeaderValue;
use http::header::{HOST, LOCATION};
use maelstrom_admin::api::{InvokeRequest, ProjectSpec};
use maelstrom_compose::OWN_PROXY_RECIPE;

use crate::context::Context;
use crate::exit::Failure;

const TIMEOUT: Duration = Duration::from_secs(10);

/// Fails if one of `servers` redirects the HTTPS URL of its route to itself.
pub(super) async fn check(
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
    let mut request = InvokeRequest {
        path: "/".to_owned(),
        timeout: Some(TIMEOUT),
        ..InvokeRequest::default()
    };
    let headers = &mut request.headers;
    headers.insert(HOST, host.parse().ok()?);
    headers.insert("x-forwarded-proto", HeaderValue::from_static("https"));
    let response = context.client.invoke(component, &request).await.ok()?;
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
