"""Checks the rules of a release against the starts and deaths of containers that Docker reports.

1. Nothing stops before its replacement can start.
2. The services that use a volume or a port are always a subset of the old file's, or of the new file's. Only
   start-first overlaps two versions of a service.
3. A service keeps its container unless the plan lists its restart.
"""

import re
import threading
import time
from collections import Counter, defaultdict
from dataclasses import dataclass

from engine import EngineError
from observation import running_containers
from projects import PROJECT_LABEL, SERVICE_LABEL


@dataclass(frozen=True)
class Event:
    time: float
    action: str
    container: str
    service: str
    resources: frozenset

    def __str__(self):
        clock = time.strftime("%T", time.localtime(self.time)) + f"{self.time % 1:.3f}"[1:]
        return f"{clock} {self.action:5} {self.service} {self.container[:12]} {', '.join(sorted(self.resources))}"


class Recorder:
    """Follows an engine's events as they happen, because it remembers only the last 256."""

    def __init__(self, engine):
        self.engine = engine
        self.events = defaultdict(list)
        stream = engine.events(type=["container"], event=["create", "start", "die"], label=[PROJECT_LABEL])
        threading.Thread(target=self.follow, args=[stream], daemon=True).start()

    def follow(self, stream):
        resources = {}
        for event in stream:
            container, labels = event["Actor"]["ID"], event["Actor"]["Attributes"]
            project = labels[PROJECT_LABEL]
            if container not in resources:
                resources[container] = self.resources_of(container, project)
            if event["Action"] != "create":
                at = event["timeNano"] / 1e9
                entry = Event(at, event["Action"], container, labels[SERVICE_LABEL], resources[container])
                self.events[project].append(entry)

    def resources_of(self, container, project):
        """Asks the engine and not the files, so that a container with the wrong mounts is noticed too."""
        try:
            details = self.engine.call("GET", f"/containers/{container}/json")
        except EngineError:
            return frozenset()  # It was removed within moments of its creation.
        volumes = [mount["Name"] for mount in details["Mounts"] if mount["Type"] == "volume"]
        bindings = (details["HostConfig"]["PortBindings"] or {}).values()
        return frozenset(
            [f"volume {name.removeprefix(f'{project}_')}" for name in volumes if name.startswith(f"{project}_")]
            + [f"port {binding['HostPort']}" for of_one_port in bindings for binding in of_one_port or []]
        )

    def history(self, project):
        """All events of a project, once they account for the containers that run now."""
        deadline = time.monotonic() + 30
        while time.monotonic() < deadline:
            running = {container["Id"] for container in running_containers(self.engine, project)}
            events = list(self.events[project.name])
            last_actions = {event.container: event.action for event in events}
            if running == {container for container, action in last_actions.items() if action == "start"}:
                return events
            time.sleep(0.2)
        raise TimeoutError("Docker's events do not match its list of containers")


def users(project):
    services = defaultdict(set)
    for name, service in project.services.items():
        for volume in service.volumes:
            services[f"volume {volume}"].add(name)
        for port in service.published_ports():
            services[f"port {port}"].add(name)
    return services


def violations(history, first, old, new):
    """Describes how the events from index `first` on, which lead from `old` to `new` or back, break the rules."""
    old_users, new_users = users(old), users(new)
    start_first = {name for file in [old, new] for name, service in file.services.items() if service.replicas > 1}
    running = {}
    for index, event in enumerate(history):
        if event.action == "die":
            running.pop(event.container, None)
            if index >= first and "missing image" in new.faults():
                yield f"rule 1: {event.service} stopped, although an image of the release is missing"
            continue
        running[event.container] = event
        if index < first:
            continue
        for resource in sorted(event.resources):
            now = {other.service for other in running.values() if resource in other.resources}
            if not (now <= old_users[resource] or now <= new_users[resource]):
                yield (
                    f"rule 2: {sorted(now)} used {resource} at once, but the old file has "
                    f"{sorted(old_users[resource])} and the new one {sorted(new_users[resource])}"
                )
        containers = Counter(other.service for other in running.values())
        if containers[event.service] > 1 and event.service not in start_first:
            yield f"rule 2: two containers of {event.service} ran at once, although it is stop-first"


def unplanned_restarts(events, project, output):
    """Describes the services that lost a container, although the plan in `output` does not say that they would."""
    changes = re.findall(rf"^  [-+~>] \w+ +{project.name}-(\S+)(.*)", output, re.MULTILINE)
    listed = {service for service, effect in changes if "no restart needed" not in effect or "instances." in effect}
    stopped = {event.service for event in events if event.action == "die"}
    return [f"rule 3: {service} stopped, but the plan does not say so" for service in sorted(stopped - listed)]
