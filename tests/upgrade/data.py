"""Every kind of data: how the old build stores it, and what the new build must then be able to do with it.

The kinds run side by side, so that their waits overlap. A `store` must work with the maelctl of every commit that is
upgraded from.
"""
import contextlib
import http.server
import json
import shutil
import threading
from collections.abc import Iterator
from pathlib import Path

from cluster import AWS_KEYS, IMAGE, PATIENCE, WORK, Cluster, ctl, expect, items, request, wait_for
from hosts import NODES, ROOT, TOOLS, TRUST_STORE, WORKSTATION, Failure, sh, until

PROJECTS = WORK / 'projects'
SERVICE = f'image: "{IMAGE}", init: true, ports: ["8000:8080"], volumes: ["data:/data"]'
SIMPLE = f'{{services: {{db: {{{SERVICE}}}}}, volumes: {{data: {{}}}}}}'

PLACING = threading.Lock()


def write(path: str, text: str) -> Path:
    file = PROJECTS / path
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)
    return file


@contextlib.contextmanager
def placing(*nodes: str) -> Iterator[None]:
    """Leaves new projects only these nodes, so that every run has the same layout."""
    others = ' '.join(sorted(NODES.keys() - set(nodes)))
    with PLACING:
        if others:
            ctl(f'node cordon {others}')
        try:
            yield
        finally:
            if others:
                ctl(f'node uncordon {others}')


def deploy(project: str, flags: str = '') -> None:
    ctl(f'deploy --yes {flags}', f'projects/{project}')


def deploy_on(node: str, project: str, flags: str, name: str = '') -> None:
    """Holds up other projects only until this one has its node."""
    with placing(node):
        deploy(project, f'--detach {flags}')
        until(f'{name or project} has an instance', lambda: items(f'ps {name or project}'), PATIENCE)
    ctl(f'project show {name or project} --wait')


def create(project: str, node: str, compose: str, flags: str = '') -> None:
    """Deploys a project, and writes the line `before` to its volume."""
    write(f'{project}/compose.yaml', compose)
    deploy_on(node, project, f'--host {project}.example.com {flags}')
    request(project, '/cgi-bin/write', 'before')


def lines(site: str) -> str:
    return request(site, '/cgi-bin/read')


def wait_for_status(project: str, key: str, value: str) -> None:
    def agrees() -> bool:
        shown = ctl(f'project show {project}')
        return any(line.split()[:1] == [key] and line.split()[1].startswith(value) for line in shown.splitlines()) \
            or expect(f'{key} {value}', shown)
    until(f'the {key} of {project} is {value}', agrees, 2 * PATIENCE)


class Kind:
    """After the upgrade, each method named `check_*` runs, in the order of the source."""

    # The arguments of `deploy` that must change nothing.
    deploys: tuple[tuple[str, str], ...] = ()

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster

    def store(self) -> None:
        raise NotImplementedError

    def settle(self) -> None:
        """Runs once all kinds are stored, for one after the other."""


