"""Applies random sequences of edits to small projects, under Maelstrom and under Docker Compose.

After each edit, both must agree on whether it succeeded, what runs, what reaches what, what answers on the published
ports, the containers' interfaces, and what is in the volumes. Docker's events must show that
Maelstrom kept the rules in rules.py.

The intended differences, which docs/guides/compose.md lists too:

1. A failed release is rolled back to the previous file, but a failed first release stays.
2. A service with replicas does not publish ports.
3. Replicas are replaced start-first, so two versions overlap.
4. The options of a network do not apply to replicas.

tests/it/releases/compose_parity.rs provides two hosts with the image of ../Dockerfile, and these variables:

  MAELCTL, MAEL_NODE                            the path of maelctl, and the node that it talks to
  MAELSTROM_DOCKER_HOST, COMPOSE_DOCKER_HOST    the sockets of the node's engine and of the one for docker-compose
  MAELSTROM_ADDRESS, COMPOSE_ADDRESS            the IP addresses on which these engines publish ports
"""

import argparse
import difflib
import os
import subprocess
import sys
import tempfile
import time
import traceback
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path

import rules
from engine import Engine
from observation import evident_facts, observe
from projects import PROJECT_LABEL, Project, sequence

# How long the facts may take to agree after both tools have returned.
SETTLE_SECONDS = 20
MAELCTL_TIMED_OUT = 7


class Tool:
    """One of the two tools, with its engine and its directory for one project."""

    def __init__(self, directory, timeout):
        self.engine = Engine(os.environ[f"{self.NAME.upper()}_DOCKER_HOST"])
        self.address = os.environ[f"{self.NAME.upper()}_ADDRESS"]
        self.file = Path(directory, self.NAME, "compose.yaml")
        self.file.parent.mkdir()
        self.timeout = timeout
        self.transcript = ""

    def run(self, *command):
        result = subprocess.run(
            command,
            cwd=self.file.parent,
            env={**os.environ, "DOCKER_HOST": self.engine.docker_host},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            # The tools' own timeouts come first, and give better messages.
            timeout=2 * self.timeout,
        )
        self.transcript += f"$ {' '.join(command)}\n{result.stdout}exit code {result.returncode}\n"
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

    def maelctl(self, *arguments):
        return self.run(os.environ["MAELCTL"], *arguments)

    def apply(self, project):
        self.file.write_text(project.text())
        flags = ["--yes", "--prune", "--no-snapshot", "--allow=network", f"--timeout={self.timeout}s"]
        return self.maelctl("deploy", *flags)

    def remove(self, project):
        self.maelctl("project", "rm", "--yes", project.name)
        deadline = time.monotonic() + self.timeout
        while self.engine.list("/containers/json", label=[f"{PROJECT_LABEL}={project.name}"]) or (
            (volumes := self.volumes(project)) and self.maelctl("volume", "rm", "--yes", *volumes) != 0
        ):
            if time.monotonic() > deadline:
                raise TimeoutError("the project's containers or volumes remain after its removal")
            time.sleep(0.5)


