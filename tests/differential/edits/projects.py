"""Random projects, and random edits of them. A seed determines the whole sequence."""

import copy
import json
import random
from dataclasses import dataclass, field, replace

IMAGE = "parity:1"
# The port that Maelstrom tries first. Detecting another one would add three seconds to each start.
PORT = 8080
PROJECT_LABEL, SERVICE_LABEL = "edits.project", "edits.service"

# Few names, so that a sequence often reuses one that it gave up.
SERVICES = ["ant", "bee", "cow", "dog", "eel", "fox"]
VOLUMES = ["red", "green", "blue"]
NETWORKS = ["default", "front", "back"]
PORTS_PER_PROJECT = 4

# It takes a moment to stop, so that a successor which does not wait for it overlaps with it.
SERVER = f"trap 'sleep 0.3; exit 0' INT; serve {PORT} & wait"
# A check is a process, so a healthy container is checked rarely.
WORKING_CHECK = {"test": ["CMD", "true"], "interval": "30s", "start_period": "30s", "start_interval": "1s"}
CHECK_OF_FAULT = {
    "missing check": {"test": ["CMD", "no-such-program"], "interval": "1s", "retries": 2},
    "failing check": {"test": ["CMD", "false"], "interval": "1s", "retries": 2},
    # Without a check, `up --wait` succeeds if it happens to look between two crashes.
    "crash": {"test": ["CMD", "wget", "-qO-", f"http://127.0.0.1:{PORT}"], "interval": "1s", "retries": 2},
}


def is_private(port):
    """One port of each project is published only on the loopback address."""
    return port % PORTS_PER_PROJECT == 0


@dataclass
class Service:
    # Only `change_variable` changes the version. If other edits did, a tool could overlook them and still pass.
    version: int = 1
    replicas: int = 1
    volumes: dict = field(default_factory=dict)  # From the volume's name to its path.
    networks: list = field(default_factory=lambda: ["default"])
    aliases: list = field(default_factory=list)
    ports: list = field(default_factory=list)
    depends_on: dict = field(default_factory=dict)
    # The last byte of its static address on the network that has the project's subnet.
    address: int = 0
    container_name: str = ""
    fault: str = ""

    def published_ports(self):
        return self.ports if self.replicas == 1 else []


