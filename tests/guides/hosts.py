"""Three nodes with a Docker engine each, and the internet as the guides use it.

This process runs on the reader's workstation, in private namespaces. There, dnsmasq leads example.com to the nodes, and
Let's Encrypt, the image registries and AWS to Pebble, a local registry and moto.
"""
import json
import os
import re
import subprocess
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TOOLS = Path(os.environ['MAELSTROM_TOOLS'])

NODES = {'n1': '198.18.0.1', 'n2': '198.18.0.2', 'n3': '198.18.0.3'}
WORKSTATION, REGISTRY, AWS = '198.18.0.100', '198.18.0.101', '198.18.0.102'
# A second address of the workstation, in the range that the guides' allowlists name.
OFFICE = '203.0.113.7'

DOMAINS = {'letsencrypt.org': WORKSTATION, 'docker.io': REGISTRY, 'ghcr.io': REGISTRY, 'ecr.aws': REGISTRY, 'amazonaws.com': AWS}
CERTIFIED = ['*.api.letsencrypt.org', '*.docker.io', 'ghcr.io', 'public.ecr.aws', '*.amazonaws.com', '*.s3.amazonaws.com',
             '*.dualstack.us-east-1.amazonaws.com', '*.s3.dualstack.us-east-1.amazonaws.com', '*.eu-central-1.amazonaws.com']
ACME = 'acme-v02.api.letsencrypt.org'
TRUST_STORE = '/etc/ssl/certs/ca-certificates.crt'


class Failure(Exception):
    """Something differs from what a page says."""


def sh(script):
    done = subprocess.run(['bash', '-ec', script], capture_output=True, text=True, check=False)
    if done.returncode:
        raise Failure(f'{script}: exit code {done.returncode}: {done.stdout}{done.stderr}')
    return done.stdout


def until(what, check, seconds=60):
    """Retries until `check()` returns a true value."""
    deadline, cause = time.monotonic() + seconds, ''
    while time.monotonic() < deadline:
        try:
            if result := check():
                return result
        except Failure as failure:
            cause = f': {failure}'
        time.sleep(0.5)
    raise Failure(f'timed out waiting until {what}{cause}')