class Project(Kind):
    deploys = (('shop', ''),)
    COMPOSE = f'''
services:
  web:
    image: {IMAGE}-volume
    init: true
    environment: {{RELEASE: "%d", HOOK: "${{HOOK}}"}}
    volumes: ["./conf:/conf:ro", "./uploads:/uploads"]
    depends_on: {{db: {{condition: service_healthy}}, migrate: {{condition: service_completed_successfully}}}}
  db:
    {{{SERVICE}, environment: {{DB_PASSWORD: "${{DB_PASSWORD}}"}}, healthcheck: {{test: "true", interval: 5s}}}}
  migrate: {{image: "{IMAGE}", command: echo migrated}}
  once: {{image: "{IMAGE}", command: sleep 1}}
volumes:
  data: {{x-maelstrom: {{every: 2h, keep: 30d}}}}
'''

    def store(self) -> None:
        write('shop/.env', 'DB_PASSWORD=fake-db-password\nHOOK=fake-hook\n')
        write('shop/conf/shop.conf', 'uploaded configuration\n')
        write('shop/uploads/seed', 'uploaded seed\n')
        create('shop', 'n1', self.COMPOSE % 1)
        write('shop/compose.yaml', self.COMPOSE % 2)
        deploy('shop', '--update "@every 30s"' if '--update' in ctl('deploy --help') else '')
        ctl('volume snapshot shop_data')
        self.snapshot = json.loads(ctl('volume show shop_data -o json'))['snapshots'][0]['id']
        request('shop', '/cgi-bin/write', 'after')
        ctl('volume restore shop_data --as shop_clone --yes')

    def check_the_volume_has_its_data(self) -> None:
        expect('before\nafter\n', lines('shop'))

    def check_a_restart_gets_the_secret_and_the_uploaded_files(self) -> None:
        ctl('restart shop --yes')
        expect('DB_PASSWORD=fake-db-password', ctl('exec shop-db -- busybox env'))
        expect('uploaded configuration\nuploaded seed', ctl('exec shop-web -- cat /conf/shop.conf /uploads/seed'))

    def check_a_value_from_the_env_file_is_encrypted_and_delivered(self) -> None:
        expect('(encrypted)', json.loads(ctl('comp show shop-web -o json'))['definition']['env']['HOOK'])
        expect('HOOK=fake-hook', ctl('exec shop-web -- busybox env'))

    def check_the_stored_files_and_variables_give_the_same_project(self) -> None:
        expect('DB_PASSWORD', ctl('secret ls -p shop'))
        expect('no changes', ctl('deploy -p shop --stored --dry-run'))

    def check_the_logs_are_readable(self) -> None:
        expect('started release 1', ctl('logs shop-web --since 1d'))

    def check_the_snapshot_settings_are_kept(self) -> None:
        expect('30d', ctl('volume set shop_data'))

    def check_a_rollback_reaches_the_first_release(self) -> None:
        ctl('rollback shop --to 1 --yes')
        expect('RELEASE=1', ctl('exec shop-web -- busybox env'))

    def check_the_snapshot_is_restored(self) -> None:
        ctl(f'volume restore shop_data --at {self.snapshot} --yes')
        if (found := lines('shop')) != 'before\n':
            raise Failure(f'the restored volume has {found[:200]!r}')

    def check_the_clone_is_listed(self) -> None:
        expect('shop_clone', ctl('volume ls'))


class Preview(Kind):
    deploys = (('blog', ''), ('blog', '--preview pr-1 --ttl 90d --idle 1d'))

    def store(self) -> None:
        create('blog', 'n3', SIMPLE)
        deploy_on('n2', *self.deploys[1], name='blog--pr-1')
        request('pr-1.blog', '/cgi-bin/write', 'preview')

    def check_it_serves(self) -> None:
        expect('preview', lines('pr-1.blog'))

    def check_it_is_removed_with_its_volume(self) -> None:
        ctl('project rm blog--pr-1 --yes')
        until('the volume is gone', lambda: 'blog--pr-1' not in ctl('volume ls'), PATIENCE)


class UploadedImage(Kind):
    """The image borrows the node's BusyBox, which keeps a fixture small, and needs consent like the file from outside."""
    deploys = (('site', ''),)

    def store(self) -> None:
        write('outside/note', 'from outside\n')
        write('site/index.html', 'uploaded image\n')
        write('site/Dockerfile', 'FROM scratch\nCOPY index.html /www/\n')
        write('site/compose.yaml', '''
services:
  web:
    build: .
    init: true
    command: [/busybox, httpd, -f, -p, "8080", -h, /www]
    ports: ["8000:8080"]
    volumes: ["/bin/busybox:/busybox:ro", "../outside/note:/www/note:ro"]
''')
        deploy_on('n3', 'site', '--host site.example.com --allow host-paths,local-paths')

    def check_a_new_release_needs_no_new_consent(self) -> None:
        write('outside/note', 'edited outside\n')
        deploy('site', '--no-build')
        expect('edited outside', request('site', '/note'))
        expect('uploaded image', request('site'))


