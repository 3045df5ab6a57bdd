"""Applies the files of a sequence with both tools, and compares the results."""

import difflib
import time
import traceback
from concurrent.futures import ThreadPoolExecutor

import rules
from observation import evident_facts, observe
from projects import Project, sequence
from tools import Compose, Maelstrom

# How long the facts may take to agree after both tools have returned.
SETTLE_SECONDS = 20
MAELCTL_TIMED_OUT = 7


class Trial:
    """Takes one project through its sequence, up to the first difference."""

    def __init__(self, files, directory, recorder, timeout):
        self.files = list(files)
        self.recorder = recorder
        self.compose, self.maelstrom = Compose(directory, timeout), Maelstrom(directory, timeout)
        self.deployed = self.files[0]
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

    def new_events(self):
        """All events of the project under Maelstrom, and the index of the first since the last call."""
        history = self.recorder.history(self.deployed)
        first, self.checked_events = self.checked_events, len(history)
        return history, first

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


class TopologyTrial(Trial):
    def __init__(self, seed, edits, *arguments):
        super().__init__(sequence(seed, edits), *arguments)
        self.deployed = Project(self.files[0].name, self.files[0].port_range)
        self.names = set()  # Includes the names of earlier files, which must no longer resolve.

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

        history, first = self.new_events()
        differences += rules.unplanned_restarts(history[first:], new, self.maelstrom.transcript)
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
