"""Compares the CPU time per request, throughput and latency of Maelstrom and other reverse proxies.

All proxies route by host to one backend over keep-alive connections, set X-Forwarded-For, -Host and -Proto, and write no
access log. Each round measures every proxy in random order. Ratios are computed within a round, and all figures are
medians of the rounds. Exits with 1 if a request fails or a target is missed.
"""
import argparse
import json
import os
import random
import ssl
import subprocess
import sys
import time
from collections import defaultdict, namedtuple
from contextlib import closing
from functools import partial
from http.client import HTTPSConnection
from pathlib import Path
from statistics import median, quantiles

from harness import Failure, Nginx, Node, Proxy, create_certificate, run, until, workspace
from report import bar_charts, table, target

WORKERS = len(os.sched_getaffinity(0))
OURS, NGINX, NGINX_1 = 'Maelstrom', 'nginx', 'nginx, 1 worker'
# Microseconds per request, requests per second, and milliseconds.
Sample = namedtuple('Sample', 'cpu rate p50 p99')

HAPROXY = """global
    maxconn 2000
defaults
    mode http
    timeout connect 5s
    timeout client 1m
    timeout server 1m
frontend front
    bind 127.0.0.1:{http}
    bind 127.0.0.1:{https} ssl crt bundle.pem alpn h2,http/1.1
    option forwardfor
    http-request set-header X-Forwarded-Host %[req.hdr(host)]
    http-request set-header X-Forwarded-Proto %[ssl_fc,iif(https,http)]
    use_backend back if {{ hdr_beg(host) -i localhost }}
backend back
    http-reuse always
    server one 127.0.0.1:{backend}
"""
CADDY = """{{
    admin off
    auto_https off
    default_bind 127.0.0.1
    log {{
        level ERROR
    }}
    servers {{
        protocols h1 h2
    }}
}}
(proxy) {{
    reverse_proxy 127.0.0.1:{backend} {{
        transport http {{
            keepalive_idle_conns_per_host 128
        }}
    }}
}}
http://localhost:{http} {{
    import proxy
}}
https://localhost:{https} {{
    tls cert.pem key.pem
    import proxy
}}
"""
WRK_REPORT = """done = function(summary, latency)
    local e = summary.errors
    print(summary.requests, summary.duration, latency:percentile(50), latency:percentile(99),
        e.connect + e.read + e.write + e.status + e.timeout)
end"""


def haproxy(stack, backend):
    proxy = Proxy()
    Path('bundle.pem').write_text(Path('cert.pem').read_text() + Path('key.pem').read_text())
    Path('haproxy.cfg').write_text(HAPROXY.format(backend=backend, **vars(proxy)))
    proxy.spawn(stack, 'haproxy', '-db', '-f', 'haproxy.cfg')
    return proxy


def caddy(stack, backend):
    proxy = Proxy()
    Path('Caddyfile').write_text(CADDY.format(backend=backend, **vars(proxy)))
    Path('caddy.json').write_text(run('caddy', 'adapt'))
    proxy.spawn(stack, 'caddy', 'run', '--config', 'caddy.json', XDG_CONFIG_HOME=os.getcwd(), XDG_DATA_HOME=os.getcwd())
    return proxy


def traefik(stack, backend):
    proxy, router = Proxy(), {'rule': 'Host(`localhost`)', 'service': 'backend'}
    Path('routes.yml').write_text(json.dumps({
        'http': {'routers': {'http': router, 'https': router | {'tls': {}}},
                 'services': {'backend': {'loadBalancer': {'servers': [{'url': f'http://127.0.0.1:{backend}'}]}}}},
        'tls': {'certificates': [{'certFile': 'cert.pem', 'keyFile': 'key.pem'}]}}))
    proxy.spawn(stack, 'traefik', '--global.checknewversion=false', '--providers.file.filename=routes.yml',
                f'--entrypoints.http.address=127.0.0.1:{proxy.http}', f'--entrypoints.https.address=127.0.0.1:{proxy.https}')
    return proxy


def is_ready(proxy):
    with closing(HTTPSConnection('localhost', proxy.https, timeout=5, context=ssl.create_default_context(cafile='cert.pem'))) as client:
        client.request('GET', '/')
        return client.getresponse().read() == b'hello\n'


def wrk(connections, proxy, seconds):
    url = f'http://localhost:{proxy.http}/'
    # wrk counts a redirect as a success.
    if (body := run('curl', '--silent', '--noproxy', '*', url)) != 'hello\n':
        raise Failure(f'unexpected response: {body}')
    before = proxy.cpu()
    output = run('wrk', '-t1', f'-c{connections}', f'-d{seconds}s', '-s', 'report.lua', url)
    cpu = proxy.cpu() - before
    requests, duration, p50, p99, errors = map(float, output.splitlines()[-1].split())
    if errors or not requests:
        raise Failure(output)
    return Sample(cpu / requests, requests * 1e6 / duration, p50 / 1e3, p99 / 1e3)