class SleepingProject(Kind):
    deploys = (('wiki', ''),)

    def store(self) -> None:
        create('wiki', 'n2', f'''
x-maelstrom: {{idle: 10s}}
services:
  db: {{{SERVICE}}}
  worker: {{image: "{IMAGE}", init: true, command: sleep 1d, depends_on: [db]}}
volumes: {{data: {{}}}}
''')
        ctl("exec wiki-worker -- sh -c 'echo in the layer >/kept'")

    def settle(self) -> None:
        wait_for_status('wiki', 'status', 'asleep')

    def check_it_wakes_with_its_data(self) -> None:
        wait_for_status('wiki', 'status', 'asleep')
        expect('before', lines('wiki'))

    def check_its_container_has_its_files(self) -> None:
        expect('in the layer', ctl('exec wiki-worker -- cat /kept'))

    def check_it_sleeps_again(self) -> None:
        wait_for_status('wiki', 'status', 'asleep')


class Failover(Kind):
    """The lease of the project that sleeps is sealed, and those of the others are renewed."""
    deploys = (('safe', ''), ('bank', ''), ('vault', ''))

    def store(self) -> None:
        create('safe', 'n1', SIMPLE, '--failover 2m')
        create('bank', 'n2', SIMPLE, '--failover 2m')
        create('vault', 'n1', SIMPLE, '--failover 2m --idle 10s')

    def settle(self) -> None:
        wait_for_status('vault', 'status', 'asleep')
        self.check_failover_is_ready()

    def check_the_projects_serve(self) -> None:
        for project, _ in self.deploys:
            expect('before', lines(project))

    def check_failover_is_ready(self) -> None:
        for project, _ in self.deploys:
            wait_for_status(project, 'failover', 'ready')


class MovedVolume(Kind):
    deploys = (('moved', ''),)

    def store(self) -> None:
        create('moved', 'n1', SIMPLE)
        with placing(*NODES):
            ctl('volume move moved_data n2 --yes')
        request('moved', '/cgi-bin/write', 'after')

    def check_it_moves_back_over_its_stale_copy(self) -> None:
        ctl('volume move moved_data n1 --yes')
        expect('before\nafter\n', lines('moved'))


class Replicas(Kind):
    deploys = (('farm', ''),)

    def store(self) -> None:
        write('farm/compose.yaml', f'''
services:
  web: {{image: "{IMAGE}", init: true, ports: ["8000:8080"], deploy: {{replicas: 3}}}}
  client: {{image: "{IMAGE}", init: true, command: sleep 1d}}
''')
        with placing(*NODES):
            deploy('farm', '--host farm.example.com --detach')
            self.check_all_are_ready()
            ctl('project show farm --wait')
            # A restart is stored too, and a later deploy must keep it.
            ctl('restart farm-web')
            self.check_all_are_ready()

    def check_the_mesh_reaches_them(self) -> None:
        expect('hello', ctl('exec farm-client -- busybox wget -qO- http://web:8080/'))

    def check_all_are_ready(self) -> None:
        until('three replicas are ready', lambda: [it['state'] for it in items('ps farm-web')] == ['ready'] * 3, PATIENCE)


class Function(Kind):
    deploys = (('hello', '--handler greeting --runtime provided.al2023'),)

    def store(self) -> None:
        (PROJECTS / 'hello').mkdir(parents=True)
        shutil.copy(ROOT / 'tests/support/functions/bootstrap', PROJECTS / 'hello')
        deploy('hello', f'{self.deploys[0][1]} --host hello.example.com')
        self.check_it_answers()

    def check_it_answers(self) -> None:
        expect('greeting', request('hello'))


