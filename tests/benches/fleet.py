"""Measures what each node of a cluster costs as the cluster grows, and how it handles a failed node.

Real daemons with the process runtime share this machine. Exits with 1 if a request fails.
"""
import argparse
import contextlib
import os
import random
import signal
import statistics
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException
from pathlib import Path

from harness import Failure, Node, call, get, run, until, workspace

ACTIVE_COMPONENTS = 20
REQUEST_INTERVAL = 0.2
SAMPLE_SECONDS = 60
PATIENCE_SECONDS = 600


class Load:
    """Requests each active component on new connections to random nodes."""

    def __init__(self, nodes):
        self.nodes, self.latencies, self.errors = nodes, [], []
        self.pending = {}
        self.done = threading.Event()
        self.clients = [threading.Thread(target=self.client, args=[n]) for n in range(ACTIVE_COMPONENTS)]

    def __enter__(self):
        for client in self.clients:
            client.start()
        return self

    def __exit__(self, *_):
        self.done.set()
        for client in self.clients:
            client.join()

    def slowest(self):
        """Includes the requests that are still waiting."""
        return max(self.latencies + [time.monotonic() - start for start in self.pending.copy().values()])

    def client(self, number):
        while not self.done.wait(REQUEST_INTERVAL):
            self.pending[number] = time.monotonic()
            try:
                get('127.0.0.1', random.choice(self.nodes).http, f'app{number}.localhost')
            except (OSError, HTTPException, Failure) as error:
                self.errors.append(error)
            self.latencies.append(time.monotonic() - self.pending.pop(number))


def items(node, path):
    return call(node.socket, 'GET', f'/v1/{path}')['items']


def define(node, name):
    call(node.socket, 'PUT', f'/v1/components/{name}', {'command': [str(node.programs / 'maelstromd'), 'hello']})
    call(node.socket, 'PUT', f'/v1/sources/{name}', {'component': name, 'http': {'host': f'{name}.localhost'}})


def await_all(nodes, what, check):
    for node in nodes:
        until(what, lambda: check(node), PATIENCE_SECONDS)  # noqa: B023


@contextlib.contextmanager
def timed(results, label):
    start = time.monotonic()
    yield
    results[label] = f'{time.monotonic() - start:.2f}'


def sample(results, label, nodes):
    before = [node.cpu() for node in nodes]
    time.sleep(SAMPLE_SECONDS)
    percent = [(node.cpu() - start) / SAMPLE_SECONDS / 1e4 for node, start in zip(nodes, before)]
    memory = [node.rss() for node in nodes]
    results[f'{label}: CPU per node, % of a core'] = f'{statistics.median(percent):.1f} ({max(percent):.1f})'
    results[f'{label}: resident memory per node, MiB'] = f'{statistics.median(memory):.0f} ({max(memory):.0f})'


def fail_busiest_node(results, label, load, failure):
    """Sends the daemon a signal, after the clients have stopped connecting to it."""
    hosts = [instance['node'] for instance in items(load.nodes[0], 'instances')]
    victim = max(load.nodes, key=lambda node: hosts.count(node.name))
    load.nodes = [node for node in load.nodes if node is not victim]
    time.sleep(2)
    load.latencies.clear()
    victim.child.send_signal(failure)
    try:
        time.sleep(20)
        results[f'{label}: slowest request, s'] = f'{load.slowest():.2f}'
    finally:
        # So that it stops its instances in the end.
        if failure == signal.SIGKILL:
            victim.restart()
        else:
            victim.child.send_signal(signal.SIGCONT)


def measure(programs, size, components):
    results = {}
    with workspace() as stack:
        def start(name, *flags):
            node = Node(stack, programs, '--runtime', 'process', '--api', 'none', '--name', name, *flags)
            node.name = name
            return node

        nodes = [start('n0')]
        Path('token').touch(0o600)
        Path('token').write_text(run(programs / 'maelstromd', 'token', '--data-dir', Path(nodes[0].socket).parent))
        with timed(results, 'Starting the nodes in turn, until each knows all, s'):
            nodes += [start(f'n{n}', '--token-file', 'token') for n in range(1, size)]
            await_all(nodes, 'all nodes are alive',
                      lambda node: [peer['state'] for peer in items(node, 'nodes')] == ['alive'] * size)
        with timed(results, 'Defining all components and routes, until every node has them, s'):
            with ThreadPoolExecutor(8) as pool:
                list(pool.map(lambda n: define(nodes[0], f'app{n}'), range(components)))
            await_all(nodes, 'all routes have arrived', lambda node: len(items(node, 'sources')) == components)

        # The release of a component that is scaled to zero ends after ten seconds.
        time.sleep(30)
        sample(results, 'Idle', nodes)
        with Load(nodes) as load:
            sample(results, 'With traffic', nodes)
            with timed(results, 'Deploying a component, until it responds through every node, s'):
                define(nodes[0], 'new')
                await_all(nodes, 'it responds', lambda node: get('127.0.0.1', node.http, 'new.localhost'))
            fail_busiest_node(results, 'Killed node', load, signal.SIGKILL)
            fail_busiest_node(results, 'Unresponsive node', load, signal.SIGSTOP)
        results['Failed requests'] = str(len(load.errors))
    return results, load.errors


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument('--nodes', type=int, nargs='+', default=[5, 50], help='cluster sizes, each at least 3')
    parser.add_argument('--components', type=int, default=1000, help=f'at least {ACTIVE_COMPONENTS}')
    args = parser.parse_args()
    columns, errors = zip(*(measure(Path(os.environ['MAEL_BIN']), size, args.components) for size in args.nodes))
    print('| Measurement |', *(f'{size} nodes |' for size in args.nodes))
    print('| --- |', *('---: |' for _ in args.nodes))
    for label in columns[0]:
        print(f'| {label} |', *(f'{column[label]} |' for column in columns))
    return '\n'.join(str(error) for some in errors for error in some[:10]) or None


if __name__ == '__main__':
    sys.exit(main())
