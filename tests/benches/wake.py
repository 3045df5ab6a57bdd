"""Measures the sleep of a Compose project with a web service, a worker, Postgres and Redis.

latency: the time from a stopped project to its first response, with `docker compose start`, with `docker start` in
dependency order, and with Maelstrom. Each round measures all three in random order, and figures are medians.
With --full, the node has more projects than fit, and only a lack of memory puts them to sleep.
cycles: requests at random moments of the project's sleep, through one node and through three.
density: many projects on one node, of which a few are in use while a monitor probes all.

Needs root and a local Docker engine. Exits with 1 if a target is missed, or a request or job is lost.
"""
import argparse
import json
import os
import random
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from statistics import median

from harness import Failure, Node, call, docker, get, run, until, workspace
from report import table, target

IMAGE = 'maelstrom-wake'
FILE = Path(__file__).resolve().parent / 'wake/compose.yaml'
COMPOSE, DOCKER, MAELSTROM = '`docker compose start`', '`docker start`, in order', 'Maelstrom'


def seconds(action):
    start = time.perf_counter()
    action()
    return time.perf_counter() - start


def running(project):
    return [it for it in docker('GET', '/containers/json') if it['Labels'].get('maelstrom.component', '').startswith(f'{project}-')]


class Project:
    def __init__(self, node, name, idle):
        self.node, self.name, self.host = node, f'{name}-{node.http}', f'{name}.localhost'
        route = {'host': self.host, 'port': 8000, 'probes': ['/health']}
        overrides = Path(f'{name}.yaml')
        overrides.write_text(json.dumps({'x-maelstrom': {'idle': idle}, 'services': {'web': {'x-maelstrom': {'http': route}}}}))
        node.ctl('deploy', '--yes', '--project-name', self.name, '--file', FILE, '--file', overrides)

    def get(self, path='/', node=None):
        return get('127.0.0.1', (node or self.node).http, self.host, path)

    def until_asleep(self):
        until(f'{self.name} is asleep', lambda: not running(self.name), 300, 0.2)

    def wakes(self, kind='awake'):
        """The texts of the wakes, or other events, that the event log still has, by time."""
        events = json.loads(self.node.ctl('events', '--tail', 1000, '--output', 'json'))['items']
        return {event['at']: event['text'] for event in events if event['kind'] == kind and event['subject'] == self.name}


def docker_node(stack, programs, *flags):
    """A node whose projects' containers, volumes and networks are removed after it has stopped."""
    def remove_leftovers():
        if stopped := run('docker', 'ps', '--all', '--quiet', '--filter', f'name=^maelstrom-.*-{node.http}-').split():
            run('docker', 'rm', *stopped)
        for kind in 'network', 'volume':
            names = run('docker', kind, 'ls', '--format', '{{.Name}}').split()
            if ours := [name for name in names if f'-{node.http}_' in name]:
                run('docker', kind, 'rm', *ours)
    stack.callback(remove_leftovers)
    node = Node(stack, programs, '--runtime', 'docker', *flags)
    return node


def latency(stack, programs, options):
    compose = partial(run, 'docker-compose', '--project-name', IMAGE, '--file', FILE)
    stack.callback(compose, 'down', '--volumes')
    compose('up', '--detach')

    def start(*services):
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda service: docker('POST', f'/containers/{IMAGE}-{service}-1/start'), services))

    def start_in_order():
        start('cache', 'db')
        until('Postgres is ready', partial(run, 'docker', 'exec', f'{IMAGE}-db-1', 'pg_isready', '-h', '127.0.0.1'), interval=0.02)
        start('worker', 'web')

    def first_response(start_all):
        elapsed = seconds(lambda: (start_all(), until('web responds', partial(get, '127.0.0.1', 8000), 120, 0.02)))
        # A worker that has yet to install its signal handler would take its whole grace period.
        time.sleep(2)
        compose('stop')
        return elapsed

    first_response(lambda: None)
    # Four projects fit, and the node keeps room for one of them.
    node = docker_node(stack, programs, '--memory', '2Gi')
    count, idle = (5, '7d') if options.full else (1, '2s')
    projects = [Project(node, f'shop{index}', idle) for index in range(count)]

    def settle():
        for project in projects[:2]:
            project.until_asleep()

    def wake():
        projects.append(projects.pop(0))
        elapsed = seconds(projects[-1].get)
        settle()
        return elapsed

    settle()
    methods = {COMPOSE: partial(first_response, partial(compose, 'start')), DOCKER: partial(first_response, start_in_order),
               MAELSTROM: wake}
    rounds = [{name: methods[name]() for name in random.sample(list(methods), len(methods))} for _ in range(options.rounds)]
    ratios = {name: median(times[name] / times[DOCKER] for times in rounds) for name in methods}
    table([f'First response, {options.rounds} rounds', 'Seconds', 'Ratio'],
          [[name, f'{median(times[name] for times in rounds):.2f}', f'{ratios[name]:.2f}'] for name in methods])
    print(f'\nThe last wake: {list(projects[-1].wakes().values())[-1]}')
    yield target('Maelstrom relative to docker start', ratios[MAELSTROM], at_most=1.3 if options.full else 1.1)


