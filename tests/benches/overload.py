"""Measures goodput, load balancing, outlier ejection and the time to an alert on three nodes with default settings,
and replays healthy traffic through nginx and through one and three nodes.

The load is open loop: arrivals are a Poisson process, latency counts from the scheduled arrival (which avoids
coordinated omission), and most clients give up after 5 s. Handlers sleep, so that the CPU is not the bottleneck. Every
scenario gets a new cluster and every measurement a new component, so nothing is learned from an earlier one. Exits
with 1 if a target is missed.
"""
import argparse
import asyncio
import contextlib
import itertools
import json
import math
import random
import re
import resource
import shutil
import sys
import tempfile
import time
from collections import Counter, defaultdict
from dataclasses import dataclass
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent / 'browser'))
from cluster import NGINX, Cluster
from processes import Failure, Processes, free_ports, until
from report import BLUE, ORANGE, svg, table, text

SCENARIOS = ['function', 'gunicorn', 'patience1', 'patience3', 'balancing', 'outliers', 'healthy1', 'healthy3',
             'starts', 'outages']
NODES, CLIENT_TIMEOUT = 3, 5
# Targets: a fraction of capacity, seconds, a multiple of HAProxy's or nginx's latency, and a fraction of the requests.
MIN_GOODPUT, MAX_RECOVERY, MAX_LATENCY_RATIO, MAX_OUTLIER_SHARE = 0.9, 5, 1.2, 0.05
# Seconds for which recovery is observed, and seconds that outlier detection may take.
RECOVERY_WINDOW, DETECTION_TIME = 8, 10
# Seconds from the first failed request to the alert, and seconds for which a false alert is awaited after the traffic.
MAX_TIME_TO_ALERT, ALERT_WINDOW = 60, 20
# Seconds after which simultaneous calls to a cold function have all started, if it sleeps for 3 s to initialize.
MAX_TIME_TO_START = 8

HAPROXY = """listen instances
    bind 127.0.0.1:{port}
    mode http
    balance leastconn
    timeout connect 5s
    timeout client 1m
    timeout server 1m
"""


@dataclass
class Workload:
    flags: list
    workers: int
    service_time: float

    @property
    def nominal_capacity(self):
        return self.workers / self.service_time


def function(service_time):
    return Workload(['--kind', 'function', '--command', f'{sys.executable} -S overload_app.py'], NODES, service_time)


def gunicorn(service_time):
    return Workload(['--command', f'{shutil.which("gunicorn")} --workers 2 overload_app:wsgi'], 2 * NODES, service_time)


@dataclass
class Client:
    """Has many source addresses by default, so that per-client limits do not shed the load."""
    target: str = 'GET /'
    timeout: float = CLIENT_TIMEOUT
    addresses: int = 250


@dataclass
class Site:
    """A healthy application. Each stream of traffic is a client, its requests per second, a start and a duration."""
    server: str
    flags: list
    streams: list
    start_time: float = 0


# Enough threads that no request waits, as in a server with an event loop.
UNLIMITED = '--threads 500'
PAGES = Client('GET /sleep/0.005'), 3, 0, 40
WEBHOOKS = Client('POST /sleep/1', 30, addresses=1), 20, 0, 20
SITES = {
    # One replica at 1.5 times its capacity for 10 s.
    'spike': Site('--workers 4', ['--min', 1, '--max', 1],
                  [(Client('GET /sleep/0.2', 30), 5, 0, 30), (Client('POST /sleep/0.2', 30), 25, 5, 10)]),
    # The functions start from zero. Behind nginx, a pool of ten is warm.
    'webhooks': Site('--threads 10', function(1).flags, [WEBHOOKS]),
    'webhooks-max10': Site('--threads 10', [*function(1).flags, '--max', 10], [WEBHOOKS]),
    'mixed': Site(UNLIMITED, ['--min', 1], [PAGES, (Client('GET /sleep/10', 30), 10, 0, 30)]),
    # Pages would time out if they waited for the instances that the polls cause to start.
    'polls': Site(UNLIMITED, ['--min', 1], [PAGES, (Client('GET /sleep/25', 60), 20, 3, 5)], start_time=10),
    'reports': Site(UNLIMITED, ['--min', 1], [(Client('POST /sleep/50', 60), 1, 0, 5)]),
    'scanner': Site('--workers 2', ['--min', 1], [PAGES, (Client('GET /status/404', addresses=1), 10, 10, 10),
                                                  (Client('GET /status/500', addresses=1), 2, 10, 10)]),
}


