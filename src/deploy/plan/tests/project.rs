//! Random projects and edits.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU16;

use maelstrom_base::rng::Rng;
use maelstrom_model::component::MTU_OPTION;
use maelstrom_model::{Component, Source};
use serde_json::json;

use crate::plan::{Condition, Dependency, Facts, Request, Service, Services, plan};

/// The image that no node can pull.
pub(super) const MISSING_IMAGE: &str = "app:typo";

/// The environment variable with which a service or job exits after its start.
pub(super) const CRASH: &str = "CRASH";

/// The environment variable that holds the only port on which a service listens.
pub(super) const LISTENS: &str = "LISTENS";

/// One service of a Compose file.
#[derive(Debug, Clone, Default)]
struct Entry {
    /// Distinguishes the service from all others that the project has had, and gives it its address.
    id: u64,
    image: String,
    version: u64,
    crashes: bool,
    is_job: bool,
    is_replicated: bool,
    /// An earlier name that the service still answers to.
    alias: Option<String>,
    volumes: BTreeSet<u64>,
    port: Option<u64>,
    /// Added to 9000, the port on which it listens.
    listens: u64,
    /// The numbers of the hostnames that lead to it.
    urls: BTreeSet<u64>,
    /// Whether its routes name a port on which it does not listen.
    is_misrouted: bool,
    /// The last byte of its static address on the network that has a subnet.
    address: Option<u64>,
    has_container_name: bool,
    networks: BTreeSet<u64>,
    /// The dependencies by position in the file. They are all earlier, so there is no cycle.
    depends_on: BTreeMap<usize, Dependency>,
}

impl Entry {
    fn name(&self) -> String {
        format!("shop-s{}", self.id)
    }