class Job(Kind):
    """A component outside any project, with revisions, settings and schedules."""

    def store(self) -> None:
        ctl('cfg put COLOR=red')
        for word in 'first', 'second':
            ctl(f"comp put tick --kind job --image {IMAGE} --cfg COLOR --command \"sh -c 'echo {word} \\$COLOR \\$LEVEL \\$KEY'\"")
        ctl('cfg put LEVEL=debug --component tick')
        ctl('secret put KEY=fake-key --component tick')
        ctl("es put tick --component tick --cron '*/30 * * * * *'")
        ctl("es put paused --component tick --cron '0 3 * * *' --tz Europe/Berlin --delivery at-most-once")
        ctl('es pause paused')
        self.run = until('a run has succeeded', self.succeeded, PATIENCE)[-1]

    def succeeded(self) -> list[str]:
        return [run['run'] for run in json.loads(ctl('es show tick -o json'))['runs'] if run['status'] == 'ok']

    def check_the_run_and_its_output_are_listed(self) -> None:
        expect(self.run, ' '.join(self.succeeded()))
        expect('second red debug', ctl(f'logs --run {self.run}'))

    def check_the_schedule_goes_on(self) -> None:
        known = set(self.succeeded())
        until('another run has succeeded', lambda: set(self.succeeded()) - known, PATIENCE)

    def check_the_paused_schedule_stays_paused(self) -> None:
        if json.loads(ctl('es show paused -o json'))['enabled']:
            raise Failure('it is enabled')

    def check_the_first_revision_gets_the_settings_and_the_secret(self) -> None:
        ctl('rollback tick --yes')
        expect('first red debug fake-key', ctl('run tick'))


class Events(Kind):
    """`inbox` is stopped, so that its event is not delivered before the upgrade, however long that takes."""

    def store(self) -> None:
        for project in 'inbox', 'mailer':
            create(project, 'n3', SIMPLE)
        ctl('exec mailer-db -- busybox touch /data/closed')
        ctl('invoke mailer-db --path /cgi-bin/write -d dead-letter-body --async --retries 0')
        wait_for('dead-letter-body', 'queue peek mailer-db.async --dlq -o json')
        ctl('invoke mailer-db --path /cgi-bin/write -d distant-body --at 9999-01-01T00:00:00Z')
        ctl('stop inbox-db')

    def settle(self) -> None:
        ctl('invoke inbox-db --path /cgi-bin/write -d delayed-body --in 2m')

    def check_the_distant_event_is_listed(self) -> None:
        expect('distant-body', ctl('queue peek mailer-db.async -o json'))

    def check_the_dead_letter_is_redriven(self) -> None:
        ctl('exec mailer-db -- rm /data/closed')
        ctl('queue redrive mailer-db.async --yes')
        until('the dead letter has arrived', lambda: expect('dead-letter-body', lines('mailer')), PATIENCE)

    def check_the_stopped_service_stays_stopped(self) -> None:
        if running := items('ps inbox-db'):
            raise Failure(f'it has instances: {running}')

    def check_the_delayed_event_is_delivered(self) -> None:
        ctl('start inbox-db')
        until('the event has arrived', lambda: expect('delayed-body', lines('inbox')), 2 * PATIENCE)

    def check_the_distant_event_still_waits(self) -> None:
        self.check_the_distant_event_is_listed()
        if 'distant-body' in lines('mailer'):
            raise Failure('it was delivered early')


