"""Measures how long containers take to scale from zero, and how much memory parked containers use.

Each round measures every method in random order, from the request to the end of the response. Ratios and differences
are computed within a round, and all figures are medians of the rounds. Needs root and a local Docker engine. Exits with
1 if a target is missed.

Without Maelstrom, the Lambda function gets its event from a minimal Runtime API that this program serves on Docker's
bridge, and is timed until it posts its response. That baseline includes no HTTP front end.
"""
import argparse
import json
import os
import random
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from statistics import median
from urllib.parse import quote

from harness import Failure, Node, call, docker, get, mebibytes, run, until, workspace
from report import bar_charts, table, target

IMAGE = 'maelstrom-bench'
FLASK = 'import flask; app = flask.Flask("app"); app.get("/")(lambda: "hello"); app.run("0.0.0.0", 8080)'
EXPRESS = 'require("express")().get("/", (request, response) => response.send("hello")).listen(8080)'
WORKLOADS = {'httpd': {'command': ['busybox', 'httpd', '-f', '-p', '8080', '-h', '/var/task'], 'port': 8080},
             'Flask': {'command': ['python3', '-c', FLASK], 'port': 8080},
             'Express': {'command': ['node', '-e', EXPRESS], 'port': 8080},
             'Lambda': {'command': ['python3', '-m', 'awslambdaric', 'function.handler'], 'kind': 'function'},
             'Job': {'command': ['busybox', 'true'], 'kind': 'job'}}
DOCKER, PROGRAM, PARKED = 'Docker', 'Program alone', 'Maelstrom'
UNPARKED, FROZEN = 'Maelstrom, not parked', 'Maelstrom, frozen'
# Seconds between measurements, so that background work of one does not slow down the next.
PAUSE = 0.2


def milliseconds(action):
    time.sleep(PAUSE)
    start = time.perf_counter()
    action()
    return (time.perf_counter() - start) * 1e3


class Invocation(BaseHTTPRequestHandler):
    """The two calls of the Lambda Runtime API that one event takes."""

    def do_GET(self):
        # The client crashes without some of these headers.
        self.wfile.write(b'HTTP/1.1 200 OK\r\nLambda-Runtime-Aws-Request-Id: 1\r\nLambda-Runtime-Deadline-Ms: %d\r\n'
                         b'Lambda-Runtime-Invoked-Function-Arn: bench\r\nContent-Type: application/json\r\n'
                         b'Content-Length: 2\r\nConnection: close\r\n\r\n{}' % ((time.time() + 30) * 1e3))

    def do_POST(self):
        self.server.result = self.rfile.read(int(self.headers['Content-Length']))
        self.wfile.write(b'HTTP/1.1 202 Accepted\r\nContent-Length: 0\r\nConnection: close\r\n\r\n')


class RuntimeApi(HTTPServer):
    timeout, result = 30, None

    def __init__(self):
        super().__init__((docker('GET', '/networks/bridge')['IPAM']['Config'][0]['Gateway'], 0), Invocation)

    def invoke(self):
        self.handle_request()
        self.handle_request()
        if self.result != b'"hello"':
            raise Failure(f'the function responded with {self.result}')


class Container:
    """A container that is started without Maelstrom."""

    def __init__(self, stack, api, command, **host_config):
        self.api, env = api, ['AWS_LAMBDA_RUNTIME_API={}:{}'.format(*api.server_address)]
        created = docker('POST', '/containers/create', {'Image': IMAGE, 'Cmd': command, 'Env': env, 'HostConfig': host_config})
        self.path = f'/containers/{created["Id"]}'
        stack.callback(docker, 'DELETE', f'{self.path}?force=true')
        docker('POST', f'{self.path}/start')
        self.address = docker('GET', f'{self.path}/json')['NetworkSettings']['Networks']['bridge']['IPAddress']

    def wait(self, workload):
        if 'port' in workload:
            until('the container responds', partial(get, self.address, workload['port']), interval=0.001)
        elif workload['kind'] == 'function':
            self.api.invoke()
        elif docker('POST', f'{self.path}/wait')['StatusCode']:
            raise Failure('the job failed')


def docker_start(workload):
    with RuntimeApi() as api, ExitStack() as stack:
        return milliseconds(lambda: Container(stack, api, workload['command']).wait(workload))


def program_start(workload):
    """From `exec` in a running container to the first response."""
    with RuntimeApi() as api, ExitStack() as stack:
        command = ['sh', '-c', 'read line </gate; exec "$@"', 'sh', *workload['command']]
        container = Container(stack, api, command, Binds=[f'{os.getcwd()}/gate:/gate'])
        return milliseconds(lambda: (Path('gate').write_text('\n'), container.wait(workload)))


def containers(*labels):
    return docker('GET', f'/containers/json?all=true&filters={quote(json.dumps({"label": labels}))}')


class Component:
    def __init__(self, node, name, workload, **idle):
        self.node, self.name = node, f'{name.lower()}-{node.http}'
        defaults = {'image': IMAGE, 'pull': 'never', 'stop': {'signal': 'SIGKILL'}, 'idle': idle or {'stop': '100ms'}}
        call(node.socket, 'PUT', f'/v1/components/{self.name}', defaults | workload)
        call(node.socket, 'PUT', f'/v1/sources/{self.name}', {'component': self.name, 'http': {'host': f'{self.name}.localhost'}})

    def request(self):
        get('127.0.0.1', self.node.http, f'{self.name}.localhost')

    def states(self):
        return [item['state'] for item in call(self.node.socket, 'GET', '/v1/instances')['items'] if item['component'] == self.name]

    def containers(self):
        return containers(f'maelstrom.component={self.name}')

    def cold_start(self, parked):
        used = {container['Id'] for container in self.containers()}
        elapsed = milliseconds(self.request)
        until(f'{self.name} is scaled to zero', lambda: not self.states())
        until(f'{self.name} has {parked} parked containers', lambda: [True] * parked == [
            c['State'] == 'running' and 'maelstrom.parked' in c['Labels'] and c['Id'] not in used for c in self.containers()])
        return elapsed

    def thaw(self, state):
        elapsed = milliseconds(self.request)
        until(f'{self.name} is frozen', lambda: self.states() == [state])
        return elapsed


