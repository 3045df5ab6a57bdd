"""What a user can see of a project, as facts that do not depend on the tool that runs it."""

import http.client
from collections import defaultdict

from engine import EngineError
from projects import PORT, PROJECT_LABEL, SERVICE_LABEL, is_private

# Prints lines of `fact=value`. It omits the markers of this step, which other containers are still writing.
PROBE = """
echo "runs=$(cat /www/index.html)"
for name in {names}; do
    echo "fetches $name=$(timeout 3 wget -qO- http://$name:{port}/ 2>/dev/null)" &
done
for path in /volumes/*; do
    [ -d $path ] || continue
    echo "sees in $path=$(ls $path | grep -v ^step{step}- | xargs echo markers:)"
    touch $path/step{step}-{service}
done
wait
"""
# Prints the MTU and the addresses of each interface.
INTERFACES = """
for link in /sys/class/net/eth*; do
    echo $(cat $link/mtu) $(ip -o address show dev ${link##*/} scope global | awk '{print $4}')
done
"""


def running_containers(engine, project):
    return engine.list("/containers/json", label=[f"{PROJECT_LABEL}={project.name}"], status=["running"])


def observe(engine, address, project, names, step):
    """Maps each fact to its values, of which there is one for each replica. Leaves a marker in each volume."""
    facts = defaultdict(list)
    for container in running_containers(engine, project):
        service = container["Labels"][SERVICE_LABEL]
        probe = PROBE.format(names=" ".join(names), port=PORT, step=step, service=service)
        try:
            output = engine.shell(container["Id"], probe)
            if service in project.services and project.services[service].replicas == 1:  # Difference 4.
                for line in engine.shell(container["Id"], INTERFACES).splitlines():
                    facts[f"{service} has interfaces"].append(interface(project, project.services[service], line))
        except EngineError as error:
            output = f"runs={error}"
        if f"/{project.name}_named" in container["Names"]:
            facts["the container name belongs to"].append(service)
        for line in output.splitlines():
            fact, _, value = line.partition("=")
            if value:
                facts[f"{service} {fact}"].append(value)
    for port in project.port_range:
        if page := fetch(address, port):
            facts[f"port {port} answers"].append(page)
    return {fact: sorted(values) for fact, values in facts.items()}


def interface(project, service, line):
    """Keeps what the file determines: the MTU, static addresses, and the subnet of other addresses."""
    mtu, *addresses = (word.partition("/")[0] for word in line.split())
    static = project.static_addresses(service).values()
    known = [it if it in static else prefix for it in addresses for prefix in project.prefixes() if it.startswith(prefix)]
    return " ".join([mtu, *known])


def fetch(address, port):
    connection = http.client.HTTPConnection(address, port, timeout=3)
    try:
        connection.request("GET", "/")
        return connection.getresponse().read().decode().strip()
    except (OSError, http.client.HTTPException):
        return None
    finally:
        connection.close()


def evident_facts(project):
    """What the file alone implies. Without these, two tools that run nothing, or a broken probe, would agree."""
    facts = {}
    for name, service in project.services.items():
        page = f"{name}-v{service.version}"
        facts[f"{name} runs"] = facts[f"{name} fetches {name}"] = [page] * service.replicas
        facts.update({f"port {port} answers": [page] for port in service.published_ports() if not is_private(port)})
        if service.replicas == 1:
            addresses = project.static_addresses(service).values() or project.prefixes()[: 1 + project.has_ipv6]
            facts[f"{name} has interfaces"] = sorted(
                " ".join([str(project.mtus.get(network, 1500)), *(addresses if network == project.subnet_of else [])])
                for network in service.networks
            )
    return facts
