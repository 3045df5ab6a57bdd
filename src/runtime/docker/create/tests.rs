//! Tests for building container create requests.

use std::num::NonZeroU32;
use std::sync::Arc;

use bollard::models::NetworkSettings;
use maelstrom_base::id::{ClusterId, NodeId};
use maelstrom_model::component::Workload;

use super::*;

fn body_with(
    driver: &str,
    change: impl FnOnce(&mut Component),
) -> Result<ContainerCreateBody, RuntimeError> {
    let mut spec = InstanceSpec::example("app:1");
    change(Arc::make_mut(&mut spec.component));
    let Workload::Image(image) = &spec.component.workload else {
        panic!("it has an image")
    };
    let owner = InstanceOwner {
        node: NodeId(1),
        cluster: ClusterId(2),
    };
    body(&spec, image, &owner, driver, 8080)
}

fn made(change: impl FnOnce(&mut Component)) -> ContainerCreateBody {
    body_with("json-file", change).expect("a body")
}

#[test]
fn limits_are_given_in_the_units_of_docker_and_swap_does_not_double_them() {
    let host = made(|component| {
        component.memory_reserve = 16 << 20;
        component.memory_limit = Some(64 << 20);
        component.cpu = NonZeroU32::new(250);
    })
    .host_config
    .expect("a host config");
    assert_eq!(
        (host.memory, host.memory_swap),
        (Some(64 << 20), Some(64 << 20))
    );
    assert_eq!(
        (host.memory_reservation, host.nano_cpus),
        (Some(16 << 20), Some(250_000_000))
    );
}

#[test]
fn a_user_cannot_override_our_labels_but_chooses_the_port() {
    let port = |made: &ContainerCreateBody| {
        let env = made.env.iter().flatten();
        let ports = env.filter(|line| line.starts_with("PORT="));
        ports.cloned().collect::<Vec<_>>()
    };
    assert_eq!(port(&made(|_| {})), ["PORT=8080"]);
    let made = made(|component| {
        component.labels.insert(LABEL_NODE.into(), "other".into());
        component.labels.insert("team".into(), "blue".into());
        component.env.insert("PORT".into(), "3000".into());
        assert_eq!(super::port(component, Some(80)), 3000);
    });
    let labels = made.labels.clone().expect("labels");
    assert_eq!(
        labels.get(LABEL_NODE).map(String::as_str),
        Some("0000000000000001")
    );
    assert_eq!(labels.get("team").map(String::as_str), Some("blue"));
    assert_eq!(port(&made), ["PORT=3000"]);
}

#[test]
fn docker_log_files_are_bounded_by_default() {
    let config = |made: ContainerCreateBody| made.host_config.and_then(|host| host.log_config);
    let options = config(made(|_| {}))
        .and_then(|log| log.config)
        .expect("options");
    assert_eq!(options.get("max-size").map(String::as_str), Some("100m"));
    let own = made(|component| _ = component.log.options.insert("max-size".into(), "1g".into()));
    let options = config(own).and_then(|log| log.config).expect("options");
    assert_eq!(options.get("max-size").map(String::as_str), Some("1g"));
    let other = body_with("journald", |_| {}).expect("a body");
    assert_eq!(config(other), None);
}

#[test]
fn user_defined_network_gets_component_alias() {
    let names = |network: Option<&str>| {
        let body = made(|component| component.network = network.map(str::to_owned));
        let networks = body.networking_config?.endpoints_config?;
        networks.into_values().next()?.aliases
    };
    assert_eq!(names(Some("shop")), Some(vec!["api".to_owned()]));
    for network in [None, Some("host"), Some("bridge")] {
        assert_eq!(names(network), None, "{network:?}");
    }
}

#[test]
fn gpu_requests_and_runtime_are_passed_to_docker() {
    let gpus = serde_json::json!([{}, {"driver": "nvidia", "device_ids": ["1"]}]);
    let doc = serde_json::json!({"image": "app:1", "runtime": "nvidia", "gpus": gpus});
    let body =
        made(|component| *component = Component::parse(&component.name, &doc).expect("valid"));
    let host = body.host_config.expect("a host config");
    assert_eq!(host.runtime.as_deref(), Some("nvidia"));
    let expected = serde_json::json!([
        {"Count": -1, "Capabilities": [["gpu"]]},
        {"Driver": "nvidia", "DeviceIDs": ["1"], "Capabilities": [["gpu"]]},
    ]);
    assert_eq!(serde_json::json!(host.device_requests), expected);
}

#[test]
fn a_network_without_an_address_is_refused() {
    let error =
        body_with("", |component| component.network = Some("none".into())).expect_err("refused");
    assert!(error.reason.contains("\"none\""), "{error}");
}

fn inspected(mode: &str, networks: &[(&str, &str)]) -> ContainerInspectResponse {
    let endpoint = |ip: &str| EndpointSettings {
        ip_address: Some(ip.into()),
        ..Default::default()
    };
    let networks = networks
        .iter()
        .map(|(name, ip)| ((*name).to_owned(), endpoint(ip)))
        .collect();
    ContainerInspectResponse {
        host_config: Some(HostConfig {
            network_mode: Some(mode.into()),
            ..Default::default()
        }),
        network_settings: Some(NetworkSettings {
            networks: Some(networks),
            ..Default::default()
        }),
        ..Default::default()
    }
}

#[test]
fn container_has_only_the_addresses_of_its_networks() {
    let container = inspected("shop", &[("bridge", "172.17.0.2"), ("shop", "10.1.0.3")]);
    for (ip, expected) in [
        ("172.17.0.2", true),
        ("10.1.0.3", true),
        ("169.254.169.254", false),
    ] {
        assert_eq!(
            has_ip(&container, ip.parse().expect("an address")),
            expected,
            "{ip}"
        );
    }
}

#[test]
fn address_is_taken_from_component_network() {
    let at =
        |mode: &str, networks: &[(&str, &str)]| address(&inspected(mode, networks), 80).to_string();
    assert_eq!(at("default", &[("bridge", "172.17.0.2")]), "172.17.0.2:80");
    assert_eq!(
        at("shop", &[("bridge", "172.17.0.2"), ("shop", "10.1.0.3")]),
        "10.1.0.3:80"
    );
    assert_eq!(at("5f2e", &[("shop", "10.1.0.3")]), "10.1.0.3:80");
    assert_eq!(at("host", &[]), "127.0.0.1:80");
    assert_eq!(at("default", &[("bridge", "")]), "255.255.255.255:1");
}
