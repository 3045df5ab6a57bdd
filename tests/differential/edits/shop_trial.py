"""Takes a shop through its sequence, while a client writes rows to it."""

import contextlib
import http.client
import itertools
import os
import re
import threading
import time
from collections import Counter

import registry
import rules
from engine import EngineError
from observation import running_containers
from projects import SERVICE_LABEL
from shop import DATABASE, DOCKERFILE, sequence
from trial import MAELCTL_TIMED_OUT, SETTLE_SECONDS, Trial


class ShopTrial(Trial):
    """The generators among its methods yield the differences that they find."""

    def __init__(self, seed, edits, *arguments):
        super().__init__(sequence(seed, edits), *arguments)
        self.name = self.deployed.name
        self.previous = None  # The last good file before the deployed one.
        self.published = set()
        self.row_numbers = itertools.count()
        self.rows = set()  # Those whose write was acknowledged.
        self.rows_lock = threading.Lock()  # The database has no transactions.
        self.events = []
        self.flags = []  # Further ones for `maelctl deploy`.

    def run(self):
        report = super().run()
        # An engine gets slower with each image, and a node keeps unused ones for a day.
        for engine in [self.compose.engine, self.maelstrom.engine]:
            # The listing also fails if another sequence deletes an image meanwhile.
            with contextlib.suppress(EngineError):
                for image in engine.list("/images/json"):
                    # By name, because the databases of all sequences have one image ID.
                    for name in image["RepoTags"] + image["RepoDigests"]:
                        if f"{self.name}-" in name:
                            with contextlib.suppress(EngineError):
                                engine.call("DELETE", f"/images/{name}")
        return report

    def take(self, step):
        old, new = self.deployed, self.files[step]
        self.compose.transcript = self.maelstrom.transcript = ""
        differences = list(self.operate(new.command)) or list(self.release(new, is_first=step == 0))
        return self.report(step, old, differences, self.events) if differences else ""

    def operate(self, command):
        shop, maelctl = self.deployed, self.maelstrom.maelctl
        codes = []
        if command == "stop":
            codes = [self.compose.run("docker-compose", "stop"), maelctl("stop", self.name)]
        elif command == "stop the worker":
            codes = [maelctl("stop", "worker")]
        elif command == "pause":
            codes = [maelctl("es", "pause", "web")]
        elif command == "scale the worker":
            codes = [maelctl("scale", "worker", "2"), maelctl("start", "worker", "--wait")]
            settles(lambda: self.running(self.maelstrom)["worker"] == 2)
        elif command == "scale the database" and maelctl("scale", shop.database, "2") == 0:
            with self.traffic():
                time.sleep(SETTLE_SECONDS)
            yield from self.check_rows()
            yield "the database was scaled"
        elif command == "rollback" and self.previous:
            can_read_files = self.previous.version == shop.version
            code = maelctl("rollback", "--yes", "--no-snapshot")
            if named := re.search(r"--to (\d+)", self.maelstrom.transcript):  # The last release was rolled back.
                code = maelctl("rollback", "--yes", "--no-snapshot", "--to", named[1])
            if (code == 0) != can_read_files:
                yield f"the rollback from {shop.page()} to {self.previous.page()} has the wrong exit code"
            if can_read_files:
                self.deployed, self.previous = self.previous, None
            yield from self.check_page(self.deployed.page())
        if any(codes):
            yield f"`{command}` exited with {codes}"

    def release(self, new, is_first):
        old = self.deployed
        if (new.tag, new.newest) not in self.published:
            self.published.add((new.tag, new.newest))
            registry.publish(new.image(), DATABASE, new.image_variables())
        self.new_events()
        operated = len(self.maelstrom.transcript)
        with self.traffic() if new.has_traffic else contextlib.nullcontext([]) as errors:
            expected, actual = self.concurrently(lambda tool: self.deploy(tool, new))
        output = self.maelstrom.transcript[operated:]
        history, first = self.new_events()
        self.events = history[first:]
        if not new.is_rolled_back:
            self.deployed = new
            if ": no changes" not in output:
                # A rollback would also return to what `scale` or a halted release had left.
                self.previous = None if is_first or old.fault or new.command == "scale the worker" else old

        if expected != 0 and not new.fault:
            yield f"the test is wrong about Compose, which exited with {expected}"
        if actual == MAELCTL_TIMED_OUT or (actual != 0) != bool(new.fault):
            yield f"maelctl exited with {actual}"
        elif new.fault and ("was rolled back" in output) != new.is_rolled_back:
            yield f"the release must {'roll back' if new.is_rolled_back else 'halt'}"
        yield from rules.unplanned_restarts(self.events, new, output)

        starts = sum(event.action == "start" and event.service == new.database for event in self.events)
        is_edited = (old.database, old.version) != (new.database, new.version) or is_first or new.command == "stop"
        if starts != is_edited and not new.is_rolled_back:
            yield f"the database started {starts} times"
        if errors and not (is_edited or old.fault or new.fault or new.command == "pause"):
            yield f"requests failed during the release: {dict(Counter(errors))}"
        if new.command == "pause":
            if self.get(self.maelstrom)[0] == 200:
                yield "the deploy ended the pause"
            self.maelstrom.maelctl("es", "resume", "web")
        if new.command == "stop the worker":
            if old.code == new.code and not new.fault and self.running(self.maelstrom)["worker"]:  # Difference 5.
                yield "the deploy started a stopped service that it did not change"
            self.maelstrom.maelctl("start", "worker")
        if new.command == "scale the worker" and new.is_rolled_back:
            self.maelstrom.maelctl("comp", "set", "worker", "--min=1", "--max=1", "--wait")
        yield from self.compare()

    def deploy(self, tool, shop):
        if tool is self.compose and shop.is_rolled_back:  # Difference 1.
            return 0
        tool.file.write_text(shop.text())
        tool.file.with_name("Dockerfile").write_text(DOCKERFILE)
        page = tool.file.with_name("index.cgi")
        page.write_text(shop.source_code())
        page.chmod(0o755)
        if tool is self.maelstrom:
            flags = ["--prune", "--no-snapshot", f"--host={self.name}.test", f"--timeout={tool.timeout}s"]
            return tool.maelctl("deploy", *flags, *self.flags, *["--pull", shop.database] * shop.pulls)
        if shop.pulls:
            tool.run("docker-compose", "pull", "--quiet", shop.database)
        # Compose would build the one image three times at once.
        tool.run("docker", "build", "--quiet", "--provenance=false", f"--tag={self.name}-app", ".")
        return tool.run("docker-compose", "up", "-d", "--no-build", "--remove-orphans")

    def compare(self):
        shop = self.deployed
        if not shop.fault or shop.fault == "worker crashes":
            if not settles(lambda: self.get(self.compose) == (200, shop.page())):
                yield f"the file implies {shop.page()}, but Compose serves {self.get(self.compose)}"
        status, page = self.get(self.compose)
        if status == 200:
            yield from self.check_page(page)
        if not shop.fault and not settles(lambda: self.running(self.compose) == self.running(self.maelstrom)):
            yield f"{self.running(self.compose)} run under Compose, but {self.running(self.maelstrom)} under Maelstrom"
        self.write_row()
        yield from self.check_rows()

    def check_page(self, page):
        if not settles(lambda: self.get(self.maelstrom) == (200, page)):
            yield f"the site must serve {page}, but answers {self.get(self.maelstrom)}"

    def check_rows(self):
        engine = self.maelstrom.engine
        containers = running_containers(engine, self.deployed)
        servers = [it["Id"] for it in containers if it["Labels"][SERVICE_LABEL] == self.deployed.database]
        try:
            with self.rows_lock:
                lost = self.rows - set(engine.shell(servers[0], "cat /data/rows").split())
        except (IndexError, EngineError):
            yield "the database is down"
            return
        if lost:
            yield f"{len(lost)} of {len(self.rows)} rows are lost"

    def running(self, tool):
        return Counter(it["Labels"][SERVICE_LABEL] for it in running_containers(tool.engine, self.deployed))

    def get(self, tool, query=""):
        address = os.environ["INGRESS"] if tool is self.maelstrom else f"{tool.address}:{self.deployed.published_port}"
        with contextlib.closing(http.client.HTTPConnection(address, timeout=60)) as connection:
            try:
                connection.request("GET", f"/?{query}", headers={"Host": f"{self.name}.test"})
                response = connection.getresponse()
                return response.status, response.read().decode().strip()
            except (OSError, http.client.HTTPException) as error:
                return None, str(error)

    def write_row(self):
        row = f"row{next(self.row_numbers)}"
        with self.rows_lock:
            status, _ = self.get(self.maelstrom, row)
            if status == 200:
                self.rows.add(row)
        return status

    @contextlib.contextmanager
    def traffic(self):
        """Writes rows in the background. Gives the statuses of the requests that have failed."""
        errors, is_over = [], threading.Event()

        def write():
            while not is_over.wait(0.5):
                if (status := self.write_row()) != 200:
                    errors.append(status)

        client = threading.Thread(target=write)
        client.start()
        try:
            yield errors
        finally:
            is_over.set()
            client.join()


def settles(holds):
    deadline = time.monotonic() + SETTLE_SECONDS
    while not holds():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.5)
    return True
