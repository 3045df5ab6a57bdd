"""A client of the Docker API. A `docker` process for each question would use more CPU than the tested tools."""

import http.client
import json
import socket
import struct
import time
from urllib.parse import quote


class EngineError(Exception):
    """The engine refused a call, usually because the container has stopped or is gone."""


class Engine:
    def __init__(self, docker_host):
        self.docker_host = docker_host

    def open(self, method, path, body=None, timeout=60):
        connection = http.client.HTTPConnection("docker")
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.settimeout(timeout)
        connection.sock.connect(self.docker_host.removeprefix("unix://"))
        headers = {"Content-Type": "application/json", "Connection": "close"}
        connection.request(method, path, body and json.dumps(body), headers)
        response = connection.getresponse()
        if response.status >= 300:
            raise EngineError(f"{method} {path}: {response.status} {response.read().decode().strip()}")
        return response

    def call(self, method, path, body=None):
        with self.open(method, path, body) as response:
            return json.loads(response.read() or "null")

    def list(self, path, stopped=False, **filters):
        return self.call("GET", f"{path}?all={int(stopped)}&filters={quote(json.dumps(filters))}")

    def events(self, **filters):
        """Subscribes at once, and returns an endless iterator."""
        return map(json.loads, self.open("GET", f"/events?filters={quote(json.dumps(filters))}", timeout=None))

    def shell(self, container, script):
        """Returns the standard output of a script in a container, once no snapshot freezes that."""
        for _ in range(100):
            output = self.exec(container, script)
            if "cannot exec in a paused container" not in output:
                break
            time.sleep(0.1)
        return output

    def exec(self, container, script):
        request = {"Cmd": ["sh", "-c", script], "AttachStdout": True}
        session = self.call("POST", f"/containers/{container}/exec", request)["Id"]
        output = b""
        with self.open("POST", f"/exec/{session}/start", {"Detach": False}) as response:
            while header := response.read(8):
                output += response.read(struct.unpack(">4xI", header)[0])
        return output.decode()