class Hosts:
    def __init__(self, work, stack):
        self.work, self.stack = work, stack
        os.chdir(work)
        self.isolate()
        self.connect()
        self.start_internet()

        # Its firewall rules would drop the traffic between the nodes.
        self.start_engine('workstation', '--iptables=false')
        for name in NODES:
            self.start_engine(name)
        sh(f'{ROOT}/tests/guides/images.sh {TOOLS}')

        self.start_node('n1')
        sh('maelstromd token --data-dir n1 >token')
        for name in ['n2', 'n3']:
            self.start_node(name, f'--join {NODES["n1"]}:8374 --token-file token')
        self.talk_to('n1')
        until('the cluster is healthy', lambda: sh('maelctl status') and len(sh('maelctl node ls -o name').split()) == 3)

    def isolate(self):
        """Hides this machine's Docker, proxies, credentials, DNS and certificate authorities."""
        plugins = Path(os.environ.get('DOCKER_CONFIG', Path.home() / '.docker')) / 'cli-plugins'
        path = os.environ['PATH']
        os.environ.clear()
        os.environ.update(PATH=path, HOME=f'{self.work}/home', TMPDIR=str(self.work), NO_COLOR='1', BUILDKIT_PROGRESS='quiet')
        os.umask(0o022)
        sh(f'''
            mkdir -p home/.docker && ln -s {plugins} home/.docker
            mount -t tmpfs none /run && mount -t tmpfs none /srv
            echo nameserver {WORKSTATION} >resolv.conf
            # It may be a link into /run.
            [ -e /etc/resolv.conf ] || install -D /dev/null "$(realpath -m /etc/resolv.conf)"
            mount --bind resolv.conf /etc/resolv.conf

            new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
            $new -subj /CN=authority -keyout ca.key -out ca.crt
            $new -subj /CN=internet -keyout tls.key -out tls.crt -CAkey ca.key -CA ca.crt -addext basicConstraints=CA:false \
                -addext 'subjectAltName={",".join(f"DNS:{name}" for name in CERTIFIED)}'
            mount --bind ca.crt {TRUST_STORE}''')

    def connect(self):
        sh(f'''
            ip link set lo up && ip link add lan up type bridge
            for address in {WORKSTATION} {REGISTRY} {AWS} {OFFICE}; do ip address add $address/24 dev lan; done''')
        for name, address in NODES.items():
            sh(f'''
                ip netns add {name}
                ip link add {name} up master lan type veth peer name eth0 netns {name}
                ip -n {name} link set lo up && ip -n {name} link set eth0 up
                ip -n {name} address add {address}/24 dev eth0 && ip -n {name} route add default via {WORKSTATION}''')

    def spawn(self, name, command, host='workstation'):
        """Starts a server, which ends with the test."""
        # `ip netns exec` would hide the cgroups that Docker needs.
        enter = f'nsenter --net=/run/netns/{host}' if host in NODES else ''
        with open(self.work / f'{name}.log', 'w') as log:
            child = subprocess.Popen(f'exec {enter} {command}', shell=True, stdout=log, stderr=log, start_new_session=True)
        self.stack.callback(child.kill)
        return child

    def start_internet(self):
        records = [*DOMAINS.items(), *(('example.com', address) for address in NODES.values())]
        self.spawn('dns', 'dnsmasq --no-daemon --conf-file= --no-resolv --no-hosts --local=/#/ '
                   + ' '.join(f'--address=/{domain}/{address}' for domain, address in records))

        Path('registry.json').write_text(json.dumps({
            'version': '0.1', 'storage': {'filesystem': {'rootdirectory': f'{self.work}/registry'}},
            'http': {'addr': f'{REGISTRY}:443', 'tls': {'certificate': 'tls.crt', 'key': 'tls.key'}}}))
        self.spawn('registry', 'docker-registry serve registry.json')
        self.spawn('aws', f'{TOOLS}/moto/bin/moto_server --host {AWS} --port 443 --ssl-cert tls.crt --ssl-key tls.key')

        Path('pebble.json').write_text(json.dumps({'pebble': {
            'listenAddress': f'{WORKSTATION}:443', 'managementListenAddress': f'{WORKSTATION}:15000',
            'certificate': 'tls.crt', 'privateKey': 'tls.key', 'httpPort': 80, 'tlsPort': 443}}))
        self.spawn('pebble', 'env PEBBLE_VA_NOSLEEP=1 pebble -config pebble.json')
        root = until('Pebble has made its root', lambda: sh(f'curl -fsS https://{ACME}:15000/roots/0'))
        with open(TRUST_STORE, 'a') as store:
            store.write(root)

    def docker_host(self, name):
        return f'unix:///run/{name}.sock' if name in NODES else 'unix:///run/docker.sock'

    def start_engine(self, name, flags=''):
        directory, docker = self.work / f'{name}-docker', f'docker --host {self.docker_host(name)}'
        if int(re.search(r'\d+', sh('dockerd --version'))[0]) >= 28:
            flags += ' --feature containerd-snapshotter=true'
        self.spawn(directory.name, f'dockerd --data-root {directory} --exec-root /run/{name} --pidfile /run/{name}.pid '
                   f'--host {self.docker_host(name)} {flags}', name)
        until(f'Docker is up on {name}', lambda: sh(f'{docker} version'))
        # A container's cgroup would outlive the namespaces, and a paused one could not be killed.
        self.stack.callback(sh, f'{docker} ps --all --quiet | xargs -r {docker} rm --force || true')

    def start_node(self, name, flags=''):
        self.spawn(name, f'env AWS_ACCESS_KEY_ID=node AWS_SECRET_ACCESS_KEY=secret maelstromd serve '
                   f'--name {name} --data-dir {self.work / name} --docker-host {self.docker_host(name)} '
                   f'--peer {NODES[name]}:8374 --api 0.0.0.0:8374 --http 0.0.0.0:8008 --https 0.0.0.0:443 '
                   f'--acme-ca https://{ACME}/dir {flags}', name)
        until(f'{name} is up', lambda: sh(f'maelctl --node unix:{self.work / name}/maelstrom.sock node ls || ! tail {name}.log'))

    def talk_to(self, name):
        os.environ['MAEL_NODE'] = f'unix:{self.work / name}/maelstrom.sock'

    def set_cable(self, name, state):
        sh(f'ip link set {name} {state}')

    def print_warnings(self):
        for name in NODES:
            lines = (self.work / f'{name}.log').read_text().splitlines()
            warnings = [line for line in lines if ' WARN ' in line or ' ERROR ' in line]
            print(f'\n==== the last warnings of {name}', *warnings[-20:], sep='\n')