@dataclass
class Project:
    name: str
    port_range: range
    # A service depends only on earlier ones, which rules out cycles.
    services: dict = field(default_factory=dict)
    mtus: dict = field(default_factory=dict)  # By network.
    subnet_of: str = ""  # The network that has the project's subnet.
    has_ipv6: bool = False  # Whether that network also has an IPv6 subnet.
    edits: list = field(default_factory=list)  # What led from the previous file to this one.

    def successor(self):
        return replace(copy.deepcopy(self), edits=[])

    def prefixes(self):
        """The start of the addresses in its IPv4 and IPv6 subnets, distinct for projects that run at the same time."""
        number = self.port_range.start // PORTS_PER_PROJECT % 250
        return f"10.77.{number}.", f"fd00:77:{number + 1}::"

    def static_addresses(self, service):
        if not (service.address and service.replicas == 1 and self.subnet_of in service.networks):
            return {}
        keys = ["ipv4_address", "ipv6_address"][: 1 + self.has_ipv6]
        return {key: f"{prefix}{service.address}" for key, prefix in zip(keys, self.prefixes())}

    def network(self, name):
        keys = {}
        if name in self.mtus:
            keys["driver_opts"] = {"com.docker.network.driver.mtu": self.mtus[name]}
        if name == self.subnet_of:
            ipv4, ipv6 = self.prefixes()
            keys["ipam"] = {"config": [{"subnet": f"{ipv4}0/24"}, {"subnet": f"{ipv6}/64"}][: 1 + self.has_ipv6]}
            keys["enable_ipv6"] = self.has_ipv6
        return keys

    def endpoint(self, service, network):
        aliases = {"aliases": service.aliases} if service.aliases else {}
        return aliases | (self.static_addresses(service) if network == self.subnet_of else {})

    def faults(self):
        return {service.fault for service in self.services.values()} - {""}

    def names(self):
        return {alias for name, service in self.services.items() for alias in [name, *service.aliases]}

    def all(self, attribute):
        """The volumes, networks or ports of all services."""
        return sorted({item for service in self.services.values() for item in getattr(service, attribute)})

    def is_awaited(self, name):
        conditions = (service.depends_on.get(name, {}).get("condition") for service in self.services.values())
        return "service_healthy" in conditions

    def text(self, ports_of_replicas=True):
        """The Compose file, with one line for each key of a service."""
        lines = [f"name: {self.name}", "services:"]
        for name in self.services:
            lines.append(f"  {name}:")
            keys = self.definition(name, ports_of_replicas).items()
            lines += [f"    {key}: {json.dumps(value)}" for key, value in keys if value]
        lines.append(f"volumes: {json.dumps({name: {} for name in self.all('volumes')})}")
        lines.append(f"networks: {json.dumps({name: self.network(name) for name in self.all('networks')})}")
        return "\n".join(lines) + "\n"

    def definition(self, name, ports_of_replicas):
        service = self.services[name]
        ports = service.ports if ports_of_replicas else service.published_ports()
        check = WORKING_CHECK if self.is_awaited(name) else None
        return {
            "image": f"{IMAGE}-typo" if service.fault == "missing image" else IMAGE,
            "command": ["sh", "-c", "exit 3" if service.fault == "crash" else SERVER],
            "init": True,
            "restart": "always",
            "stop_signal": "SIGINT",
            "stop_grace_period": "2s",
            "expose": [PORT],
            "environment": {"TEXT": f"{name}-v{service.version}"},
            "labels": {PROJECT_LABEL: self.name, SERVICE_LABEL: name},
            "deploy": {"replicas": service.replicas} if service.replicas > 1 else None,
            "volumes": [f"{volume}:{path}" for volume, path in service.volumes.items()],
            "networks": {network: self.endpoint(service, network) for network in service.networks},
            "container_name": service.replicas == 1 and service.container_name,
            "ports": [f"{'127.0.0.1:' * is_private(port)}{port}:{PORT}" for port in ports],
            "depends_on": service.depends_on,
            "healthcheck": CHECK_OF_FAULT.get(service.fault, check),
        }


class Inapplicable(Exception):
    """The project offers nothing for this edit, which has not changed it."""