def gunicorn_command(options):
    # With --preload, the port opens only after the application has loaded.
    return f'{shutil.which("gunicorn")} --preload {options} overload_app:wsgi'


@dataclass
class Sample:
    """One request. Times are seconds since the start of the load, and the status is 0 without a response."""
    arrival: float
    end: float
    status: int
    body: str

    @property
    def ok(self):
        return self.status == 200

    @property
    def latency(self):
        """A failure counts as a timeout, so that rejecting requests cannot improve a percentile."""
        return self.end - self.arrival if self.ok else CLIENT_TIMEOUT


def percentile(samples, fraction):
    return sorted(sample.latency for sample in samples)[math.ceil(len(samples) * fraction) - 1]


# ---- load generation ----

def poisson(rate, seconds):
    """Given their number, Poisson arrivals are uniformly distributed. Each half gets exactly the offered load."""
    rng = random.Random(1)
    return sorted((n % 2 + rng.random()) * seconds / 2 for n in range(round(rate * seconds)))


def evenly(rate, seconds, start=0):
    return [start + n / rate for n in range(round(rate * seconds))]


async def request(host, port, number, start, arrival, client=Client()):  # noqa: B008
    async def exchange():
        source = f'127.0.1.{1 + number % client.addresses}'
        reader, writer = await asyncio.open_connection('127.0.0.1', port, local_addr=(source, 0))
        with contextlib.closing(writer):
            writer.write(f'{client.target}?{number} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n'.encode())
            head, _, body = (await reader.read()).decode().partition('\r\n\r\n')
            return int(head[9:12] or 0), body
    try:
        status, body = await asyncio.wait_for(exchange(), start + arrival + client.timeout - time.monotonic())
    except (TimeoutError, ConnectionError):
        status, body = 0, ''
    return Sample(arrival, time.monotonic() - start, status, body)


async def open_loop(host, ports, arrivals, client=Client()):  # noqa: B008
    rng, start, requests, lag = random.Random(2), time.monotonic(), [], 0
    for number, arrival in enumerate(arrivals):
        await asyncio.sleep(start + arrival - time.monotonic())
        lag = max(lag, time.monotonic() - start - arrival)
        requests.append(asyncio.create_task(request(host, rng.choice(ports), number, start, arrival, client)))
    if lag > 0.25:
        print(f'warning: the load generator fell {lag:.1f} s behind; the machine is too busy', flush=True)
    return await asyncio.gather(*requests)


async def replay(host, ports, site):
    streams = (open_loop(host, ports, [start + arrival for arrival in poisson(rate, seconds)], client)
               for client, rate, start, seconds in site.streams)
    return list(itertools.chain(*await asyncio.gather(*streams)))


async def until_up(host, port):
    async def is_up():
        return (await open_loop(host, [port], [0], Client('GET /sleep/0')))[0].ok
    await until(is_up, 90, f'{host} responds on port {port}')


async def measure_capacity(host, ports, workload):
    """The sum of the workers' completion rates under a closed loop with two clients per worker."""
    start, completions = time.monotonic(), defaultdict(list)

    async def client(number):
        while (now := time.monotonic() - start) < 5:
            sample = await request(host, ports[number % NODES], number, start, now)
            if sample.ok:
                completions[sample.body].append(sample.end)
    await asyncio.gather(*map(client, range(2 * workload.workers)))
    return sum((len(ends) - 1) / (ends[-1] - ends[0]) for ends in completions.values() if len(ends) > 1)


