"""Nodes of Maelstrom on loopback ports, and nginx in front of three of them as an ordinary balancer.

With HTTPS=1 the nodes serve https themselves, and HAProxy only passes on the TCP connections.
"""
import asyncio
import json
import os
import shutil
from pathlib import Path

from processes import Failure, free_ports, run, until

NGINX = """
daemon off;
worker_processes 1;
error_log stderr;
pid {folder}/nginx.pid;
events {{ worker_connections 4000; }}
http {{
    access_log {folder}/access.log;
    client_body_temp_path {folder}/body;
    proxy_temp_path {folder}/proxy;
    fastcgi_temp_path {folder}/fastcgi;
    uwsgi_temp_path {folder}/uwsgi;
    scgi_temp_path {folder}/scgi;
    client_max_body_size 100m;
    map $http_upgrade $connection_upgrade {{ default upgrade; '' ''; }}
    upstream nodes {{
{servers}
        keepalive 32;
    }}
    server {{
        listen 127.0.0.1:{port};
        location / {{
            proxy_pass http://nodes;
            proxy_http_version 1.1;
            proxy_set_header Host $http_host;
            proxy_set_header Upgrade $http_upgrade;
            proxy_set_header Connection $connection_upgrade;
            proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
            proxy_set_header X-Forwarded-Proto $scheme;
            proxy_read_timeout 1h;
            proxy_send_timeout 1h;
            proxy_next_upstream error timeout;
        }}
    }}
}}
"""

HAPROXY = """
listen nodes
    bind 127.0.0.1:{port}
    mode tcp
    balance roundrobin
    option redispatch 1
    timeout connect 2s
    timeout client 1h
    timeout server 1h
{servers}
"""
HAS_TLS = bool(os.environ.get('HTTPS'))


class Cluster:
    """Three nodes that are members from the beginning; further ones join with `start_node`."""

    def __init__(self, processes):
        self.processes = processes
        self.folder = processes.folder
        self.bin = Path(os.environ['MAEL_BIN'])
        self.first = free_ports(21)
        self.port = self.first + 12
        self.api = None

    async def start(self):
        await self.start_nodes()
        await (self.start_haproxy() if HAS_TLS else self.start_nginx())

    async def start_nodes(self):
        if not (self.bin / 'maelstromd').exists():
            raise Failure(f'{self.bin} has no maelstromd: build it, or name its folder in MAEL_BIN')
        # The nodes go on while their programs are replaced by a newer build.
        for program in 'maelstromd', 'maelctl', 'maelstrom-supervisor':
            if (self.bin / program).exists():
                shutil.copy2(self.bin / program, self.folder / program)
        for n in range(3):
            await self.start_node(n)

    async def start_haproxy(self):
        servers = '\n'.join(f'    server node{n} 127.0.0.1:{self.port + 1 + 2 * n}' for n in range(3))
        config = self.folder / 'haproxy.cfg'
        config.write_text(HAPROXY.format(port=self.port, servers=servers))
        await self.processes.start('haproxy', shutil.which('haproxy') or '/usr/sbin/haproxy', '-db', '-f', config)

    def url(self, component):
        return f'{"https" if HAS_TLS else "http"}://{component}.localhost:{self.port}'

    async def publish(self, component):
        """Makes a component answer at its URL."""
        host = f'{component}.localhost'
        await self.ctl('es', 'put', component, '--component', component, '--http-host', host)
        if HAS_TLS:
            cert, key = self.folder / 'cert.pem', self.folder / 'key.pem'
            await run('openssl', 'req', '-x509', '-newkey', 'ec', '-pkeyopt', 'ec_paramgen_curve:P-256', '-nodes', '-subj',
                      f'/CN={host}', '-addext', f'subjectAltName=DNS:{host}', '-keyout', key, '-out', cert)
            await self.ctl('cert', 'put', host, '--cert', cert, '--key', key)

    async def start_nginx(self):
        servers = '\n'.join(f'        server 127.0.0.1:{self.first + 3 * n};' for n in range(3))
        (self.folder / 'nginx').mkdir()
        config = self.folder / 'nginx' / 'nginx.conf'
        config.write_text(NGINX.format(folder=config.parent, port=self.port, servers=servers))
        nginx = shutil.which('nginx') or '/usr/sbin/nginx'
        await self.processes.start('nginx', nginx, '-c', config, '-p', config.parent, '-e', 'stderr')

    async def start_node(self, n):
        """Starts a node and waits until it and all earlier ones see each other."""
        data, port = self.folder / f'node{n}', self.first + 3 * n
        join = ['--join', f'127.0.0.1:{self.first + 2}', '--token-file', self.folder / 'token'] if n else []
        https = self.port + 1 + 2 * n
        tls = ['--https', f'127.0.0.1:{https}', '--redirect-port', str(https + 1), '--acme-ca', 'none'] if HAS_TLS else []
        await self.processes.start(
            f'node{n}', self.folder / 'maelstromd', 'serve', '--runtime', 'process', '--data-dir', data,
            '--name', f'node{n}', '--http', f'127.0.0.1:{port}', '--api', f'127.0.0.1:{port + 1}',
            '--peer', f'127.0.0.1:{port + 2}', '--drain-timeout', '2s', *join, *tls)
        if n == 0:
            self.api = port + 1
            await until(lambda: (data / 'token').exists(), 120, 'the first node starts')
            (self.folder / 'token').write_text(await run(self.folder / 'maelstromd', 'token', '--data-dir', data))
        await until(lambda: self.members(n + 1), 120, f'node{n} is a member')

    async def members(self, count):
        try:
            nodes = await self.list('node', 'ls')
        except Failure:
            return False
        return sum(node['state'] == 'alive' for node in nodes) >= count

    async def ctl(self, *command, **options):
        return await run(self.folder / 'maelctl', '--node', f'http://127.0.0.1:{self.api}', *command, **options)

    async def list(self, *command):
        # While a node is down, stderr has a warning that the list may be incomplete.
        return json.loads(await self.ctl(*command, '-o', 'json', stderr=asyncio.subprocess.DEVNULL))['items']

    async def instances(self, component):
        """All instances of it by id, also those that still end."""
        return {instance['id']: instance for instance in await self.list('ps') if instance['component'] == component}

    async def ready(self, component):
        """The instances that serve it, by id."""
        return {name: i for name, i in (await self.instances(component)).items() if i['state'] == 'ready'}

    async def cut(self, name):
        """The machine of a node loses its power: its daemon and all its instances are gone at once."""
        self.processes.cut(name)
        left = next(n for n in range(3) if f'node{n}' in self.processes.children)
        self.api = self.first + 3 * left + 1