class Editor:
    """Each edit changes the project and returns its description."""

    def __init__(self, rng, project):
        self.rng, self.project, self.services = rng, project, project.services

    def apply_one_of(self, edits):
        while True:
            try:
                self.project.edits.append(self.rng.choice(edits)(self))
                return
            except Inapplicable:
                continue

    def pick(self, candidates, without=()):
        candidates = [candidate for candidate in candidates if candidate not in without]
        if not candidates:
            raise Inapplicable
        return self.rng.choice(candidates)

    def pick_service(self, suits=lambda service: True, without=()):
        name = self.pick([name for name, service in self.services.items() if suits(service)], without)
        return name, self.services[name]

    def add_service(self):
        if len(self.services) == 4:
            raise Inapplicable
        name = self.pick(SERVICES, without=self.project.names())
        self.services[name] = Service(networks=[self.pick(self.project.all("networks") or ["default"])])
        return f"add {name}"

    def remove_service(self):
        if len(self.services) == 2:
            raise Inapplicable
        name, _ = self.pick_service()
        del self.services[name]
        for service in self.services.values():
            service.depends_on.pop(name, None)
        return f"remove {name}"

    def rename_service(self):
        old, renamed = self.pick_service()
        new = self.pick(SERVICES, without=self.project.names())
        renamed.aliases = [old] if self.rng.random() < 0.4 else []
        rename_key(self.services, old, new)
        for service in self.services.values():
            rename_key(service.depends_on, old, new)
        return f"rename {old} to {new}"

    def add_volume(self):
        name, service = self.pick_service()
        volume = self.pick(VOLUMES, without=service.volumes)
        service.volumes[volume] = self.free_path(service)
        return f"mount {volume} in {name}"

    def remove_volume(self):
        name, service = self.pick_service(lambda service: service.volumes)
        volume = self.pick(service.volumes)
        del service.volumes[volume]
        return f"unmount {volume} from {name}"

    def rename_volume(self):
        used = self.project.all("volumes")
        old, new = self.pick(used), self.pick(VOLUMES, without=used)
        for service in self.services.values():
            rename_key(service.volumes, old, new)
        return f"rename volume {old} to {new}"

    def move_volume(self):
        giver_name, giver = self.pick_service(lambda service: service.volumes)
        volume = self.pick(giver.volumes)
        taker_name, taker = self.pick_service(lambda service: volume not in service.volumes)
        del giver.volumes[volume]
        taker.volumes[volume] = self.free_path(taker)
        return f"move {volume} from {giver_name} to {taker_name}"

    def free_path(self, service):
        return self.pick([f"/volumes/{index}" for index in range(len(VOLUMES))], without=service.volumes.values())

    def add_network(self):
        name, service = self.pick_service()
        network = self.pick(NETWORKS, without=service.networks)
        service.networks.append(network)
        return f"connect {name} to {network}"

    def remove_network(self):
        name, service = self.pick_service(lambda service: service.networks != ["default"])
        network = self.pick(service.networks)
        service.networks = [other for other in service.networks if other != network] or ["default"]
        return f"disconnect {name} from {network}"

    def switch_network(self):
        name, service = self.pick_service()
        service.networks = [self.pick(NETWORKS, without=service.networks)]
        return f"connect {name} only to {service.networks[0]}"

    def rename_network(self):
        used = self.project.all("networks")
        old, new = self.pick(used), self.pick(NETWORKS, without=used)
        for service in self.services.values():
            service.networks = [new if network == old else network for network in service.networks]
        rename_key(self.project.mtus, old, new)
        if self.project.subnet_of == old:
            self.project.subnet_of = new
        return f"rename network {old} to {new}"

    def change_mtu(self):
        network = self.pick(self.project.all("networks"))
        self.project.mtus[network] = self.pick([1300, 1400], without=[self.project.mtus.get(network)])
        return f"set the MTU of {network} to {self.project.mtus[network]}"

    def move_subnet(self):
        self.project.subnet_of = self.pick(["", *self.project.all("networks")], without=[self.project.subnet_of])
        return f"give the subnet to {self.project.subnet_of or 'no network'}"

    def toggle_ipv6(self):
        self.pick([self.project.subnet_of], without=[""])
        self.project.has_ipv6 ^= True
        return f"IPv6: {self.project.has_ipv6}"

    def take_address(self):
        name, taker = self.pick_service(lambda service: self.project.subnet_of in service.networks)
        # Above the addresses that Docker assigns to the other services under Compose.
        address = self.pick([50, 200], without=[taker.address])
        for service in self.services.values():
            if service.address == address:
                service.address = taker.address
        taker.address = address
        return f"give {name} the address {address}"

    def take_container_name(self):
        name, taker = self.pick_service(lambda service: not service.container_name)
        for service in self.services.values():
            service.container_name = ""
        taker.container_name = f"{self.project.name}_named"
        return f"give {name} the container name"

    def add_port(self):
        name, service = self.pick_service()
        port = self.pick(self.project.port_range, without=self.project.all("ports"))
        service.ports.append(port)
        return f"publish {name} on {port}"

    def remove_port(self):
        name, service = self.pick_service(lambda service: service.ports)
        return f"unpublish {service.ports.pop()} of {name}"

    def move_port(self):
        giver_name, giver = self.pick_service(lambda service: service.ports)
        taker_name, taker = self.pick_service(without=[giver_name])
        taker.ports.append(giver.ports.pop())
        return f"move {taker.ports[-1]} from {giver_name} to {taker_name}"

    def swap_ports(self):
        first_name, first = self.pick_service(lambda service: service.ports)
        second_name, second = self.pick_service(lambda service: service.ports, without=[first_name])
        first.ports, second.ports = second.ports, first.ports
        return f"swap the ports of {first_name} and {second_name}"

    def change_dependency(self):
        names = list(self.services)
        name = self.pick(names[1:])
        dependency = self.pick(names[: names.index(name)])
        depends_on = self.services[name].depends_on
        conditions = [
            {"condition": condition, "restart": restart}
            for condition in ["service_started", "service_healthy"]
            for restart in [False, True]
        ]
        condition = self.pick([None, *conditions], without=[depends_on.pop(dependency, None)])
        if condition:
            depends_on[dependency] = condition
        return f"{name} depends on {dependency}: {json.dumps(condition)}"

    def scale(self):
        name, service = self.pick_service()
        service.replicas = 3 - service.replicas
        return f"scale {name} to {service.replicas}"

    def change_variable(self):
        name, service = self.pick_service()
        service.version += 1
        return f"change a variable of {name}"

    def break_service(self):
        fault = self.pick(["missing image", *CHECK_OF_FAULT])
        names = list(self.services)
        name = self.pick(names[:-1] if fault == "failing check" else names)
        if fault == "failing check":
            dependent = self.pick(names[names.index(name) + 1 :])
            self.services[dependent].depends_on[name] = {"condition": "service_healthy"}
        self.services[name].fault = fault
        return f"break {name}: {fault}"

    def break_first_release(self):
        """Uses only faults after which Compose leaves the same containers running each time."""
        name, service = self.pick_service()
        is_steady = service.replicas == 1 and not self.project.is_awaited(name)
        service.fault = "missing check" if is_steady else "missing image"
        return f"break {name}: {service.fault}"

    def repair(self):
        for service in self.services.values():
            service.fault = ""
        return "repair"


