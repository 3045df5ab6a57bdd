//! Service mesh names of an instance. Each name maps to its own loopback address, on which the node
//! accepts connections.
//!
//! [`MeshNames`] is stored with the instance's files so that it survives a daemon restart. The
//! supervisor keeps the listening sockets open, and the daemon serves them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::{fs, io};

use maelstrom_base::hash::hash64;
use maelstrom_base::id::{ComponentName, ProjectName};
use maelstrom_model::address::CALL_PORT;
use maelstrom_model::component::{Component, Kind, Locality, ServiceDependency, Workload};
use maelstrom_supervisor::dns::{DnsTable, TABLE_FILE};
use maelstrom_sys::atomic_file::{self, Durability};
use serde::{Deserialize, Serialize};

use super::InstanceSpec;

/// Range of service addresses in containers with a private network namespace. The first 256 are for
/// `uses`, and the rest for [`dynamic_address`].
pub const CONTAINER_RANGE: &str = "127.128.0.0/10";

/// The socket to which a NAT rule redirects all of [`CONTAINER_RANGE`].
pub const REDIRECT_TARGET: SocketAddrV4 =
    SocketAddrV4::new(Ipv4Addr::new(127, 128, 0, 255), CALL_PORT);

/// The address of the Invoke API in such a container. It has its own socket.
const CONTAINER_INVOKE_API: Ipv4Addr = Ipv4Addr::new(127, 1, 0, 254);

/// The default Docker network, which all projects share.
pub(super) const SHARED_NETWORK: &str = "maelstrom";

/// Its counterpart without outbound connectivity.
pub(super) const INTERNAL_NETWORK: &str = "maelstrom-internal";

/// The environment variable from which the AWS SDKs read the Invoke API endpoint.
const LAMBDA_VARIABLE: &str = "AWS_ENDPOINT_URL_LAMBDA";

/// The file with the [`MeshNames`] of an instance.
const NAMES_FILE: &str = "names.json";

/// The name of a process instance's hosts file.
pub(super) const HOSTS: &str = "hosts";

/// Service mesh configuration of one instance.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MeshNames {
    /// The names from `uses`. They are also in the hosts file, so they work without NAT rules.
    pub callees: Vec<Callee>,
    /// The component's `peers` when the instance started.
    pub peers: BTreeMap<String, ComponentName>,
    /// The project of a direct service.
    pub project: Option<ProjectName>,
    /// The first address of each project network that the instance is on, by network name.
    pub subnets: BTreeMap<String, Ipv4Addr>,
    /// The hostname to restore, if Docker was given only its first label.
    pub hostname: Option<String>,
    /// The address at which a function reaches the Invoke API.
    pub invoke_api: Option<Ipv4Addr>,
    /// Whether this is a one-off container, for which its service's names mean the running instances.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_temporary: bool,
    /// Whether the instance uses host networking.
    pub is_on_host: bool,
    /// The ports on which the instance is known to listen itself.
    pub own_ports: BTreeSet<u16>,
}

/// A mesh name and the component it resolves to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Callee {
    pub name: String,
    pub component: ComponentName,
    pub address: Ipv4Addr,
    /// Ports referenced as `name:port` in the instance's `uses`, environment variables or command.
    pub ports: BTreeSet<u16>,
}

/// Whether this is a service mesh address rather than an application listener.
pub fn is_mesh_address(address: &SocketAddr) -> bool {
    matches!(address, SocketAddr::V4(v4) if matches!(v4.ip().octets(), [127, 1..=255, _, _]))
}

/// Allocates the address of a peer or replica. Hashing gives a replica the same address in every
/// container, barring collisions, and makes reuse unlikely.
pub fn dynamic_address(name: &str, taken: &mut BTreeSet<Ipv4Addr>) -> Ipv4Addr {
    let mut hash = hash64(name.as_bytes());
    loop {
        let [a, b, c, ..] = hash.to_le_bytes();
        let address = Ipv4Addr::new(127, 129 + a % 63, b, 1 + c % 254);
        if taken.insert(address) {
            return address;
        }
        hash = hash.wrapping_add(1);
    }
}

/// Replaces the DNS table in an instance's directory.
///
/// # Errors
/// The instance has exited, or the file system is full.
pub fn write_dns_table(dir: &Path, table: &DnsTable) -> io::Result<()> {
    let path = dir.join(TABLE_FILE);
    let bytes = serde_json::to_vec(table)?;
    let file = atomic_file::stage(&path)?;
    file.as_file().write_all(&bytes)?;
    // The container may run as any user.
    file.as_file()
        .set_permissions(fs::Permissions::from_mode(0o644))?;
    atomic_file::commit(file, &path, Durability::Buffered)
}

