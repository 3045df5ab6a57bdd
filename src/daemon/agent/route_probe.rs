//! The `GET` with which a release checks that a service works, whether or not it has traffic.

use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::ComponentName;
use maelstrom_model::Component;
use maelstrom_model::component::Kind;
use maelstrom_model::source::{Http, Trigger};
use maelstrom_proxy::components::ComponentLookup as _;
use maelstrom_registry::rows::releases::ProjectState;
use maelstrom_runtime::probe;
use serde::{Deserialize, Serialize};

use crate::cluster::rpc::{Rpc, RpcResult};
use crate::context::Context;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Pause between two probes of a service that answers with an error.
pub(crate) const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// A request that a route would pass to a service. As an RPC, it returns the status with which a
/// ready instance of the node answers.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RouteProbe {
    component: ComponentName,
    host: String,
    pub(crate) path: String,
    port: Option<NonZeroU16>,
}

impl RouteProbe {
    /// The probe for the shortest suitable route that `content` gives a component. `None` if the
    /// component has a health path instead, has no bake time, or is no service.
    pub(crate) fn of(component: &Component, content: &ProjectState) -> Option<Self> {
        let health = &component.health;
        if component.kind != Kind::Service || health.path.is_some() || !component.has_bake_time() {
            return None;
        }

        let routes = content.parsed_sources().filter_map(|source| {
            let Trigger::Http(route) = source.trigger else {
                return None;
            };
            // A paused route counts too, because the site must work when it is resumed.
            (source.component == component.name).then_some(route)
        });
        let route = routes
            .filter(passes_get)
            .min_by_key(|route| route.path.len())?;

        // On the host network, another port could belong to any process.
        if route.port.is_some() && component.uses_host_network() {
            return None;
        }

        let host = route.host.as_deref().map(|it| it.trim_start_matches("*."));
        Some(Self {
            component: component.name.clone(),
            host: health.host_or(host).to_owned(),
            path: if route.strip_prefix {
                "/".to_owned()
            } else {
                route.path
            },
            port: route.port,
        })
    }

    /// The status with which the instance at `address` answers, if it does.
    pub(super) async fn send_to(&self, mut address: SocketAddr) -> Option<u16> {
        if let Some(port) = self.port {
            address.set_port(port.get());
        }
        probe::status(address, &self.host, &self.path, RESPONSE_TIMEOUT).await
    }

    /// The status with which an instance on any node answers, if one is ready.
    pub(crate) async fn send(&self, context: &Context) -> Option<u16> {
        let node = context
            .view
            .status()
            .instance_reports(&self.component)
            .find(|it| it.serves())?
            .node;
        context.cluster.call(node, self).await.ok()?
    }

    /// Describes an answer that is worse than that of the previous version.
    pub(crate) fn regression(&self, status: u16, before: u16) -> String {
        format!(
            "GET {} keeps answering {status}, but answered {before} before the release",
            self.path
        )
    }
}

/// Whether a plain `GET` for the route's path reaches the service.
fn passes_get(route: &Http) -> bool {
    let options = &route.options;
    matches!(
        route.method.as_deref(),
        None | Some("GET" | Http::ANY_METHOD)
    ) && !route.path.contains('{')
        && options.redirect.is_none()
        && !options.is_async
        && !options.upstream_tls
}

impl Rpc for RouteProbe {
    const METHOD: &'static str = "probe_route";
    const TIMEOUT: Duration = RESPONSE_TIMEOUT.saturating_mul(2);
    type Response = Option<u16>;
    type State = Context;

    async fn handle(self, context: Arc<Context>) -> RpcResult<Self> {
        let live = context.catalog.live(&self.component);
        let newest = live.and_then(|(_, endpoints)| {
            let all = endpoints.live();
            Some(all.iter().max_by_key(|it| it.timings.ready)?.address)
        });
        Ok(match newest {
            Some(address) => self.send_to(address).await,
            None => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn path(mut definition: Value, route: &Value) -> Option<String> {
        definition["image"] = "app".into();
        let component = Component::parse(&"web".parse().unwrap(), &definition).unwrap();
        let source = json!({"component": "web", "http": route, "enabled": false});
        let content = serde_json::from_value(json!({"sources": {"web": source}})).unwrap();
        Some(RouteProbe::of(&component, &content)?.path)
    }

    #[test]
    fn the_probe_is_a_get_that_the_route_would_pass_on() {
        for (route, expected) in [
            (json!({"host": "shop.test"}), Some("/")),
            (json!({"path": "/api"}), Some("/api")),
            (json!({"path": "/api", "strip_prefix": true}), Some("/")),
            (json!({"path": "/hook", "method": "POST"}), None),
            (json!({"path": "/items/{id}"}), None),
            (json!({"host": "a.test", "redirect": "b.test"}), None),
        ] {
            assert_eq!(path(json!({}), &route).as_deref(), expected, "{route}");
        }
    }

    #[test]
    fn only_a_service_with_a_bake_time_and_no_health_path_is_probed() {
        for definition in [
            json!({"kind": "job"}),
            json!({"kind": "function"}),
            json!({"health": {"path": "/up"}}),
            json!({"rollout": {"bake_time": "0s"}}),
        ] {
            assert_eq!(path(definition, &json!({"host": "shop.test"})), None);
        }
    }
}
