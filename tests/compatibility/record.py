#!/usr/bin/env python3
"""Records the data directory and a backup of a release, for tests/it/lifecycle/compatibility.rs.

Usage: tests/compatibility/record.py BINARY-DIRECTORY tests/compatibility/VERSION
"""

import os
import re
import string
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from urllib.parse import quote

# The cluster key is all zeros, and the node is its own seed.
TOKEN = "mael1-0000000003zet0000000000000000000000000000000000000000000000000001wrk4dse60q30bhh78rkgcsq6jbwry2j"
COMPOSE = """
name: shop
services:
  report:
    command: [sh, report.sh]
    environment: {RELEASE: "%d"}
    x-maelstrom: {kind: job, code: code, http: ["GET /reports/{id}"]}
"""
SLEEPING = """
name: wiki
x-maelstrom: {idle: 1h}
services:
  cache:
    command: [sleep, infinity]
  worker:
    command: [sleep, infinity]
    depends_on: [cache]
"""


def dump(root, paths):
    """Yields `file SIZE PATH`, and then `OFFSET PERCENT-ENCODED-BYTES` for everything but runs of zeros."""
    for path in sorted(paths):
        data = path.read_bytes()
        yield f"file {len(data)} {path.relative_to(root)}\n"
        for run in re.finditer(rb"[^\0](?:\0{0,3}[^\0]){0,199}", data):
            yield f"{run.start()} {quote(run[0], safe=string.punctuation.replace('%', ''))}\n"


def main(binaries, out, work):
    data = work / "data"
    env = {"PATH": f"{binaries}:{os.defpath}", "HOME": str(work), "MAEL_NODE": f"unix:{data}/maelstrom.sock"}

    def maelctl(*args, stdin=""):
        return subprocess.check_output(["maelctl", *args], input=stdin, text=True, env=env, cwd=work)

    flags = "--name n1 --runtime process --api none --http 127.0.0.1:18008 --peer 127.0.0.1:18374"
    command = ["maelstromd", "serve", "--data-dir", data, "--token", TOKEN]
    daemon = subprocess.Popen(command + flags.split(), env=env)
    try:
        time.sleep(5)
        maelctl("comp", "put", "peek", "--kind", "job", "--command", "sh -c 'echo $PASSWORD $LEVEL'")
        maelctl("secret", "put", "PASSWORD", "--component", "peek", "--file", "-", stdin="example")
        maelctl("cfg", "put", "LEVEL=debug", "--component", "peek")
        maelctl("node", "set", "n1", "--label", "zone=a")
        (work / "code").mkdir()
        (work / "code/report.sh").write_text("echo release $RELEASE\n")
        for release in (1, 2):
            (work / "compose.yaml").write_text(COMPOSE % release)
            maelctl("deploy", "--host", "shop.example.com", "--allow", "host-process", "--yes")
        (work / "compose.yaml").write_text(SLEEPING)
        maelctl("deploy", "--allow", "host-process", "--yes")
        maelctl("run", "peek")
        maelctl("backup", "run", "--file", "backup")
    finally:
        daemon.terminate()
        daemon.wait()
    files = [path for path in data.rglob("*") if path.is_file() and path.name not in ("lock", "reserve")]
    out.mkdir(exist_ok=True)
    (out / "disk.txt").write_text("".join(dump(work, [*files, work / "backup"])))


with tempfile.TemporaryDirectory() as directory:
    main(Path(sys.argv[1]).resolve(), Path(sys.argv[2]), Path(directory))