# ---- scenarios ----

class SizedCluster(Cluster):
    def __init__(self, processes, size):
        super().__init__(processes)
        self.ports = [self.first + 3 * n for n in range(size)]

    async def start_node(self, n):
        if n < len(self.ports):
            await super().start_node(n)


class Bench:
    def __init__(self, cluster, options):
        self.cluster, self.options, self.ports = cluster, options, cluster.ports
        self.names = (f'app{n}' for n in itertools.count())
        self.verdicts = []

    def check(self, name, figures, is_met):
        self.verdicts.append(is_met)
        print(f'{name:18} {figures}{"" if is_met else "  !!!! TARGET MISSED"}', flush=True)

    @contextlib.asynccontextmanager
    async def deployed(self, workload):
        """Yields the hostname of a new component, its instances' addresses, and its median latency at low load."""
        cluster, name = self.cluster, next(self.names)
        host = f'{name}.localhost'
        await cluster.ctl('comp', 'put', name, '--min', NODES, '--max', NODES, '--cwd', cluster.folder,
                          '--env', f'SERVICE_TIME={workload.service_time}', *workload.flags)
        await cluster.publish(name)

        async def addresses():
            instances = (await cluster.instances(name)).values()
            started = [instance.get('address') for instance in instances if instance['state'] != 'starting']
            return len(started) == NODES and started
        instances = await until(addresses, 60, f'{name} has {NODES} instances')
        # Gunicorn listens before its workers have booted.
        await asyncio.gather(*(open_loop(host, [port], [0]) for port in self.ports))
        warmup = await open_loop(host, self.ports, evenly(0.3 * workload.nominal_capacity, 2))
        if not all(sample.ok for sample in warmup):
            raise Failure(f'{name} fails at low load: {warmup}')
        yield host, instances, percentile(warmup, 0.5)
        await cluster.ctl('es', 'rm', name)
        await cluster.ctl('comp', 'rm', name)

    async def goodput(self, name, workload):
        async with self.deployed(workload) as (host, _, _):
            capacity = await measure_capacity(host, self.ports, workload)
        # An underestimate would inflate every figure that follows.
        self.check(f'{name} capacity', f'{capacity:.1f}/s (nominal {workload.nominal_capacity:.1f}/s)',
                   capacity >= 0.9 * workload.nominal_capacity)
        points = [await self.goodput_at(name, workload, capacity, load) for load in self.options.loads]
        return {'capacity': capacity, 'points': points}

    async def goodput_at(self, name, workload, capacity, load):
        is_overload = load > 1
        seconds = self.options.seconds if is_overload else self.options.seconds / 2
        arrivals = poisson(load * capacity, seconds)
        # Evenly spaced, so that the probes do not queue behind each other.
        probe_arrivals = evenly(0.3 * capacity, RECOVERY_WINDOW, seconds) if is_overload else []
        async with self.deployed(workload) as (host, _, normal):
            samples = await open_loop(host, self.ports, arrivals + probe_arrivals)
        samples, probes = samples[:len(arrivals)], samples[len(arrivals):]
        served = [sample for sample in samples if sample.ok]

        def goodput(since):
            # By completion time: a backlog that drains after the load has ended is not goodput.
            return sum(since <= sample.end - normal < seconds for sample in served) / (seconds - since) / capacity
        whole, steady = goodput(0), goodput(seconds / 2)
        # The arrival of the last probe that failed or took over twice the normal latency.
        recovery = max((probe.arrival - seconds for probe in probes if probe.latency > 2 * normal), default=0)
        rejected, timeouts = (sum(sample.status == status for sample in samples) for status in (503, 0))
        p50, p99 = (percentile(served or samples, fraction) for fraction in (0.5, 0.99))
        figures = (f'goodput {whole:4.0%}, steady state {steady:4.0%}; of {len(samples)}: {len(served)} served '
                   f'(p50 {p50:.2f} s, p99 {p99:.2f} s), {rejected} rejected, {timeouts} timed out')
        if is_overload:
            figures += f'; recovery {"over " if probes[-1].latency > 2 * normal else ""}{recovery:.1f} s'
            is_met = min(whole, steady) >= MIN_GOODPUT and recovery <= MAX_RECOVERY
        else:
            is_met = load > 0.5 or len(served) == len(samples)
        self.check(f'{name} {load:g}x', figures, is_met)
        return {'load': load, 'goodput': whole, 'steady_goodput': steady, 'recovery': recovery, 'sent': len(samples),
                'served': len(served), 'rejected': rejected, 'timeouts': timeouts, 'p50': p50, 'p99': p99}

    async def function(self):
        return await self.goodput('function', function(0.3))

    async def gunicorn(self):
        return await self.goodput('gunicorn', gunicorn(0.4))

    async def patience(self):
        """Clients that wait beside clients that leave, for ten workers and one-second requests."""
        patient = Client('POST /sleep/1', 60)
        servers = {'gunicorn': ['--min', 1, '--max', 1], 'function': [*function(1).flags, '--min', 10, '--max', 10]}

        async def run(name, flags, *streams):
            await self.put_site(name, Site('--threads 10', flags, []))
            await asyncio.gather(*(until_up(f'{name}.localhost', port) for port in self.ports))
            await open_loop(f'{name}.localhost', self.ports, evenly(3, 5), patient)
            # Evenly spaced, because two Poisson streams of one seed would arrive in pairs.
            return await asyncio.gather(*(open_loop(f'{name}.localhost', self.ports, evenly(rate, seconds), client)
                                          for client, rate, seconds in streams))

        async def measure_server(server, flags):
            label = f'{len(self.ports)}-node {server}'
            waiting, _ = await run(server, flags, (patient, 20, 20), (Client('GET /sleep/1', 3), 6.7, 20))
            results = {'failed': sum(not sample.ok for sample in waiting)}
            self.check(f'{label} spike', f'{results["failed"]} of {len(waiting)} patient requests failed',
                       not results['failed'])
            seconds = 3 * self.options.seconds
            for load in 2, 10:
                waiting, leaving = await run(f'{server}-{load}x', flags, (patient, 3 * load, seconds),
                                             (Client('GET /sleep/1'), 7 * load, seconds))
                # The first responses take a second.
                ends = [sample.end - 1 for sample in waiting + leaving if sample.ok]
                whole, steady = (sum(since <= end < seconds for end in ends) / (seconds - since) / 10
                                 for since in (0, seconds / 2))
                results[load] = {'goodput': whole, 'steady_goodput': steady}
                self.check(f'{label} {load}x', f'goodput {whole:.0%}, steady state {steady:.0%}; '
                           f'{sum(not sample.ok for sample in waiting)} of {len(waiting)} patient requests failed',
                           min(whole, steady) >= MIN_GOODPUT)
            return results
        return dict(zip(servers, await asyncio.gather(*itertools.starmap(measure_server, servers.items()))))

    patience1 = patience3 = patience

    async def balancing(self):
        """One entry node against HAProxy, with the same instances and arrivals, at 60% of capacity."""
        cluster, workload, results = self.cluster, gunicorn(0.15), {}
        arrivals = poisson(0.6 * workload.nominal_capacity, 1.5 * self.options.seconds)
        async with self.deployed(workload) as (host, instances, _):
            config = cluster.folder / 'haproxy.cfg'
            servers = ''.join(f'    server s{n} {address}\n' for n, address in enumerate(instances))
            config.write_text(HAPROXY.format(port=cluster.port) + servers)
            await cluster.processes.start('haproxy', shutil.which('haproxy') or '/usr/sbin/haproxy', '-db', '-f', config)
            await until_up(host, cluster.port)
            # HAProxy goes first, so that it cannot inherit a backlog.
            haproxy = await open_loop(host, [cluster.port], arrivals)
            if not all(sample.ok for sample in haproxy):
                raise Failure('requests through HAProxy failed')
            maelstrom = await open_loop(host, self.ports[:1], arrivals)
        for name, fraction in ('p50', 0.5), ('p99', 0.99):
            ours, theirs = percentile(maelstrom, fraction), percentile(haproxy, fraction)
            self.check(f'one entry node {name}', f'{ours:.3f} s, HAProxy {theirs:.3f} s: {ours / theirs:.2f}x',
                       ours / theirs <= MAX_LATENCY_RATIO)
            results[name] = {'maelstrom': ours, 'haproxy': theirs}
        return results

    async def outliers(self):
        return {fault: await self.outlier_share(fault) for fault in ('slow', 'failing')}

    async def outlier_share(self, fault):
        log = self.cluster.folder / 'faulty.log'
        async with self.deployed(gunicorn(0.05)) as (host, instances, _):
            switch = self.cluster.folder / f'fault.{instances[0].rpartition(":")[2]}'
            switch.write_text(fault)
            log.write_text('')
            samples = await open_loop(host, self.ports, poisson(20, DETECTION_TIME + self.options.seconds / 2))
            received = set(map(int, log.read_text().split()))
            switch.unlink()
        if not received:
            raise Failure(f'the {fault} instance never received a request')
        # The log includes requests that were retried elsewhere, but not those that timed out in the listen backlog.
        affected = [n in received or not sample.ok for n, sample in enumerate(samples) if sample.arrival >= DETECTION_TIME]
        share = sum(affected) / len(affected)
        self.check(f'{fault} instance', f'{share:.1%} of {len(affected)} requests after {DETECTION_TIME} s',
                   share < MAX_OUTLIER_SHARE)
        return share

    @contextlib.asynccontextmanager
    async def alerts(self):
        """Yields a list that receives the time and the body of each notification."""
        received = []

        async def receive(reader, writer):
            with contextlib.closing(writer):
                head = await reader.readuntil(b'\r\n\r\n')
                body = await reader.readexactly(int(re.search(rb'(?i)content-length: *(\d+)', head)[1]))
                received.append((time.monotonic(), body.decode()))
                writer.write(b'HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n')
        async with await asyncio.start_server(receive, '127.0.0.1', 0) as server:
            await self.cluster.ctl('alert', 'put', 'bench', f'http://127.0.0.1:{server.sockets[0].getsockname()[1]}/')
            # Otherwise, a broken receiver would look like silence.
            await self.cluster.ctl('alert', 'test', 'bench')
            await until(lambda: received, 10, 'the test notification arrives')
            received.clear()
            yield received

    async def put_site(self, name, site):
        is_function = '--kind' in site.flags
        command = [] if is_function else ['--command', gunicorn_command(site.server)]
        await self.cluster.ctl('comp', 'put', name, '--cwd', self.cluster.folder, '--env', 'SERVICE_TIME=0',
                               '--env', f'START_TIME={site.start_time}', *command, *site.flags)
        await self.cluster.publish(name)
        if not is_function:
            await until(lambda: self.cluster.ready(name), 90, f'{name} is ready')
            await asyncio.gather(*(until_up(f'{name}.localhost', port) for port in self.ports))

    async def cold_start(self):
        """The latency of the first request to a function."""
        await self.put_site('cold', Site('', function(0).flags, []))
        return (await open_loop('cold.localhost', self.ports, [1], Client('GET /sleep/0')))[0].latency

    async def starts(self):
        """30 calls of 10 s at once, so that each needs an instance of its own."""
        await self.put_site('starts', Site('', function(0).flags, [], start_time=3))
        samples = await open_loop('starts.localhost', self.ports, [1] * 30, Client('POST /sleep/10', 60))
        last = max(sample.latency for sample in samples) - 10
        self.check('30 cold calls', f'the last started after {last:.1f} s',
                   all(sample.ok for sample in samples) and last <= MAX_TIME_TO_START)
        return last

    async def start_behind_nginx(self, name, site, port):
        cluster, folder, backend = self.cluster, self.cluster.folder / f'nginx-{name}', f'127.0.0.1:{port + 1}'
        await cluster.processes.start(f'gunicorn-{name}', *gunicorn_command(f'{site.server} --bind {backend}').split(),
                                      cwd=cluster.folder)
        folder.mkdir()
        (folder / 'nginx.conf').write_text(NGINX.format(folder=folder, port=port, servers=f'server {backend};'))
        await cluster.processes.start(folder.name, shutil.which('nginx') or '/usr/sbin/nginx',
                                      '-c', folder / 'nginx.conf', '-p', folder, '-e', 'stderr')
        await until_up(name, port)

    async def healthy(self):
        """All sites at once, each with the same arrivals through nginx and through Maelstrom."""
        nginx_ports = dict(zip(SITES, itertools.count(free_ports(2 * len(SITES)), 2)))

        async def compare(name, site):
            theirs, ours = await asyncio.gather(replay(name, [nginx_ports[name]], site),
                                                replay(f'{name}.localhost', self.ports, site))
            # The scanner's 404 and 500 are the application's own responses.
            served = [(one, other) for one, other in zip(ours, theirs) if other.status in (200, 404, 500)]
            failed = Counter(one.status for one, other in served if one.status != other.status)
            slowest, slowest_nginx = (max(sample.end - sample.arrival for sample in run) for run in (ours, theirs))
            self.check(f'{len(self.ports)}-node {name}', f'nginx served {len(served)} of {len(theirs)}, of which '
                       f'Maelstrom failed {dict(failed) or 0}; slowest {slowest:.1f} s, nginx {slowest_nginx:.1f} s',
                       not failed and len(served) >= 0.99 * len(theirs)
                       and slowest <= MAX_LATENCY_RATIO * slowest_nginx + cold_start + site.start_time)
            return {'sent': len(theirs), 'nginx_served': len(served), 'failed': sum(failed.values()),
                    'slowest': slowest, 'nginx_slowest': slowest_nginx}
        cold_start = await self.cold_start()
        print(f'one cold start takes {cold_start:.2f} s', flush=True)
        async with self.alerts() as alerts:
            for name, site in SITES.items():
                await asyncio.gather(self.put_site(name, site), self.start_behind_nginx(name, site, nginx_ports[name]))
            results = dict(zip(SITES, await asyncio.gather(*itertools.starmap(compare, SITES.items()))))
            await asyncio.sleep(ALERT_WINDOW)
        self.check('false alerts', '\n'.join([str(len(alerts)), *(body for _, body in alerts)]), not alerts)
        return {**results, 'cold_start': cold_start, 'alerts': len(alerts)}

    healthy1 = healthy3 = healthy

    async def outages(self):
        async with self.alerts() as alerts:
            # One after the other, so that an alert cannot join the notification of an earlier one.
            return {name: await self.time_to_alert(name, Client(target), alerts)
                    for name, target in (('all-500', 'GET /status/500'), ('all-hang', 'GET /sleep/600'))}

    async def time_to_alert(self, name, client, alerts):
        await self.put_site(name, Site(UNLIMITED, ['--min', 1], []))
        start = time.monotonic()
        samples = await open_loop(f'{name}.localhost', self.ports, poisson(3, MAX_TIME_TO_ALERT + 10), client)
        first_failure = start + min(sample.end for sample in samples if not sample.ok)
        delay = next((at - first_failure for at, body in alerts if name in body), None)
        self.check(name, 'no alert' if delay is None else f'alert {delay:.0f} s after the first failed request',
                   delay is not None and 0 <= delay <= MAX_TIME_TO_ALERT)
        return delay


