//! Gives a project's direct services their fixed addresses, and containers their names.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use maelstrom_admin::api::ApiError;
use maelstrom_base::id::{ComponentName, ProjectName};
use maelstrom_model::Component;
use maelstrom_model::component::{Endpoint, HOST_NUMBERS, Kind, UpdateOrder, merge};
use maelstrom_registry::rows::projects::ReleaseOwner;
use maelstrom_registry::rows::releases::ProjectState;
use serde_json::json;

use super::ReleasePlanner;

type HostNumbers = BTreeMap<ComponentName, u32>;

impl ReleasePlanner<'_> {
    /// Gives a fixed address to each direct service, except to one that can roll without downtime:
    /// it is routed, and nothing keeps two instances from running at once.
    pub(crate) fn assign_addresses(
        &self,
        project: &ProjectName,
        target: &mut ProjectState,
    ) -> Result<(), ApiError> {
        let routes = target
            .sources
            .values()
            .filter(|doc| doc.get("http").or_else(|| doc.get("tcp")).is_some());
        let routed: BTreeSet<_> = routes.filter_map(|doc| doc["component"].as_str()).collect();

        let mut fixed = Vec::new();
        for (name, wanted) in &mut target.components {
            merge(&mut wanted.doc, &json!({"host_number": null}));
            let Ok(new) = Component::parse_stored(name, &wanted.doc, &[]) else {
                continue;
            };
            let endpoints = new.endpoints();
            let rolls = routed.contains(name.as_str())
                && new.update_order == UpdateOrder::StartFirst
                && endpoints
                    .iter()
                    .flat_map(Endpoint::static_addresses)
                    .count()
                    == 0;
            if new.locality().is_direct() && new.kind != Kind::Job && !rolls {
                fixed.push((name.clone(), endpoints));
            }
        }

        // A rollback brings back a removed service while its successors still run.
        let taken = self.catalog.read().host_numbers(project);
        let numbers = host_numbers(fixed, &taken)?;
        for (name, wanted) in &mut target.components {
            merge(&mut wanted.doc, &json!({"host_number": numbers.get(name)}));
        }
        Ok(())
    }

    /// Drops each `container_name` that another project has, and returns warnings about them. If
    /// Docker decided, a staging database could get the name that production's backup script uses.
    pub(crate) fn assign_container_names(
        &self,
        owner: &ReleaseOwner,
        target: &mut ProjectState,
    ) -> Vec<String> {
        let own = self.deployed(owner, target).components;
        let definitions = self.catalog.read();
        let mut warnings = Vec::new();
        for (name, wanted) in &mut target.components {
            let Some(container) = wanted.doc["container_name"].as_str() else {
                continue;
            };
            if target.preview.is_none() && definitions.previews.of(name).is_none() {
                let mut holders = definitions.components().map(|entry| &entry.value);
                let is_taken = holders.any(|other| {
                    other.fixed_container_name() == Some(container)
                        && !own.contains_key(&other.name)
                });
                if !is_taken {
                    continue;
                }
                warnings.push(format!(
                    "{name} does not get the container_name {container}, which another project has"
                ));
            }
            merge(&mut wanted.doc, &json!({"container_name": null}));
        }
        warnings
    }
}