def latency(start_node, options):
    default, unparked, methods = start_node(), start_node('--parked-containers', 0), {}
    os.mkfifo('gate')
    for name in options.workloads:
        workload = WORKLOADS[name]
        methods[name, DOCKER] = partial(docker_start, workload)
        methods[name, UNPARKED] = partial(Component(unparked, name, workload).cold_start, parked=0)
        methods[name, PARKED] = partial(Component(default, name, workload).cold_start, parked=1)
        if workload.get('kind') != 'job':
            methods[name, PROGRAM] = partial(program_start, workload)
            # A function is frozen by its supervisor after each event, which the node does not show.
            freeze, state = ('100ms', 'frozen') if 'port' in workload else ('0s', 'ready')
            methods[name, FROZEN] = partial(Component(unparked, f'{name}-frozen', workload, freeze=freeze, stop='1h').thaw, state)
    # The first round warms caches and parks the first containers.
    _, *rounds = [{key: methods[key]() for key in random.sample(list(methods), len(methods))} for _ in range(options.rounds + 1)]
    times = {key: median(times[key] for times in rounds) for key in methods}
    ratios = {key: median(times[key] / times[key[0], DOCKER] for times in rounds) for key in methods}
    print(f'Medians of {options.rounds} rounds, with the ratio to Docker in parentheses.')
    table(['First response, ms', *options.workloads],
          [[method] + [f'{times[name, method]:,.1f} ({ratios[name, method]:.2f})' if (name, method) in times else ''
                       for name in options.workloads] for method in (DOCKER, UNPARKED, PARKED, PROGRAM, FROZEN)])
    bar_charts(options.plot, {f'{name}: milliseconds to the first response': {key[1]: times[key] for key in times if key[0] == name}
                              for name in options.workloads[:2]})
    print()
    if 'httpd' in options.workloads:
        yield target('httpd relative to Docker', ratios['httpd', PARKED], at_most=0.1)
    if 'Flask' in options.workloads:
        added = median(times['Flask', PARKED] - times['Flask', PROGRAM] for times in rounds)
        yield target("Milliseconds added to Flask's own start", added, at_most=20)


def container_memory(container):
    """MiB charged to the container's cgroup, which includes kernel memory, and the proportional set size of its shim."""
    process = Path(f'/proc/{docker("GET", f"/containers/{container}/json")["State"]["Pid"]}')
    groups = dict(line.split(':', 2)[1:] for line in (process / 'cgroup').read_text().splitlines())
    usage = f'memory{groups["memory"]}/memory.usage_in_bytes' if 'memory' in groups else f'{groups[""]}/memory.current'
    shim = (process / 'stat').read_text().rpartition(')')[2].split()[1]
    return int(Path(f'/sys/fs/cgroup/{usage}').read_text()) / 2**20, mebibytes(f'/proc/{shim}/smaps_rollup', 'Pss')


def memory(start_node, options):
    node = start_node()
    components = [Component(node, f'idle{n}', WORKLOADS['httpd']) for n in range(options.components)]
    names = {component.name for component in components}
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(Component.request, components))
    until('all components are scaled to zero', lambda: not call(node.socket, 'GET', '/v1/instances')['items'], 300, 1)

    def states():
        return {c['Id']: c['State'] for c in containers('maelstrom.parked') if c['Labels']['maelstrom.component'] in names}

    def settled():
        before = states()
        time.sleep(5)
        return set(before.values()) == {'running'} and before == states() and before
    parked = until('the set of parked containers is stable', settled, 300)
    cgroups, shims = map(sum, zip(*map(container_memory, parked)))
    percent = 100 * (cgroups + shims) / mebibytes('/proc/meminfo', 'MemTotal')
    table(['Idle components', 'Parked containers', 'Containers, MiB', 'Shims, MiB', "Share of the node's memory"],
          [[str(len(components)), str(len(parked)), f'{cgroups:.0f}', f'{shims:.0f}', f'{percent:.2f}%']])
    print()
    yield target("Percent of the node's memory", percent, at_most=2)


def main():
    parser = argparse.ArgumentParser(prog='scripts/bench coldstart', description=__doc__)
    parser.add_argument('--only', choices=['latency', 'memory'])
    parser.add_argument('--workloads', nargs='+', choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument('--rounds', type=int, default=9)
    parser.add_argument('--components', type=int, default=200, help='number of idle components (default: %(default)s)')
    parser.add_argument('--plot', type=os.path.abspath, default='target/coldstart.svg', help='default: %(default)s')
    options = parser.parse_args()
    programs, verdicts = Path(os.environ['MAEL_BIN']).resolve(), []
    if not run('docker', 'images', '--quiet', IMAGE):
        tools = os.environ.get('MAELSTROM_TOOLS', Path.home() / '.cache/maelstrom-tools')
        run('bash', Path(__file__).parent.parent / 'support/base-images.sh', tools, 'bench')
    for scenario in latency, memory:
        if options.only in (None, scenario.__name__):
            with workspace() as stack:
                verdicts += scenario(partial(Node, stack, programs, '--runtime', 'docker'), options)
    return not all(verdicts)


if __name__ == '__main__':
    sys.exit(main())