def rename_key(mapping, old, new):
    """Keeps the order of the keys."""
    items = [(new if key == old else key, value) for key, value in mapping.items()]
    mapping.clear()
    mapping.update(items)


# Repeated entries are more likely. Those that hand over a volume or a port have done the most harm.
GROWTH = [
    *[Editor.add_volume, Editor.add_port, Editor.change_dependency] * 3,
    *[Editor.add_network, Editor.switch_network, Editor.scale],
    *[Editor.move_subnet, Editor.take_address] * 3,
    *[Editor.change_mtu, Editor.toggle_ipv6, Editor.take_container_name],
]
EDITS = [
    *[Editor.rename_service] * 4,
    *[Editor.move_volume, Editor.move_port, Editor.swap_ports, Editor.change_dependency, Editor.scale] * 2,
    *[Editor.add_service, Editor.remove_service, Editor.change_variable] * 2,
    *[Editor.add_volume, Editor.remove_volume, Editor.rename_volume, Editor.add_port, Editor.remove_port],
    *[Editor.add_network, Editor.remove_network, Editor.switch_network, Editor.rename_network],
    *[Editor.change_mtu, Editor.move_subnet, Editor.toggle_ipv6, Editor.take_address] * 2,
    Editor.take_container_name,
]


def sequence(seed, edits):
    """Yields the versions of a project. A broken one is a dead end, unless it is the first."""
    rng = random.Random(seed)
    # Below the ephemeral ports, and distinct for seeds that run at the same time.
    first_port = 20000 + seed % 2000 * PORTS_PER_PROJECT
    base = Project(f"edits{seed}", range(first_port, first_port + PORTS_PER_PROJECT))
    editor = Editor(rng, base)
    for _ in range(rng.choice([2, 2, 3, 3, 4])):
        editor.add_service()
    for _ in range(rng.randint(6, 11)):
        editor.apply_one_of(GROWTH)
    base.edits = ["create"]
    if rng.random() < 0.1:
        editor.apply_one_of([Editor.break_first_release])
    yield base

    for _ in range(edits):
        project = base.successor()
        editor = Editor(rng, project)
        if base.faults():
            editor.apply_one_of([Editor.repair])
        for _ in range(rng.choice([1, 1, 2])):
            editor.apply_one_of(EDITS)
        # A fault comes on top of other edits, so that the rollback has something to undo.
        if not base.faults() and rng.random() < 0.25:
            editor.apply_one_of([Editor.break_service])
        else:
            base = project
        yield project