def cycles(stack, programs, options):
    first = docker_node(stack, programs)
    project, nodes, jobs, rows = Project(first, 'shop', '1s'), [first], [], []
    for count in options.nodes:
        while len(nodes) < count:
            token = run(programs / 'maelstromd', 'token', '--data-dir', Path(first.socket).parent).strip()
            nodes.append(Node(stack, programs, '--runtime', 'process', '--name', f'n{len(nodes) + 1}',
                              '--join', f'127.0.0.1:{first.http + 3}', MAEL_JOIN_TOKEN=token))
            until('the node has the route', partial(project.get, '/', nodes[-1]))
        before, wakes, sleeps, failures, sent = {*project.wakes(), *project.wakes('asleep')}, set(), set(), [], len(jobs)

        def enqueue(job, delay):
            time.sleep(delay)
            try:
                project.get(f'/enqueue/{job}', random.choice(nodes))
                jobs.append(job)
            except (OSError, Failure) as error:
                failures.append(error)  # noqa: B023
                print(f'job {job}: {error}', flush=True)

        while len(wakes) < options.wakes and len(failures) < 10:
            # Before, during and after the stop, and a second request during the wake.
            delay, job = random.uniform(0.8, 6), len(jobs) + len(failures)
            with ThreadPoolExecutor() as pool:
                list(pool.map(enqueue, (job, job + 1), (delay, delay + random.expovariate(2))))
            wakes |= set(project.wakes()) - before
            sleeps |= set(project.wakes('asleep')) - before
        project.until_asleep()
        # The worker may be left with jobs that it had no time to begin.
        until('the jobs are done', lambda: len(json.loads(project.get())['done']) >= len(jobs))
        state = json.loads(project.get())
        wrong = sum(state['done'].count(job) != 1 for job in jobs)
        rows.append([count, len(sleeps), len(wakes) - len(sleeps), len(jobs) - sent + len(failures), len(failures), wrong, state['crashes']])
        yield not (failures or wrong or state['crashes'])
    table(['Nodes', 'Wakes from sleep', 'Wakes while stopping', 'Requests', 'Failed', 'Jobs not done once', 'Crash recoveries'],
          [list(map(str, row)) for row in rows])


def density(stack, programs, options):
    node, projects, rows = docker_node(stack, programs, '--memory', '4Gi'), [], []

    def measure_idle():
        for project in projects:
            project.until_asleep()
        until('each volume has its first snapshot', lambda: 2 * len(projects) == len(
            {snapshot['volume'] for snapshot in call(node.socket, 'GET', '/v1/snapshots')['items']}), 3600, 5)
        time.sleep(30)
        before = node.cpu()
        time.sleep(60)
        rows.append([str(len(projects)), f'{node.rss():.0f}', f'{(node.cpu() - before) / 60e4:.2f}'])

    projects.append(Project(node, 'p0', '10s'))
    measure_idle()
    with ThreadPoolExecutor(3) as pool:
        projects += pool.map(lambda index: Project(node, f'p{index}', '10s'), range(1, options.projects))
    measure_idle()
    table(['Sleeping projects', 'Daemon memory, MiB', 'Daemon CPU, % of a core'], rows)

    used, is_over = random.sample(projects, min(len(projects) // 2, 18)), threading.Event()
    before = {project: project.wakes() for project in projects if project not in used}

    def monitor():
        rounds = 0
        while not rounds or not is_over.wait(60):
            rounds += all(project.get('/health') for project in before)
        return rounds

    def use(project):
        # The six begin in turn, as people do.
        time.sleep(random.uniform(0, 20))
        first = seconds(project.get)
        for _ in range(40):
            time.sleep(1)
            project.get()
        return first

    with ThreadPoolExecutor(7) as pool:
        probed = pool.submit(monitor)
        try:
            times = list(pool.map(use, used))
        finally:
            is_over.set()
    print(f'\n{len(used)} projects were used, six at a time. First response: median {median(times):.1f} s, at most {max(times):.1f} s.')
    woken = sum(bool(set(project.wakes()) - set(wakes)) for project, wakes in before.items())
    yield target(f'Projects woken by {probed.result()} rounds of probes', woken, at_most=0)

    def restart_node():
        node.restart()
        for project in projects:
            until('its probe succeeds', partial(project.get, '/health'), 300)

    restart = seconds(restart_node)
    awake = sum(bool(running(project.name)) for project in projects)
    print(f'Restart of the daemon until all probes succeed: {restart:.1f} s. First response after it: {seconds(projects[0].get):.1f} s.')
    yield target('Projects awake after the restart', awake, at_most=0)


def main():
    scenarios = {scenario.__name__: scenario for scenario in (latency, cycles, density)}
    parser = argparse.ArgumentParser(prog='scripts/bench wake', description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument('scenario', nargs='?', choices=scenarios, default='latency', help='default: %(default)s')
    parser.add_argument('--rounds', type=int, default=9, help='of latency (default: %(default)s)')
    parser.add_argument('--full', action='store_true', help='of latency: on a node whose memory is full')
    parser.add_argument('--wakes', type=int, default=100, help='of cycles, for each number of nodes (default: %(default)s)')
    parser.add_argument('--nodes', type=int, nargs='+', default=[1, 3], help='of cycles, ascending (default: 1 3)')
    parser.add_argument('--projects', type=int, default=100, help='of density (default: %(default)s)')
    options = parser.parse_args()
    programs = Path(os.environ['MAEL_BIN']).resolve()
    if not run('docker', 'images', '--quiet', IMAGE):
        run('bash', FILE.parents[2] / 'support/base-images.sh', '', 'wake')
    with workspace() as stack:
        return not all(list(scenarios[options.scenario](stack, programs, options)))


if __name__ == '__main__':
    sys.exit(main())
