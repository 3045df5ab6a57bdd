"""Runs the everyday commands on a project in any state, and compares their results."""

import json
import random
from collections import Counter
from dataclasses import dataclass, field

from observation import running_containers
from projects import PROJECT_LABEL, SERVICE_LABEL
from shop_trial import settles
from trial import Trial

# The names are spelled as Compose allows, and components may not be.
DATABASE, SITE, WORKER, JOB = "db", "laravel.test", "mailQueue", "migrate"
SERVICES = [DATABASE, SITE, WORKER]

FILES = {".env": "GREETING=from-dotenv\n", "more.env": "GREETING=from-file\nOTHER=1\n", "patch.txt": "patched\n"}
COMMANDS_PER_EDIT = 3


@dataclass
class Command:
    """A command line that both tools accept, and the project that it acts on."""

    name: str
    words: list
    input: str = None
    edits: list = field(init=False)

    def __post_init__(self):
        self.edits = [" ".join(self.words) + (f" <<<{self.input!r}" if self.input else "")]

    def text(self):
        def service(name, script, **keys):
            labels = {PROJECT_LABEL: self.name, SERVICE_LABEL: name}
            command = ["sh", "-c", f"seq 120; echo I am {name}; {script}"]
            return name, {"image": "parity:1", "labels": labels, "command": command, **keys}

        healthy = {DATABASE: {"condition": "service_healthy"}}
        migrated = {JOB: {"condition": "service_completed_successfully"}}
        check = {"test": "wget -qO- localhost", "interval": "1s", "retries": 30}
        services = [
            service(DATABASE, "sleep 1; exec serve 80", expose=[80], healthcheck=check),
            service(JOB, "cat", depends_on=healthy),
            service(SITE, "exec serve 80", expose=[80], depends_on=healthy | migrated),
            service(WORKER, "exec sleep 9999", depends_on=[DATABASE]),
        ]
        return json.dumps({"name": self.name, "services": dict(services)}, indent=1)


def random_command(rng):
    """Returns the words and the input of a command."""
    some = rng.sample(SERVICES, rng.choice([0, 1, 1, 2]))
    one = rng.choice(SERVICES)
    text = rng.choice([None, f"line {rng.random()}\n"])
    script = ["sh", "-c", f"cat; echo $GREETING$OTHER; exit {rng.choice([0, 0, 3])}"]
    variables = rng.choice([[], ["-e", "GREETING"], ["-e", "GREETING=given"], ["--env-from-file", "more.env"]])
    run = ["run", "--rm", "-T", "--no-deps", *variables, rng.choice([one, JOB]), *rng.choice([script, script, []])]
    if run[-1] in SERVICES:
        run[-1] = JOB  # The command of any other never ends.

    return rng.choice(
        [
            (["stop", *some], None),
            (["stop", *some], None),
            (["start", *some], None),
            (["restart", *some], None),
            (["scale", "--no-deps", f"{WORKER}={rng.randint(1, 3)}"], None),
            (["ps", "-q", *some], None),
            (["logs", "--no-log-prefix", "--tail", "all", one], None),
            (["exec", "-T", one, *script], text),
            (run, text),
            (["cp", "patch.txt", f"{DATABASE}:/tmp/"], None),
            ([rng.choice(["stop", "start", "restart", "logs", "ps"]), "typo"], None),
        ]
    )


class CommandTrial(Trial):
    def __init__(self, seed, edits, *arguments):
        rng = random.Random(f"commands {seed}")
        name = f"commands{seed}"
        commands = [Command(name, *random_command(rng)) for _ in range(edits * COMMANDS_PER_EDIT)]
        super().__init__([Command(name, ["up"]), *commands], *arguments)
        self.has_run_job = False

    def take(self, step):
        command = self.files[step]
        # Difference 8.
        if command.words[0] == "cp" and not self.running(self.compose)[DATABASE]:
            return ""

        expected, actual = self.on_both(lambda tool: self.result(tool, command))
        differences = [] if expected == actual else [f"Compose gave {expected}, but maelctl {actual}"]

        # When maelctl exits, the services are as requested. Compose does not wait for that.
        running = self.running(self.maelstrom)
        self.has_run_job |= command.words[0] == "run" and command.words[-1] == JOB and command.input is None
        if self.has_run_job:  # Difference 10.
            running -= Counter([JOB])
        if not settles(lambda: self.running(self.compose) == running):
            differences += [f"{self.running(self.compose)} run under Compose, but {running} under Maelstrom"]
        return self.report(step, command, differences, []) if differences else ""

    def result(self, tool, command):
        """What a script would see of a command."""
        verb, *arguments = command.words
        if verb == "up":
            return self.deploy(tool, command)

        if tool is self.compose:
            code = tool.run("docker-compose", verb, *arguments, input=command.input)
        else:
            confirmation = ["--yes"] * (verb in ["stop", "restart"] and not arguments)  # Difference 9.
            code = tool.maelctl(verb, *confirmation, *arguments, input=command.input)

        # The tools have their own codes for their own errors.
        status = code if code in [0, 3] and (code == 0 or verb in ["exec", "run"]) else "failed"
        lines = tool.output.splitlines()
        if status == "failed":
            return status
        if verb == "ps":
            return len(lines)
        if verb == "logs":
            # Maelstrom also has the lines of earlier containers, and its own.
            return {line for line in lines if line.isdigit() or line.startswith("I am")}
        if verb == "cp":
            (container,) = (it["Id"] for it in self.containers(tool) if it["Labels"][SERVICE_LABEL] == DATABASE)
            return tool.engine.shell(container, "cat /tmp/patch.txt; rm /tmp/patch.txt")
        return (status, lines) if verb in ["exec", "run"] else status

    def deploy(self, tool, command):
        for name, text in {**FILES, tool.file.name: command.text()}.items():
            tool.file.with_name(name).write_text(text)
        if tool is self.compose:
            return tool.run("docker-compose", "up", "-d")
        return tool.maelctl("deploy", "--yes", f"--timeout={tool.timeout}s")

    def containers(self, tool):
        return running_containers(tool.engine, self.deployed)

    def running(self, tool):
        return Counter(it["Labels"][SERVICE_LABEL] for it in self.containers(tool))