# ---- output ----

def plot(results, baseline):
    """Steady-state goodput over offered load (logarithmic), as SVG. Returns None without goodput results."""
    series = [(name + suffix, run[name]['points'], f'stroke="{color}" stroke-width="2" stroke-dasharray="{dashes}"')
              for run, suffix, dashes in ((results, '', 'none'), (baseline, ', baseline', '5 4'))
              for name, color in (('function', BLUE), ('gunicorn', ORANGE)) if name in run]
    loads = sorted({point['load'] for _, points, _ in series for point in points})
    if len(loads) < 2:
        return None
    x = lambda load: round(70 + 390 * math.log(load / loads[0], loads[-1] / loads[0]))
    y = lambda goodput: round(240 - 190 * goodput)
    parts = [text(265, 22, 'middle', 'Steady-state goodput (% of capacity)'),
             text(265, 280, 'middle', 'Offered load (multiple of capacity)')]
    for tick in 0, 0.25, 0.5, 0.75, 1:
        parts += [f'<path d="M70 {y(tick)}H460" stroke="#ddd"/>', text(62, y(tick) + 4, 'end', f'{tick:.0%}')]
    parts += [text(x(load), 258, 'middle', f'{load:g}x') for load in loads]
    for row, (label, points, stroke) in enumerate(series):
        line = ' '.join(f'{x(point["load"])},{y(point["steady_goodput"])}' for point in points)
        parts += [f'<path d="M{line} M476,{50 + 20 * row}h24" fill="none" {stroke}/>', text(506, 54 + 20 * row, 'start', label)]
    return svg(640, 290, parts)