class Alert(Kind):
    def store(self) -> None:
        received = self.received = list[str]()

        class Receiver(http.server.BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                received.append(self.rfile.read(int(self.headers['Content-Length'])).decode())
                self.send_response_only(200)
                self.end_headers()

        server = http.server.ThreadingHTTPServer((WORKSTATION, 9093), Receiver)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        ctl(f'alert put team http://{WORKSTATION}:9093/fake-hook --on dead-letter')

    def settle(self) -> None:
        until('the dead letter is reported', lambda: self.received, PATIENCE)

    def check_it_reaches_its_url(self) -> None:
        ctl('alert test team')
        until('the test has arrived', lambda: expect('test', ''.join(self.received).lower()), PATIENCE)


class Access(Kind):
    def store(self) -> None:
        token = json.loads(ctl('token create ci --role deploy --only shop --for 3650d -o json'))['token']
        ctl(f'context add ci --token {token}')
        ctl(f'context add prod unix:{WORK}/n2/maelstrom.sock')
        ctl('context use prod')

    def check_the_current_context_is_kept(self) -> None:
        expect('wiki', sh('env -u MAEL_NODE maelctl project ls'))

    def check_the_token_has_its_limits(self) -> None:
        ctl('--context ci project show shop')
        ctl('--context ci project show wiki', codes=(4, 5))
        ctl('--context ci token ls', codes=(4,))

    def check_the_audit_log_is_readable(self) -> None:
        expect('token ci', ctl('events --since 1d'))


class Certificates(Kind):
    """One is uploaded, and the others come from Pebble."""

    def store(self) -> None:
        sh('openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 36500 -subj /CN=own.example.com '
           '-addext subjectAltName=DNS:own.example.com -keyout own.key -out own.crt')
        ctl('cert put own.example.com --cert own.crt --key own.key')

    def settle(self) -> None:
        until('shop has a certificate', lambda: sh('curl -fsS https://shop.example.com'), PATIENCE)
        self.issued = self.served('n1')

    def served(self, node: str) -> str:
        return sh(f'openssl s_client -connect {NODES[node]}:443 -servername shop.example.com | openssl x509')

    def check_every_node_serves_the_same_certificates(self) -> None:
        for node, address in NODES.items():
            expect(self.issued, self.served(node))
            sh(f'curl -sS --cacert own.crt --resolve own.example.com:443:{address} https://own.example.com')


class Nodes(Kind):
    def store(self) -> None:
        ctl('node set n2 --label zone=b')
        ctl('cluster rotate --grace 5s --yes')

    def settle(self) -> None:
        ctl('node cordon n3')

    def check_the_label_is_kept(self) -> None:
        expect('zone=b', ctl('node show n2'))

    def check_the_cordon_is_kept(self) -> None:
        expect('cordoned', ctl('node show n3'))


class Backups(Kind):
    def store(self) -> None:
        write('s3.env', AWS_KEYS.replace(' ', '\n'))
        ctl('secret put --env-file projects/s3.env')

    def settle(self) -> None:
        # This late, the repository gets few copies of the cluster state, which keeps a fixture small.
        ctl('backup put s3:s3.amazonaws.com/offsite --recovery-file recovery.json --cfg AWS_ACCESS_KEY_ID,AWS_SECRET_ACCESS_KEY')
        ctl('backup run')
        ctl('backup run --file state.backup')
        # The nodes go on writing to the bucket, and soon drop the backups of the old build.
        download = f'{AWS_KEYS} AWS_CA_BUNDLE={TRUST_STORE} {TOOLS}/moto/bin/python {ROOT}/tests/upgrade/bucket.py'
        until('the repository is copied', lambda: sh(f'{download} offsite offsite && ls offsite'), PATIENCE)

    @contextlib.contextmanager
    def restored(self, name: str, source: str) -> Iterator[str]:
        """Runs a node from a backup, and yields the flag that leads maelctl to it."""
        sh(f'maelstromd restore {source} --data-dir {WORK / name}')
        # From the loopback address, it cannot reach the nodes that it remembers.
        self.cluster.serve(name, f'--http {WORKSTATION}:8008 --peer 127.0.0.1:8374')
        try:
            at = self.cluster.at(name)
            expect('red', ctl(f'{at} cfg show COLOR'))
            expect('wiki', ctl(f'{at} project ls', codes=(0, 9)))
            expect('distant-body', ctl(f'{at} queue peek mailer-db.async -o json'))
            yield at
        finally:
            self.cluster.end(name)

    def check_the_file_restores_a_node(self) -> None:
        with self.restored('from-file', 'state.backup') as at:
            expect('second red debug fake-key', ctl(f'{at} run tick'))

    def check_the_repository_restores_a_node_and_a_volume(self) -> None:
        with self.restored('from-offsite', f'local:{WORK}/offsite --key-file recovery.json') as at:
            ctl(f'{at} volume restore --project shop --force --yes')
            expect('before\nafter\n', ctl(f'{at} exec shop-db -- cat /data/lines'))
            expect('uploaded configuration', ctl(f'{at} exec shop-web -- cat /conf/shop.conf'))


# In the order in which they settle: failover is ready despite the cordon, and the backups have all but the last event.
KINDS = [Project, Preview, UploadedImage, MovedVolume, Replicas, Function, Job, Alert, Access, Certificates, Nodes,
         SleepingProject, Failover, Backups, Events]
