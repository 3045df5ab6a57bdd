"""A node beside nginx, as the internet meets them: what TLS costs, and what one bad client does to another one.

Both proxies stand in front of the same backend. The attacker has 127.0.0.2, and the visitor 127.0.0.1. Turns are
interleaved, and each figure is the median of the turns. Exits with 1 if a figure is beyond its limit.
Usage: scripts/bench edge [--turns N] [--only tls,memory,attacks]
"""
import argparse
import contextlib
import math
import multiprocessing
import os
import re
import socket
import ssl
import struct
import subprocess
import sys
import time
from pathlib import Path
from statistics import median

from harness import Nginx, Node, create_certificate, workspace
from report import table

# Our figure divided by that of nginx.
TLS_LIMIT, ATTACK_LIMIT = 1.1, 1.2
# MiB for 200 slow readers, and MiB that 60 connections with unread HTTP/2 bodies leave behind.
READERS_LIMIT, STREAMS_LIMIT = 40, 120
GET = b'GET %s HTTP/1.1\r\nHost: localhost\r\n\r\n'


def connect(port, source='127.0.0.2', protocol=None, window=None):
    stream = socket.socket()
    stream.settimeout(10)
    stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if window:
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, window)
    # Closed by a reset, so that no port stays in use.
    stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack('ii', 1, 0))
    stream.bind((source, 0))
    stream.connect(('127.0.0.1', port))
    if not protocol:
        return stream
    TLS.set_alpn_protocols([protocol])
    return TLS.wrap_socket(stream, server_hostname='localhost')


def ask(stream):
    stream.sendall(GET % b'/')
    answer = b''
    while not answer.endswith(b'hello\n'):
        more = stream.recv(4096)
        answer += more
        assert more and answer.startswith(b'HTTP/1.1 200'), answer


# ---- attacks: each yields when it is under way, and then after each further step ----

def trickle(streams, step):
    while True:
        yield
        for stream in streams:
            with contextlib.suppress(OSError):
                step(stream)
        time.sleep(0.5)


def silent_connections(proxy):
    return trickle([connect(proxy.http) for _ in range(10_500)], lambda stream: None)


def slow_bodies(proxy):
    streams = [connect(proxy.http) for _ in range(1000)]
    for stream in streams:
        stream.sendall(b'POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 100000\r\n\r\n')
    return trickle(streams, lambda stream: stream.send(b'x'))


def slow_readers(proxy):
    streams = [connect(proxy.http, window=2048) for _ in range(200)]
    for stream in streams:
        stream.sendall(GET % b'/big')
    # Until the proxy has taken all answers from the backend.
    for _ in range(60):
        before = proxy.cpu()
        time.sleep(0.5)
        if proxy.cpu() - before < 25_000:
            break
    return trickle(streams, lambda stream: stream.recv(500))


def unfinished_streams(proxy):
    def frame(kind, flags, number, data=b''):
        return struct.pack('>I', len(data))[1:] + struct.pack('>BBI', kind, flags, number) + data
    # POST, https and / are in the static table of HPACK; the authority is a literal.
    head = b'\x83\x87\x84\x01\x09localhost'
    streams = [connect(proxy.https, protocol='h2') for _ in range(60)]
    for stream in streams:
        stream.sendall(b'PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n' + frame(4, 0, 0) + frame(4, 1, 0))
        for number in range(1, 17, 2):
            stream.sendall(frame(1, 4, number, head) + frame(0, 0, number, bytes(16_000)) * 4)
            time.sleep(0.002)
    return trickle(streams, lambda stream: stream.sendall(frame(0, 0, 1, b'x')))


def new_connections(proxy):
    while True:
        yield
        connect(proxy.https, protocol='http/1.1').close()


ATTACKS = [silent_connections, slow_bodies, slow_readers, unfinished_streams, new_connections]


@contextlib.contextmanager
def under(attack, proxy):
    context = multiprocessing.get_context('fork')
    has_begun = context.Event()

    def run():
        end = time.monotonic() + 120
        for _ in attack(proxy):
            has_begun.set()
            if time.monotonic() > end:
                return
    attacker = context.Process(target=run)
    attacker.start()
    try:
        assert has_begun.wait(100), f'{attack.__name__} did not begin'
        yield
        assert attacker.is_alive(), f'{attack.__name__} ended early'
    finally:
        attacker.kill()
        attacker.join()


