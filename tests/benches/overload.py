"""Measures load shedding, load balancing and outlier ejection on three nodes with default settings.

The load is open loop: arrivals are a Poisson process, latency counts from the scheduled arrival (which avoids
coordinated omission), and clients give up after 5 s. Handlers sleep, so that the CPU is not the bottleneck. Every
measurement gets a new component, so nothing is learned from an earlier one. Exits with 1 if a target is missed.
"""
import argparse
import asyncio
import contextlib
import itertools
import json
import math
import random
import resource
import shutil
import sys
import tempfile
import time
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent / 'browser'))
from cluster import Cluster
from processes import Failure, Processes, until
from report import BLUE, ORANGE, svg, table, text

SCENARIOS = ['function', 'gunicorn', 'balancing', 'outliers']
NODES, CLIENT_TIMEOUT = 3, 5
# Targets: a fraction of capacity, seconds, a multiple of HAProxy's latency, and a fraction of the requests.
MIN_GOODPUT, MAX_RECOVERY, MAX_LATENCY_RATIO, MAX_OUTLIER_SHARE = 0.9, 5, 1.2, 0.05
# Seconds for which recovery is observed, and seconds that outlier detection may take.
RECOVERY_WINDOW, DETECTION_TIME = 8, 10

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


async def request(host, port, number, start, arrival):
    async def exchange():
        # Many source addresses, so that per-client limits do not shed the load.
        reader, writer = await asyncio.open_connection('127.0.0.1', port, local_addr=(f'127.0.1.{1 + number % 250}', 0))
        with contextlib.closing(writer):
            writer.write(f'GET /?{number} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n'.encode())
            head, _, body = (await reader.read()).decode().partition('\r\n\r\n')
            return int(head[9:12] or 0), body
    try:
        status, body = await asyncio.wait_for(exchange(), start + arrival + CLIENT_TIMEOUT - time.monotonic())
    except (asyncio.TimeoutError, ConnectionError):
        status, body = 0, ''
    return Sample(arrival, time.monotonic() - start, status, body)


async def open_loop(host, ports, arrivals):
    rng, start, requests, lag = random.Random(2), time.monotonic(), [], 0
    for number, arrival in enumerate(arrivals):
        await asyncio.sleep(start + arrival - time.monotonic())
        lag = max(lag, time.monotonic() - start - arrival)
        requests.append(asyncio.create_task(request(host, rng.choice(ports), number, start, arrival)))
    if lag > 0.25:
        print(f'warning: the load generator fell {lag:.1f} s behind; the machine is too busy', flush=True)
    return await asyncio.gather(*requests)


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

class Bench:
    def __init__(self, cluster, options):
        self.cluster, self.options = cluster, options
        self.ports = [cluster.first + 3 * n for n in range(NODES)]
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

    async def balancing(self):
        """One entry node against HAProxy, with the same instances and arrivals, at 60% of capacity."""
        cluster, workload, results = self.cluster, gunicorn(0.15), {}
        arrivals = poisson(0.6 * workload.nominal_capacity, 1.5 * self.options.seconds)
        async with self.deployed(workload) as (host, instances, _):
            config = cluster.folder / 'haproxy.cfg'
            servers = ''.join(f'    server s{n} {address}\n' for n, address in enumerate(instances))
            config.write_text(HAPROXY.format(port=cluster.port) + servers)
            await cluster.processes.start('haproxy', shutil.which('haproxy') or '/usr/sbin/haproxy', '-db', '-f', config)

            async def is_up():
                return (await open_loop(host, [cluster.port], [0]))[0].ok
            await until(is_up, 30, 'HAProxy responds')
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


async def measure(options, folder):
    processes = Processes(folder)
    bench = Bench(Cluster(processes), options)
    shutil.copy(Path(__file__).with_name('overload_app.py'), folder)
    try:
        await bench.cluster.start_nodes()
        return {name: await getattr(bench, name)() for name in options.scenarios or SCENARIOS}, all(bench.verdicts)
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
    with tempfile.TemporaryDirectory(prefix='maelstrom-bench-') as folder:
        results, is_met = asyncio.run(measure(options, Path(folder)))
    Path(f'{options.output}.json').write_text(json.dumps(results, indent=2) + '\n')
    if image := plot(results, baseline):
        Path(f'{options.output}.svg').write_text(image)
        table(['Workload', 'Capacity, requests/s', *(f'Goodput at {load:g}x' for load in options.loads), 'Recovery, s'],
              [[name, f'{run["capacity"]:.1f}', *(f'{point["steady_goodput"]:.0%}' for point in run['points']),
                f'{run["points"][-1]["recovery"]:.1f}'] for name, run in results.items() if 'points' in run])
    return not is_met


if __name__ == '__main__':
    sys.exit(main())