/// Numbers services so that no two have the same address. A service keeps the number that it has
/// `taken`, if it can.
fn host_numbers(
    mut services: Vec<(ComponentName, Vec<Endpoint>)>,
    taken: &HostNumbers,
) -> Result<HostNumbers, ApiError> {
    let limit = HOST_NUMBERS.count();
    if services.len() > limit {
        let message = format!(
            "the project has {} direct services with a fixed address, and the limit is {limit}",
            services.len()
        );
        return Err(ApiError::invalid(message).hint("split the project"));
    }

    let mut reserved = BTreeSet::new();
    for (name, endpoints) in &services {
        let subnets = endpoints.iter().flat_map(|it| &it.network.subnets);
        reserved.extend(subnets.filter_map(|it| it.gateway.or_else(|| it.subnet.hosts().next())));
        for address in endpoints.iter().flat_map(Endpoint::static_addresses) {
            if !reserved.insert(address) {
                return Err(ApiError::invalid(format!(
                    "component {name}: address {address} is already used by another service or the gateway"
                )));
            }
        }
    }

    let fits = |endpoints: &[Endpoint], number: u32| {
        let numbered = endpoints.iter().filter(|it| it.ipv4_address.is_none());
        let mut subnets = numbered.filter_map(|it| it.network.ipv4_subnet());
        subnets.all(|subnet| {
            let address = IpAddr::V4((subnet.network().to_bits() | number).into());
            number <= subnet.hostmask().to_bits() / 2 && !reserved.contains(&address)
        })
    };

    // The services on small subnets have the least choice.
    services.sort_by_cached_key(|(_, all)| HOST_NUMBERS.filter(|it| fits(all, *it)).count());
    let mut numbers = HostNumbers::new();
    for (name, endpoints) in services {
        let unused = HOST_NUMBERS.filter(|number| taken.values().all(|used| used != number));
        let mut candidates = taken.get(&name).copied().into_iter().chain(unused);
        let free = candidates
            .find(|number| fits(&endpoints, *number) && numbers.values().all(|it| it != number));
        let number = free.ok_or_else(|| {
            ApiError::invalid(format!("no fixed address is left for component {name}")).hint(
                "fixed addresses are the first 126 in the lower half of a subnet; enlarge the subnet, set `ipv4_address`, or split the project",
            )
        })?;
        numbers.insert(name, number);
    }
    Ok(numbers)
}

#[cfg(test)]
mod tests {
    use maelstrom_base::rng::Rng;

    use super::*;

    fn service(index: u64, prefix: u64, last_byte: Option<u64>) -> (ComponentName, Vec<Endpoint>) {
        let name = format!("shop-s{index}").parse().expect("a name");
        let doc = json!({
            "image": "app", "min": 1, "max": 1, "project": "shop", "direct": true,
            "network_aliases": ["a@own", "a@default"],
            "network_options": [{
                "name": "own",
                "subnets": [{"subnet": format!("10.5.0.0/{prefix}"), "gateway": "10.5.0.3"}],
                "ipv4_address": last_byte.map(|byte| format!("10.5.0.{byte}")),
            }],
        });
        let endpoints = Component::parse(&name, &doc).expect("valid").endpoints();
        (name, endpoints)
    }

    #[test]
    fn too_many_services_are_refused_with_the_limit() {
        let number = |count| {
            let services = (0..count).map(|at| {
                let name = format!("shop-s{at}").parse().expect("a name");
                (name, Vec::new())
            });
            host_numbers(services.collect(), &HostNumbers::new())
        };
        assert!(number(126).is_ok());
        let message = number(127).expect_err("too many").message;
        assert!(message.ends_with("the limit is 126"), "{message}");
    }

    #[test]
    fn addresses_are_distinct_and_stable_through_random_edits() {
        for seed in 0..200 {
            let mut rng = Rng::from_seed(seed);
            let mut taken = HostNumbers::new();
            for _ in 0..4 {
                let prefix = [16, 24, 26][rng.below(3) as usize];
                let offset = rng.below(4);
                let services: Vec<_> = (0..=rng.below(6))
                    .map(|at| service(at, prefix, (rng.below(2) == 0).then_some(4 + offset + at)))
                    .collect();
                let numbers = host_numbers(services.clone(), &taken).expect("enough addresses");
                let mut seen = BTreeSet::from([[10, 5, 0, 3].into()]);
                for (name, endpoints) in &services {
                    for endpoint in endpoints {
                        let address = endpoint.fixed_address(numbers[name] as u8);
                        assert!(seen.insert(address), "seed {seed}: {address} twice");
                    }
                }
                taken.extend(numbers.clone());
                assert_eq!(host_numbers(services, &taken).ok(), Some(numbers));
            }
        }
    }

    #[test]
    fn a_duplicate_address_and_a_full_subnet_are_refused() {
        for (prefix, last_byte, problem) in [(24, Some(9), "10.5.0.9"), (29, None, "is left")] {
            let services = [0, 1].map(|index| service(index, prefix, last_byte));
            let error = host_numbers(services.into(), &HostNumbers::new()).expect_err("refused");
            assert!(error.message.contains(problem), "{}", error.message);
        }
    }
}