# ---- measurements ----

def p99(proxy):
    """Of a visitor who makes 1,500 requests over https, every tenth on a new connection. In microseconds."""
    times = []
    for _ in range(150):
        begin = time.perf_counter()
        with connect(proxy.https, '127.0.0.1', 'http/1.1') as stream:
            for _ in range(10):
                ask(stream)
                times.append(time.perf_counter() - begin)
                time.sleep(0.0005)
                begin = time.perf_counter()
    return sorted(times)[math.ceil(len(times) * 0.99)] * 1e6


def attack_factor(attack, proxy):
    calm = p99(proxy)
    with under(attack, proxy):
        attacked = p99(proxy)
    time.sleep(1)
    return attacked / calm


def request_cost(proxy, url):
    before = proxy.cpu()
    report = subprocess.check_output(['wrk', '-t1', '-c16', '-d1s', url], text=True)
    assert 'Non-2xx' not in report and 'Socket errors' not in report, report
    return (proxy.cpu() - before) / int(re.search(r'(\d+) requests in', report)[1])


def connection_cost(proxy, port, protocol):
    before = proxy.cpu()
    for _ in range(500):
        with connect(port, '127.0.0.1', protocol) as stream:
            ask(stream)
    return (proxy.cpu() - before) / 500


def handshake_cost(proxy):
    return connection_cost(proxy, proxy.https, 'http/1.1') - connection_cost(proxy, proxy.http, None)


def added_by_tls(proxy):
    """Both twice and in mirrored order, which cancels a drift in the speed of the machine."""
    plain, tls = f'http://localhost:{proxy.http}/', f'https://localhost:{proxy.https}/'
    costs = [request_cost(proxy, url) for url in (plain, tls, tls, plain)]
    return (costs[1] + costs[2] - costs[0] - costs[3]) / 2


def report(name, figures, value, limit):
    print(f'| {name} | {" | ".join(figures)} |{"" if value <= limit else f" !!!! ABOVE {limit}"}', flush=True)
    return value <= limit


def compare(name, measure, proxies, turns, limit):
    ours, nginx = zip(*([measure(proxy) for proxy in proxies] for _ in range(turns)))
    ratio = median(ours) / median(nginx)
    spread = lambda values: f'{median(values):.2f} ({min(values):.2f} to {max(values):.2f})'
    return report(name, [spread(ours), spread(nginx), f'{ratio:.2f}'], ratio, limit)


def memory(attack, proxy, limit):
    before = proxy.rss()
    with under(attack, proxy):
        during = proxy.rss() - before
    time.sleep(3)
    return report(f'MiB for {attack.__name__}', [f'{during:.0f}, and {proxy.rss() - before:.0f} afterwards', '', ''], during, limit)


# ---- the stage ----

def start(programs, stack):
    create_certificate()
    TLS.load_verify_locations('cert.pem')
    Path('big').write_bytes(bytes(8_000_000))
    node = Node(stack, programs, '--runtime', 'process')
    nginx = Nginx(stack, node.deploy_backend('--concurrency', 256))
    time.sleep(1)
    return node, nginx


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument('--turns', type=int, default=5)
    parser.add_argument('--only', default='memory,tls,attacks')
    options = parser.parse_args()
    programs = Path(os.environ['MAEL_BIN']).resolve()
    with workspace() as stack:
        proxies, turns, results = start(programs, stack), options.turns, []
        for proxy in proxies:
            p99(proxy)
        table(['Median (range)', 'Maelstrom', 'nginx', 'Ratio'], [])
        if 'memory' in options.only:
            results.append(memory(slow_readers, proxies[0], READERS_LIMIT))
            results.append(memory(unfinished_streams, proxies[0], STREAMS_LIMIT))
        if 'tls' in options.only:
            results.append(compare('microseconds for a handshake', handshake_cost, proxies, turns, TLS_LIMIT))
            results.append(compare('microseconds that TLS adds', added_by_tls, proxies, turns * 3, TLS_LIMIT))
        for attack in ATTACKS if 'attacks' in options.only else []:
            measure = lambda proxy: attack_factor(attack, proxy)  # noqa: B023
            results.append(compare(f'factor of p99, {attack.__name__}', measure, proxies, turns, ATTACK_LIMIT))
    return not all(results)


TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)

if __name__ == '__main__':
    sys.exit(main())