def h2load(protocol, connections, streams, proxy, seconds):
    """Ignores the start of the run, which would measure TLS handshakes."""
    warmup, log = 0.4, Path('requests.log')
    log.unlink(missing_ok=True)
    command = ['h2load', f'-c{connections}', f'-m{streams}', f'-D{(warmup + seconds) * 1e3:.0f}ms', f'--log-file={log}',
               *['--h1'] * (protocol != 'h2'), f'https://localhost:{proxy.https}/']
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as client:
        time.sleep(warmup)
        start, before = time.time() * 1e6, proxy.cpu()
        time.sleep(seconds)
        end, cpu = time.time() * 1e6, proxy.cpu() - before
        output = client.communicate()[0]
    expected = f'Application protocol: {protocol}', ' 0 failed, 0 errored, 0 timeout', ' 0 3xx, 0 4xx, 0 5xx'
    if not all(part in output for part in expected):
        raise Failure(output)
    requests = (map(int, line.split()) for line in log.read_text().splitlines())
    latencies = [latency / 1e3 for sent, _, latency in requests if start <= sent + latency < end]
    percentiles = quantiles(latencies, n=100, method='inclusive')
    return Sample(cpu / len(latencies), len(latencies) * 1e6 / (end - start), percentiles[49], percentiles[98])


PEERS = {'nginx': (NGINX, partial(Nginx, workers=WORKERS)), 'nginx1': (NGINX_1, Nginx), 'haproxy': ('HAProxy', haproxy),
         'traefik': ('Traefik', traefik), 'caddy': ('Caddy', caddy)}
SCENARIOS = {'1': ('HTTP/1.1, 1 connection', partial(wrk, 1)),
             '64': ('HTTP/1.1, 64 connections', partial(wrk, 64)),
             'tls': ('HTTP/1.1 with TLS, 64 connections', partial(h2load, 'http/1.1', 64, 1)),
             'h2': ('HTTP/2 with TLS, 8 × 8 streams', partial(h2load, 'h2', 8, 8))}


def measure(options):
    """Returns {scenario: {proxy: [sample of each round]}}."""
    builds = {OURS: Path(os.environ['MAEL_BIN']).resolve()} | {path: Path(path).resolve() for path in options.against}
    with workspace() as stack:
        create_certificate()
        Path('report.lua').write_text(WRK_REPORT)
        proxies = {name: Node(stack, programs, '--runtime', 'process') for name, programs in builds.items()}
        backends = [node.deploy_backend() for node in proxies.values()]
        proxies |= {name: start(stack, backends[0]) for name, start in map(PEERS.get, options.peers)}
        for name, proxy in proxies.items():
            until(f'{name} responds', partial(is_ready, proxy))
            # Fills the upstream connection pool.
            run('h2load', '--h1', '-c64', '-n2000', f'http://localhost:{proxy.http}/')
        results = defaultdict(lambda: {name: [] for name in proxies})
        for number in range(options.rounds):
            print(f'round {number + 1} of {options.rounds}', file=sys.stderr)
            for scenario in options.scenarios:
                title, load = SCENARIOS[scenario]
                for name in random.sample(list(proxies), len(proxies)):
                    try:
                        results[scenario][name].append(load(proxies[name], options.seconds))
                    except Failure as failure:
                        sys.exit(f'!!!! {name}, {title}: {failure}')
        return results


def report(results, options):
    baseline = PEERS[options.peers[0]][0]

    def value(scenario, name, field):
        return median(getattr(sample, field) for sample in results[scenario][name])

    def ratio(scenario, name, field, other=baseline):
        return median(getattr(a, field) / getattr(b, field) for a, b in zip(results[scenario][name], results[scenario][other]))

    print(f'\nMedians of {options.rounds} rounds on {WORKERS} CPUs, with the ratio to {baseline} in parentheses.')
    for scenario, samples in results.items():
        table([SCENARIOS[scenario][0], 'CPU per request, µs', 'Requests/s', 'p50, ms', 'p99, ms'],
              [[name] + [f'{value(scenario, name, field):,.{digits}f} ({ratio(scenario, name, field):.2f})'
                         for field, digits in zip(Sample._fields, (1, 0, 2, 2))] for name in samples])
    panels = [(f'CPU µs per request: {SCENARIOS[scenario][0]}', scenario, 'cpu') for scenario in results]
    if '64' in results:
        panels += [(f'{title}: {SCENARIOS["64"][0]}', '64', field) for title, field in (('Requests/s', 'rate'), ('p99 in ms', 'p99'))]
    bar_charts(options.plot, {title: {name: value(scenario, name, field) for name in results[scenario]}
                              for title, scenario, field in panels})
    print()
    targets = [(scenario, 'cpu', other, {'at_most': 1.1}) for scenario in ('1', '64') for other in (NGINX, NGINX_1)]
    targets += [('64', 'rate', NGINX, {'at_least': 0.9}), ('64', 'p99', NGINX, {'at_most': 1.2})]
    met = [target(f'{SCENARIOS[scenario][0]}: {field} relative to {other}', ratio(scenario, OURS, field, other), **limit)
           for scenario, field, other, limit in targets if other in results.get(scenario, ())]
    return all(met)


def main():
    parser = argparse.ArgumentParser(prog='scripts/bench proxy', description=__doc__)
    parser.add_argument('--peers', nargs='+', choices=PEERS, default=list(PEERS), help='the first is the baseline of the ratios')
    parser.add_argument('--scenarios', nargs='+', choices=SCENARIOS, default=list(SCENARIOS))
    parser.add_argument('--against', nargs='+', default=[], metavar='DIRECTORY', help='other builds of maelstromd and maelctl')
    parser.add_argument('--rounds', type=int, default=7)
    parser.add_argument('--seconds', type=int, default=1, help='duration of each measurement (default: %(default)s)')
    parser.add_argument('--plot', default='target/proxy.svg', help='default: %(default)s')
    options = parser.parse_args()
    return not report(measure(options), options)


if __name__ == '__main__':
    sys.exit(main())