    fn names(&self) -> impl Iterator<Item = String> {
        [self.name()].into_iter().chain(self.alias.clone())
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct File {
    entries: Vec<Option<Entry>>,
    last_id: u64,
    /// The network that has the subnet, and its MTU.
    subnet: Option<(u64, u64)>,
}

fn toggle(set: &mut BTreeSet<u64>, item: u64) {
    if !set.remove(&item) {
        set.insert(item);
    }
}

impl File {
    /// A project that works.
    pub(super) fn random(rng: &mut Rng) -> Self {
        let mut file = Self::default();
        file.entries.resize(5, None);
        file.add(0, rng);
        for _ in 0..16 {
            file.edit(rng);
        }
        file
    }

    /// Names are random, so that their order says nothing about dependencies.
    fn next_id(&mut self, rng: &mut Rng) -> u64 {
        self.last_id += 1;
        self.last_id + 40 * rng.below(3)
    }

    fn add(&mut self, at: usize, rng: &mut Rng) {
        self.entries[at] = Some(Entry {
            id: self.next_id(rng),
            image: "app:1".to_owned(),
            is_job: rng.below(5) == 0,
            volumes: (0..rng.below(2)).map(|_| rng.below(3)).collect(),
            networks: [0].into(),
            ..Entry::default()
        });
    }

    pub(super) fn edit(&mut self, rng: &mut Rng) {
        let at = rng.below(self.entries.len() as u64) as usize;
        let Some(mut entry) = self.entries[at].take() else {
            return self.add(at, rng);
        };
        match rng.below(22) {
            0 if at > 0 => return,
            1 | 2 => {
                entry.alias = (rng.below(2) == 0).then(|| entry.name());
                entry.id = self.next_id(rng);
            }
            3 | 4 => {
                let volume = rng.below(3);
                toggle(&mut entry.volumes, volume);
                // Usually the volume moves, instead of being shared.
                for other in self
                    .entries
                    .iter_mut()
                    .flatten()
                    .filter(|_| rng.below(3) > 0)
                {
                    other.volumes.remove(&volume);
                }
            }
            5 if !entry.is_job && !entry.is_replicated => {
                let port = Some(8000 + rng.below(2));
                let mut others = self.entries.iter_mut().flatten();
                if let Some(other) = others.find(|other| other.port == port) {
                    other.port = entry.port;
                }
                entry.port = port;
            }
            6 => {
                entry.networks =
                    [[0].into(), [1].into(), BTreeSet::from([0, 1])][rng.below(3) as usize].clone()
            }
            7 | 8 if at > 0 => {
                let dependency = Dependency {
                    condition: [Condition::Started, Condition::Ready][rng.below(2) as usize],
                    restart: rng.below(3) == 0,
                    optional: false,
                };
                entry
                    .depends_on
                    .insert(rng.below(at as u64) as usize, dependency);
            }
            9 if !entry.is_job && entry.port.is_none() => entry.is_replicated ^= true,
            10 | 14 | 15 => entry.image = format!("app:{}", rng.below(1000)),
            11 => self.subnet = (rng.below(4) > 0).then(|| (rng.below(2), 1400 + rng.below(2))),
            12 if !entry.is_job => {
                let address = Some(200 + rng.below(2));
                let mut others = self.entries.iter_mut().flatten();
                if let Some(other) = others.find(|other| other.address == address) {
                    other.address = entry.address;
                }
                entry.address = address;
            }
            13 if !entry.is_job => {
                for other in self.entries.iter_mut().flatten() {
                    other.has_container_name = false;
                }
                entry.has_container_name = true;
            }
            17..=19 if !entry.is_job => {
                let url = rng.below(2);
                for other in self.entries.iter_mut().flatten() {
                    other.urls.remove(&url);
                }
                entry.urls.insert(url);
            }
            20 | 21 => entry.listens += 1,
            _ => entry.version += 1,
        }
        self.entries[at] = Some(entry);
    }

    /// Mistypes the image or the routes of one service, or makes it crash.
    pub(super) fn sabotage(&mut self, rng: &mut Rng) {
        let mut entries: Vec<_> = self.entries.iter_mut().flatten().collect();
        let at = rng.below(entries.len() as u64) as usize;
        match rng.below(3) {
            _ if !entries[at].urls.is_empty() && rng.below(2) == 0 => {
                entries[at].is_misrouted = true
            }
            0 => entries[at].image = MISSING_IMAGE.to_owned(),
            _ => entries[at].crashes = true,
        }
    }

    /// Translates the file as `maelctl` and the daemon would.
    pub(super) fn services(&self) -> Services {
        let all = self.entries.iter().flatten();
        all.map(|entry| {
            let service = self.service(entry);
            (service.component.name.clone(), service)
        })
        .collect()
    }

    pub(super) fn routes(&self) -> Vec<Source> {
        let entries = self.entries.iter().flatten();
        let routes = entries.flat_map(|entry| entry.urls.iter().map(move |url| (entry, url)));
        let routes = routes.map(|(entry, url)| {
            let port = 9000 + entry.listens + 100 * u64::from(entry.is_misrouted);
            let http = json!({"host": format!("url{url}.test"), "port": port});
            let name = format!("{}-{url}", entry.name()).parse().expect("a name");
            let doc = json!({"component": entry.name(), "http": http});
            Source::parse(&name, &doc).expect("a valid route")
        });
        routes.collect()
    }

    fn service(&self, entry: &Entry) -> Service {
        let neighbors = self
            .entries
            .iter()
            .flatten()
            .filter(|other| !other.networks.is_disjoint(&entry.networks));
        let peers = neighbors
            .flat_map(|other| other.names().map(|name| format!("{name}={}", other.name())));
        let aliases = entry.networks.iter().flat_map(|network| {
            entry
                .names()
                .map(move |name| format!("{name}@net{network}"))
        });
        let volumes = entry.volumes.iter().map(|id| format!("data{id}:/data{id}"));
        let replicas = 1 + u32::from(entry.is_replicated);
        let mut doc = json!({
            "image": entry.image,
            "kind": if entry.is_job { "job" } else { "worker" },
            "env": {"VERSION": entry.version.to_string(), CRASH: entry.crashes.to_string(),
                LISTENS: (9000 + entry.listens).to_string()},
            "max": replicas,
            "project": "shop", "direct": true,
            "peers": peers.collect::<Vec<_>>(),
            "network_aliases": aliases.collect::<Vec<_>>(),
            "volumes": volumes.collect::<Vec<_>>(),
        });
        if let Some((network, mtu)) = self.subnet.filter(|it| entry.networks.contains(&it.0)) {
            doc["network_options"] = json!([{
                "name": format!("net{network}"),
                "options": {MTU_OPTION: mtu},
                "subnets": [{"subnet": "10.5.0.0/24"}],
                "ipv4_address": entry.address.map(|byte| format!("10.5.0.{byte}")),
            }]);
        }
        doc["container_name"] = json!(entry.has_container_name.then_some("database"));
        if !entry.is_job {
            doc["min"] = replicas.into();
            doc["host_number"] = (entry.id + 2).into();
            doc["publish"] = entry.port.iter().map(|port| format!("{port}:80")).collect();
        }
        let depends_on = entry.depends_on.iter().filter_map(|(at, dependency)| {
            let name = self.entries[*at].as_ref()?.name();
            Some((name.parse().expect("a name"), *dependency))
        });
        let name = entry.name().parse().expect("a name");
        let mut component = Component::parse(&name, &doc).expect("a valid definition");
        // The model's workers stand for services too.
        component
            .expose
            .extend(NonZeroU16::new(9000 + entry.listens as u16));
        Service {
            component,
            depends_on: depends_on.collect(),
            runs: entry.is_job,
            settings: 0,
        }
    }
}

#[test]
fn scaling_a_service_restarts_its_possible_callers_but_no_database() {
    let entry = |id, image: &str| Entry {
        id,
        image: image.to_owned(),
        networks: [0].into(),
        ..Entry::default()
    };
    let mut file = File {
        entries: vec![
            Some(entry(1, "app:1")),
            Some(entry(2, "postgres:17")),
            Some(entry(3, "app:1")),
        ],
        ..File::default()
    };
    let facts = Facts {
        deployed: file.services(),
        ..Facts::default()
    };

    file.entries[2].as_mut().expect("a service").is_replicated = true;
    let request = Request {
        services: file.services(),
        ..Request::default()
    };
    let restarts = plan(&facts, &request).expect("a plan").restarts;

    let names: Vec<_> = restarts.keys().map(|name| name.as_str()).collect();
    assert_eq!(names, ["shop-s1"]);
}
