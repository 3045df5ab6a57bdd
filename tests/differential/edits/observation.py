"""What a user can see of a project, as facts that do not depend on the tool that runs it."""

import http.client
from collections import defaultdict

from engine import EngineError
from projects import PORT, PROJECT_LABEL, SERVICE_LABEL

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
        except EngineError as error:
            output = f"runs={error}"
        for line in output.splitlines():
            fact, _, value = line.partition("=")
            if value:
                facts[f"{service} {fact}"].append(value)
    for port in project.port_range:
        if page := fetch(address, port):
            facts[f"port {port} answers"].append(page)
    return {fact: sorted(values) for fact, values in facts.items()}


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
        facts.update({f"port {port} answers": [page] for port in service.published_ports()})
    return facts