/// The hostname of a container on the shared network, if it has a domain. Docker must not be given
/// it: its resolver would shadow that public name for all projects.
pub(super) fn qualified_hostname(component: &Component) -> Option<&str> {
    let Workload::Image(image) = &component.workload else {
        return None;
    };
    let hostname = image.container.hostname.as_deref();
    // In the node's UTS namespace, restoring the hostname would rename the node.
    if image.container.uts.is_some() {
        return None;
    }
    hostname.filter(|name| name.contains('.') && is_on_shared_network(component))
}

fn is_on_shared_network(component: &Component) -> bool {
    component.network.is_none() && component.project_networks().is_empty()
}

impl MeshNames {
    /// Whether the daemon must set up names before the application starts.
    pub fn has_names(&self) -> bool {
        !self.callees.is_empty() || !self.peers.is_empty() || self.hostname.is_some()
    }

    /// Deterministically computes an instance's mesh names. `None` if it calls nothing.
    pub(super) fn of(spec: &InstanceSpec) -> Option<Self> {
        let component = &*spec.component;
        let variables = spec.variables();
        let is_on_host = component.uses_host_network();
        let address = |number: usize| {
            if is_on_host {
                let hash = hash64(format!("{} {number}", spec.id).as_bytes());
                let [a, b, c, ..] = hash.to_le_bytes();
                Ipv4Addr::new(127, 2 + a % 253, b, c)
            } else {
                Ipv4Addr::new(127, 128, 0, u8::try_from(number).unwrap_or(u8::MAX))
            }
        };

        let words = match &component.workload {
            Workload::Image(image) => [&image.entrypoint[..], &image.command].concat(),
            Workload::Command(command) => command.argv.clone(),
        };
        let texts = || {
            variables
                .values()
                .copied()
                .chain(words.iter().map(String::as_str))
        };

        let others = component
            .uses
            .iter()
            .filter(|dependency| dependency.component != component.name);
        let callees = others.zip(1..).map(|(dependency, number)| Callee {
            name: dependency.name.clone(),
            component: dependency.component.clone(),
            address: address(number),
            ports: dependency
                .ports
                .iter()
                .map(|port| port.get())
                .chain(texts().flat_map(|text| dependency.ports_in(text)))
                .collect(),
        });

        let invokes = component.kind == Kind::Function && !variables.contains_key(LAMBDA_VARIABLE);
        let names = Self {
            callees: callees.collect(),
            peers: component.peer_names(),
            project: match component.locality() {
                Locality::Direct(project) => Some(project.clone()),
                Locality::Mesh | Locality::ColocatedMesh(_) => None,
            },
            subnets: BTreeMap::new(),
            hostname: qualified_hostname(component).map(str::to_owned),
            invoke_api: invokes.then(|| {
                if is_on_host {
                    address(254)
                } else {
                    CONTAINER_INVOKE_API
                }
            }),
            is_temporary: spec.is_temporary(),
            is_on_host,
            own_ports: component.declared_ports().collect(),
        };
        (invokes || names.has_names() || !component.uses.is_empty()).then_some(names)
    }

