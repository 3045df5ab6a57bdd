"""Measures the embedded queue on three nodes: its sustained rate, its effect on other writes, and the loss of a node.

Clients post as fast as the nodes acknowledge. Exits with 1 if an acknowledged event is not handled.
"""
import argparse
import asyncio
import contextlib
import itertools
import json
import re
import statistics
import sys
import tempfile
import time
from pathlib import Path
from urllib.request import urlopen

sys.path.insert(0, str(Path(__file__).parent.parent / 'browser'))
from cluster import Cluster
from processes import Processes, until

CLIENTS, BODY = 96, 'x' * 512

# Appends the path of each event to a file.
HANDLER = '''
import http.server, os, sys
log = open(sys.argv[1], 'ab', buffering=0)
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = 'HTTP/1.1'
    def do_POST(self):
        self.rfile.read(int(self.headers['content-length']))
        log.write(f'{self.path}\\n'.encode())
        self.send_response_only(204)
        self.end_headers()
http.server.ThreadingHTTPServer.request_queue_size = 256
http.server.ThreadingHTTPServer(('127.0.0.1', int(os.environ['PORT'])), Handler).serve_forever()
'''


async def request(port, method, path, body):
    """Returns the status, or 0 without a response."""
    try:
        reader, writer = await asyncio.open_connection('127.0.0.1', port)
        with contextlib.closing(writer):
            writer.write(f'{method} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n'
                         f'Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}'.encode())
            return int((await reader.read())[9:12] or 0)
    except ConnectionError:
        return 0


async def write_latency(cluster, is_done):
    """The time to store a definition."""
    times = []
    while not times or not is_done(times):
        start = time.monotonic()
        if await request(cluster.api, 'PUT', '/v1/components/probe', f'{{"command": "echo {start}"}}') in (200, 201):
            times.append(1000 * (time.monotonic() - start))
        await asyncio.sleep(0.2)
    return f'p50 {statistics.median(times):.0f} ms, max {max(times):.0f} ms'


async def state_size(cluster):
    backup = cluster.folder / 'backup'
    await cluster.ctl('backup', 'run', '--file', backup)
    data = backup.read_bytes()
    # Keys of the row kind of queued events.
    keys = len(re.findall(rb'\x00\x2d\d+/\d', data))
    return f'{len(data) - data.count(0) >> 10} KiB, about {keys} events and tombstones'


async def is_empty(cluster):
    queues = json.load(await asyncio.to_thread(urlopen, f'http://127.0.0.1:{cluster.api}/v1/queues'))['items']
    return queues and not any(queues[0][field] for field in ('messages', 'in_flight', 'delayed'))


async def run(cluster, name, events, victim=None):
    paths, acknowledged = (f'/{name}/{n}' for n in range(events)), set()
    ports = itertools.cycle(cluster.first + 3 * n for n in range(3))

    async def client():
        for path in paths:
            while (status := await request(next(ports), 'POST', path, BODY)) != 202:
                await asyncio.sleep(0.1 if status else 0)
            acknowledged.add(path)
            if victim and len(acknowledged) == events // 2:
                await cluster.cut(victim)

    start = time.monotonic()
    probe = write_latency(cluster, lambda _: len(acknowledged) == events)
    latency, *_ = await asyncio.wait_for(asyncio.gather(probe, *(client() for _ in range(CLIENTS))), 600)
    accepted, loaded = time.monotonic() - start, await state_size(cluster)
    await until(lambda: is_empty(cluster), 600, 'the queue is empty')
    drained = time.monotonic() - start
    handled = [path for path in (cluster.folder / 'handled').read_text().split() if path in acknowledged]
    lost = acknowledged - set(handled)
    print(f'{name}: {events} events, accepted at {events / accepted:.0f}/s, handled at {events / drained:.0f}/s, '
          f'{len(lost)} lost, {len(handled) - len(set(handled))} repeated\n  definition write: {latency}\n'
          f'  cluster state after the last 202: {loaded}\n  cluster state when drained: {await state_size(cluster)}', flush=True)
    return lost


async def measure(events, folder):
    processes = Processes(folder)
    cluster = Cluster(processes)
    (folder / 'handler.py').write_text(HANDLER)
    try:
        await cluster.start_nodes()
        await cluster.ctl('comp', 'put', 'app', '--min', '1', '--max', '1', '--wait',
                          '--command', f'{sys.executable} {folder}/handler.py {folder}/handled')
        await cluster.ctl('es', 'put', 'app', '--component', 'app', '--http-path', '/', '--async')
        print(f'idle\n  definition write: {await write_latency(cluster, lambda times: len(times) == 20)}\n'
              f'  cluster state: {await state_size(cluster)}', flush=True)
        lost = await run(cluster, 'sustained', events)
        # The worst case: the node of the first instance is also elected to deliver the events.
        victim = next(iter((await cluster.ready('app')).values()))['node']
        return bool(lost | await run(cluster, 'node-loss', events, victim))
    finally:
        await processes.stop()


if __name__ == '__main__':
    parser = argparse.ArgumentParser(prog='scripts/bench events', description=__doc__)
    parser.add_argument('--events', type=int, default=10_000, help='events per scenario (default: %(default)s)')
    with tempfile.TemporaryDirectory(prefix='maelstrom-bench-') as scratch:
        sys.exit(asyncio.run(measure(parser.parse_args().events, Path(scratch))))