async def measure(scenario, options, folder):
    processes = Processes(folder)
    bench = Bench(SizedCluster(processes, 1 if scenario in ('healthy1', 'patience1', 'starts') else NODES), options)
    shutil.copy(Path(__file__).with_name('overload_app.py'), folder)
    try:
        await bench.cluster.start_nodes()
        return await getattr(bench, scenario)(), all(bench.verdicts)
    finally:
        await processes.stop()


def main():
    parser = argparse.ArgumentParser(prog='scripts/bench overload', description=__doc__)
    parser.add_argument('scenarios', nargs='*', help=f'any of {", ".join(SCENARIOS)} (default: all)')
    parser.add_argument('--loads', type=lambda text: sorted(map(float, text.split(','))), default='0.5,1,2,5,10',
                        help='multiples of capacity (default: %(default)s)')
    parser.add_argument('--seconds', type=float, default=20,
                        help='duration of an overload, whose second half is the steady state (default: %(default)s)')
    parser.add_argument('--output', default='target/overload', help='writes OUTPUT.json and OUTPUT.svg (default: %(default)s)')
    parser.add_argument('--baseline', type=Path, help='JSON of an earlier run to include in the plot')
    options = parser.parse_args()
    if unknown := set(options.scenarios) - set(SCENARIOS):
        parser.error(f'unknown scenario: {", ".join(unknown)}')
    baseline = json.loads(options.baseline.read_text()) if options.baseline else {}
    Path(options.output).parent.mkdir(parents=True, exist_ok=True)
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    results, is_met = {}, {}
    for scenario in options.scenarios or SCENARIOS:
        with tempfile.TemporaryDirectory(prefix='maelstrom-bench-') as folder:
            results[scenario], is_met[scenario] = asyncio.run(measure(scenario, options, Path(folder)))
    Path(f'{options.output}.json').write_text(json.dumps(results, indent=2) + '\n')
    if image := plot(results, baseline):
        Path(f'{options.output}.svg').write_text(image)
        table(['Workload', 'Capacity, requests/s', *(f'Goodput at {load:g}x' for load in options.loads), 'Recovery, s'],
              [[name, f'{run["capacity"]:.1f}', *(f'{point["steady_goodput"]:.0%}' for point in run['points']),
                f'{run["points"][-1]["recovery"]:.1f}'] for name, run in results.items() if name in ('function', 'gunicorn')])
    return not all(is_met.values())


if __name__ == '__main__':
    sys.exit(main())