class Trial:
    """Takes one project through its sequence, up to the first difference."""

    def __init__(self, seed, directory, recorder, timeout):
        self.files = list(sequence(seed))
        self.recorder = recorder
        self.compose, self.maelstrom = Compose(directory, timeout), Maelstrom(directory, timeout)
        self.deployed = Project(self.files[0].name, self.files[0].port_range)
        self.names = set()  # Includes the names of earlier files, which must no longer resolve.
        self.checked_events = 0

    def on_both(self, action):
        self.compose.transcript = self.maelstrom.transcript = ""
        return self.concurrently(action)

    def concurrently(self, action):
        with ThreadPoolExecutor() as pool:
            return list(pool.map(action, [self.compose, self.maelstrom]))

    def run(self):
        """Returns a report of what went wrong, or an empty text."""
        report = ""
        try:
            for step in range(len(self.files)):
                if report := self.take(step):
                    break
        except Exception:
            report = f"step {step} did not finish\n{traceback.format_exc()}{self.transcripts()}"
        try:
            self.on_both(lambda tool: tool.remove(self.deployed))
        except Exception:
            report += f"the removal did not finish\n{traceback.format_exc()}{self.transcripts()}"
        return report

    def take(self, step):
        old, new = self.deployed, self.files[step]
        self.names |= new.names()
        is_rolled_back = bool(new.faults()) and step > 0  # Difference 1.
        self.deployed = old if is_rolled_back else new

        def apply(tool):
            code = tool.apply(new)
            if tool is self.compose:
                if is_rolled_back and tool.apply(old) != 0:
                    raise RuntimeError("Compose did not return to the previous file")
                tool.remove_networks(new, keep=self.deployed.all("networks"))
            return code

        expected, actual = self.on_both(apply)
        if (expected != 0) != bool(new.faults()):
            differences = [f"the test is wrong about Compose, which exited with {expected}"]
        elif actual == MAELCTL_TIMED_OUT:
            differences = ["the release did not end"]
        elif (expected == 0) != (actual == 0):
            differences = [f"Compose exited with {expected}, but maelctl with {actual}"]
        else:
            differences = self.differing_facts(step)

        history = self.recorder.history(new)
        first, self.checked_events = self.checked_events, len(history)
        differences += dict.fromkeys(rules.violations(history, first, old, new))
        return self.report(step, old, differences, history[first:]) if differences else ""

    def differing_facts(self, step):
        project = self.deployed
        evident = {} if project.faults() else evident_facts(project)
        deadline = time.monotonic() + SETTLE_SECONDS
        while True:
            is_last_attempt = time.monotonic() > deadline
            expected, actual = self.concurrently(
                lambda tool: observe(tool.engine, tool.address, project, sorted(self.names), step)
            )
            differences = [
                f"{fact}: {expected.get(fact)} under Compose, but {actual.get(fact)} under Maelstrom"
                for fact in sorted({*expected, *actual})
                if expected.get(fact) != actual.get(fact)
            ] + [
                f"{fact}: {expected.get(fact)} under Compose, but the file implies {values}"
                for fact, values in evident.items()
                if expected.get(fact) != values
            ]
            if not differences or is_last_attempt:
                return differences
            time.sleep(0.5)

    def transcripts(self):
        return "".join(f"---- {tool.NAME}\n{tool.transcript}" for tool in [self.compose, self.maelstrom])

    def report(self, step, old, differences, events):
        lines = [f"step {step}: {'; '.join(self.files[step].edits)}"]
        lines += [f"  ! {difference}" for difference in differences]
        lines += ["---- earlier steps", *("; ".join(file.edits) for file in self.files[:step])]
        lines += ["---- the old file (-) and the new one (+)"]
        texts = [file.text().splitlines() for file in [old, self.files[step]]]
        lines += list(difflib.unified_diff(*texts, n=1000, lineterm=""))[3:] or texts[1]
        lines += ["---- events under Maelstrom", *map(str, events), self.transcripts()]
        return "\n".join(lines)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--from", dest="first", type=int, required=True, metavar="SEED", help="the first seed")
    parser.add_argument("--sequences", type=int, default=1, help="how many consecutive seeds to run")
    parser.add_argument("--jobs", type=int, default=4, help="sequences at a time; above 8, Docker can lack subnets")
    parser.add_argument("--timeout", type=int, default=120, help="seconds after which a release counts as endless")
    options = parser.parse_args()
    recorder = rules.Recorder(Engine(os.environ["MAELSTROM_DOCKER_HOST"]))

    def run(seed):
        start = time.monotonic()
        with tempfile.TemporaryDirectory() as directory:
            return seed, Trial(seed, directory, recorder, options.timeout).run(), time.monotonic() - start

    different = []
    pool = ThreadPoolExecutor(options.jobs)
    try:
        seeds = range(options.first, options.first + options.sequences)
        for future in as_completed([pool.submit(run, seed) for seed in seeds]):
            seed, report, seconds = future.result()
            print(f"==== seed {seed} ({seconds:.0f} s): {report or 'same'}", flush=True)
            if report:
                different.append(seed)
    finally:
        # After Ctrl-C, only the sequences that have begun finish and clean up.
        pool.shutdown(cancel_futures=True)
    print(f"{len(different)} of {options.sequences} sequences differ: {sorted(different)}")
    return 1 if different else 0


if __name__ == "__main__":
    sys.exit(main())