    /// Iterates over the instance's dependencies and their mesh addresses. A dependency on the
    /// instance's own component resolves to localhost.
    pub(super) fn hosts<'a>(
        &'a self,
        spec: &'a InstanceSpec,
    ) -> impl Iterator<Item = (&'a ServiceDependency, Ipv4Addr)> {
        spec.component.uses.iter().map(|dependency| {
            let callee = self
                .callees
                .iter()
                .find(|callee| callee.name == dependency.name);
            (
                dependency,
                callee.map_or(Ipv4Addr::LOCALHOST, |callee| callee.address),
            )
        })
    }

    /// Returns service discovery variables not already set by the user. `own_port` is the
    /// instance's port. Containers with private networking rely on the hosts file instead, since
    /// images give variables like `REDIS_PORT` their own meaning.
    pub(super) fn variables(&self, spec: &InstanceSpec, own_port: u16) -> Vec<(String, String)> {
        let mut all = Vec::new();
        if self.is_on_host {
            for (dependency, address) in self.hosts(spec) {
                let port = match address {
                    Ipv4Addr::LOCALHOST => own_port,
                    _ => CALL_PORT,
                };
                let prefix = dependency.variable_prefix();
                let host = format!("{prefix}_HOST");
                let set = spec.variables();

                // Set the `_PORT` variable only if the user has not pointed `_HOST` elsewhere,
                // where the mesh port would be wrong.
                if set.get(&*host).is_none_or(|host| *host == dependency.name) {
                    all.push((format!("{prefix}_PORT"), port.to_string()));
                }
                all.push((host, address.to_string()));
            }
        }

        let url = |address| format!("http://{address}:{CALL_PORT}");
        all.extend(
            self.invoke_api
                .map(|at| (LAMBDA_VARIABLE.to_owned(), url(at))),
        );

        let set = spec.variables();
        all.retain(|(name, _)| !set.contains_key(&**name) && !name.starts_with("MAELSTROM_"));
        all
    }

    /// Writes `names.json` and a process's hosts file or a container's empty DNS table.
    ///
    /// # Errors
    /// The file system is full, or a mesh address collides with another instance's. The next start
    /// picks new addresses.
    pub(super) fn write(&self, spec: &InstanceSpec, dir: &Path) -> io::Result<()> {
        if self.is_on_host {
            let addresses = self.callees.iter().map(|callee| callee.address);
            for address in addresses.chain(self.invoke_api) {
                TcpListener::bind((address, CALL_PORT)).map_err(|error| {
                    let text =
                        format!("the service mesh cannot bind {address}:{CALL_PORT}: {error}");
                    io::Error::new(error.kind(), text)
                })?;
            }
        }

        if matches!(spec.component.workload, Workload::Command(_)) {
            let mut hosts = String::new();
            for (dependency, address) in self.hosts(spec) {
                _ = writeln!(hosts, "{address} {}", dependency.name);
            }

            // Strip mesh names from the host's entries, since some resolvers return the addresses
            // of all matching lines.
            let is_ours = |word: &str| {
                spec.component
                    .uses
                    .iter()
                    .any(|dependency| dependency.name == word)
            };
            for line in fs::read_to_string("/etc/hosts").unwrap_or_default().lines() {
                let words = line.split_whitespace().filter(|word| !is_ours(word));
                _ = writeln!(hosts, "{}", words.collect::<Vec<_>>().join(" "));
            }

            fs::write(dir.join(HOSTS), hosts)?;
            let readable = fs::Permissions::from_mode(0o644);
            fs::set_permissions(dir.join(HOSTS), readable)?;
        }

        if self.has_names() && !self.is_on_host {
            let is_shared = is_on_shared_network(&spec.component);
            let network = match &spec.component.workload {
                Workload::Image(image) if image.container.internal => INTERNAL_NETWORK,
                Workload::Image(_) | Workload::Command(_) => SHARED_NETWORK,
            };
            let table = DnsTable {
                shared_network: is_shared.then(|| network.to_owned()),
                ..DnsTable::default()
            };
            write_dns_table(dir, &table)?;
        }

        // Write last and atomically: the daemon serves any directory containing this record.
        let bytes = serde_json::to_vec(self)?;
        atomic_file::write(&dir.join(NAMES_FILE), &bytes, Durability::Buffered)
    }

    /// Reads the record from an instance's directory. `None` if the instance has exited.
    pub fn read(dir: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(dir.join(NAMES_FILE)).ok()?).ok()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use maelstrom_model::Component;
    use serde_json::json;

    use super::*;

    fn variables(doc: &serde_json::Value) -> Vec<String> {
        let mut spec = InstanceSpec::example("a");
        let component = Component::parse(&spec.component.name, doc).expect("a component");
        spec.component = Arc::new(component);
        let names = MeshNames::of(&spec).expect("names");
        let all = names.variables(&spec, 1).into_iter();
        all.map(|(name, _)| name).collect()
    }

    #[test]
    fn a_program_gets_the_variables_that_its_user_has_not_set() {
        let with = |env| variables(&json!({"command": "x", "uses": ["my-db"], "env": env}));
        assert_eq!(with(json!({})), ["MY_DB_PORT", "MY_DB_HOST"]);
        assert_eq!(with(json!({"MY_DB_PORT": "1"})), ["MY_DB_HOST"]);
        assert_eq!(with(json!({"MY_DB_HOST": "my-db"})), ["MY_DB_PORT"]);
        assert_eq!(with(json!({"MY_DB_HOST": "db.example"})), [""; 0]);
        assert_eq!(variables(&json!({"image": "x", "uses": ["db"]})), [""; 0]);
    }
}
