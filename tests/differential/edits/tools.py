"""Docker Compose and maelctl, behind one interface."""

import os
import subprocess
import time
from pathlib import Path

from engine import Engine
from projects import PROJECT_LABEL


class Tool:
    """One of the two tools, with its engine and its directory for one project."""

    def __init__(self, directory, timeout):
        self.engine = Engine(os.environ[f"{self.NAME.upper()}_DOCKER_HOST"])
        self.address = os.environ[f"{self.NAME.upper()}_ADDRESS"]
        self.file = Path(directory, self.NAME, "compose.yaml")
        self.file.parent.mkdir()
        self.timeout = timeout
        self.transcript = self.output = ""

    def run(self, *command, input=None):
        """Returns the exit code, and keeps the standard output in `self.output`."""
        result = subprocess.run(
            command,
            check=False,
            cwd=self.file.parent,
            env={**os.environ, "DOCKER_HOST": self.engine.docker_host},
            **({"stdin": subprocess.DEVNULL} if input is None else {"input": input}),
            capture_output=True,
            text=True,
            # The tools' own timeouts come first, and give better messages.
            timeout=2 * self.timeout,
        )
        self.output = result.stdout
        self.transcript += f"$ {' '.join(command)}\n{result.stdout}{result.stderr}exit code {result.returncode}\n"
        return result.returncode

    def volumes(self, project):
        return [volume["Name"] for volume in self.engine.list("/volumes", name=[f"{project.name}_"])["Volumes"] or []]


class Compose(Tool):
    NAME = "compose"
    claims = None

    def apply(self, project):
        # `up` cannot pass a subnet, an address or a container name on, so its users run `down` first.
        services = project.services.items()
        claims = [
            {name: keys for name in project.all("networks") if (keys := project.network(name))},
            {name: addresses for name, service in services if (addresses := project.static_addresses(service))},
            [name for name, service in services if service.container_name],
        ]
        if self.claims not in [None, claims]:
            self.run("docker-compose", "down", "--remove-orphans")
            self.remove_networks(project)
        self.claims = claims
        self.file.write_text(project.text(ports_of_replicas=False))  # Difference 2.
        return self.run("docker-compose", "up", "-d", "--remove-orphans", "--wait", f"--wait-timeout={self.timeout}")

    def remove_networks(self, project, keep=()):
        """Compose forgets the networks that leave the file, and an engine has addresses for only 30."""
        for network in self.engine.list("/networks", label=[f"com.docker.compose.project={project.name}"]):
            if network["Labels"]["com.docker.compose.network"] not in keep:
                self.engine.call("DELETE", f"/networks/{network['Id']}")

    def remove(self, project):
        self.run("docker-compose", "down", "--volumes", "--remove-orphans", "--timeout=0")
        self.remove_networks(project)
        for volume in self.volumes(project):
            self.engine.call("DELETE", f"/volumes/{volume}")


class Maelstrom(Tool):
    NAME = "maelstrom"

    def maelctl(self, *arguments, input=None):
        return self.run(os.environ["MAELCTL"], *arguments, input=input)

    def apply(self, project):
        self.file.write_text(project.text())
        flags = ["--yes", "--prune", "--no-snapshot", "--allow=network", "--allow-empty"]
        return self.maelctl("deploy", *flags, f"--timeout={self.timeout}s")

    def remove(self, project):
        self.maelctl("project", "rm", "--yes", project.name)
        deadline = time.monotonic() + self.timeout
        while (
            self.engine.list("/containers/json", stopped=True, label=[f"{PROJECT_LABEL}={project.name}"])
            or self.engine.list("/networks", label=[f"maelstrom.project={project.name}"])
            or ((volumes := self.volumes(project)) and self.maelctl("volume", "rm", "--yes", *volumes) != 0)
        ):
            if time.monotonic() > deadline:
                raise TimeoutError("the project's containers, networks or volumes remain after its removal")
            time.sleep(0.5)
