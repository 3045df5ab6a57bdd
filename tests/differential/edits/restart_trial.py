"""Interrupts a shop in every way after which Docker Compose starts the same containers again."""

import os
import random
import signal
import socket
import threading
from dataclasses import replace

import registry
from engine import EngineError
from observation import running_containers
from projects import SERVICE_LABEL
from shop import DATABASE
from shop_trial import ShopTrial, settles

# No service crashes three times in a row, which is difference 7.
STEPS = ["crash db", "crash web", "crash worker", "stop and start", "reboot", "reboot", "new code"]
STEPS_WITH_SLEEP = [*STEPS, "sleep", "sleep", "sleep", "new code during sleep"]


class Host:
    """The node's host, which reboots once all sequences on it wait for that."""

    def __init__(self):
        self.condition = threading.Condition()
        self.users = self.waiting = self.boots = 0

    def __enter__(self):
        with self.condition:
            self.users += 1

    def __exit__(self, *_):
        with self.condition:
            self.users -= 1
            self.condition.notify_all()

    def reboot(self):
        with self.condition:
            self.waiting += 1
            boots = self.boots
            self.condition.wait_for(lambda: self.boots > boots or self.waiting == self.users)
            if self.boots == boots:
                self.waiting, self.boots = 0, boots + 1
                self.condition.notify_all()
                with socket.socket(socket.AF_UNIX) as button:
                    button.connect(os.environ["RESET_BUTTON"])
                    button.recv(1)


class RestartTrial(ShopTrial):
    host = Host()

    def __init__(self, seed, edits, *arguments):
        super().__init__(seed, 0, *arguments)
        rng = random.Random(f"restarts {seed}")
        sleeps = rng.random() < 0.7
        self.flags = ["--idle=3s"] * sleeps
        self.deployed.has_cache = rng.random() < 0.3
        for number, step in enumerate(rng.sample(STEPS_WITH_SLEEP if sleeps else STEPS, edits), 2):
            last = self.files[-1]
            self.files.append(replace(last, edits=[step], code=number if "new code" in step else last.code))

    def run(self):
        with self.host:
            return super().run()

    def take(self, step):
        old, self.deployed = self.deployed, self.files[step]
        self.compose.transcript = self.maelstrom.transcript = ""
        differences = list(self.interrupt(self.deployed.edits[0]))
        with self.traffic():
            differences = differences or list(self.compare()) or list(self.compare_files(step))
        if differences:
            self.maelstrom.maelctl("events", "--tail=60")
        return self.report(step, old, differences, []) if differences else ""

    def interrupt(self, step):
        shop, maelctl = self.deployed, self.maelstrom.maelctl
        codes = []
        if step == "create":
            registry.publish(shop.image(), DATABASE, shop.image_variables())
        if "sleep" in step and not any(settles(lambda: not self.running(self.maelstrom)) for _ in range(3)):
            yield "the project does not sleep"
        if step in ["sleep", "stop and start", "reboot"]:
            codes += [self.compose.run("docker-compose", command) for command in ["stop", "start"]]
        if step == "sleep" and (answer := self.get(self.maelstrom)) != (200, shop.page()):
            yield f"the request that woke the project got {answer}"
        elif step == "stop and start":
            codes += [maelctl("stop", self.name), maelctl("start", self.name)]
        elif step == "reboot":
            self.host.reboot()
        elif step.startswith("crash"):
            with self.traffic():
                for tool in [self.maelstrom, self.compose]:
                    yield from self.crash(tool, step.split()[1])
        elif step == "create" or "new code" in step:
            codes += self.concurrently(lambda tool: self.deploy(tool, shop))
        if any(codes):
            yield f"the commands exited with {codes}"

    def crash(self, tool, service):
        """Kills the process, because Docker takes `docker kill` for a wish to stop the container."""
        container = self.containers(tool)[service]

        def pid():
            return tool.engine.call("GET", f"/containers/{container}/json")["State"]["Pid"]

        if before := pid():
            os.kill(before, signal.SIGKILL)
        try:
            if not settles(lambda: pid() not in [0, before]):
                yield f"{service} did not start again under {tool.NAME}"
        except EngineError:
            yield f"the container of {service} is gone under {tool.NAME}"

    def containers(self, tool):
        return {it["Labels"][SERVICE_LABEL]: it["Id"] for it in running_containers(tool.engine, self.deployed)}

    def compare_files(self, step):
        """Each container notes the steps that it has seen in a file outside its volumes."""
        script = f"echo {step} >>/tmp/steps; cat /tmp/steps"
        expected, actual = self.concurrently(
            lambda tool: {name: tool.engine.shell(it, script).split() for name, it in self.containers(tool).items()}
        )
        if expected != actual:
            yield f"the containers have seen the steps {expected} under Compose, but {actual} under Maelstrom"
