"""Tests an upgrade of three nodes with a Docker engine each. Run it with scripts/upgrade-test.

The old build stores every kind of data (data.py). Then, depending on the action:

- `upgrade` reloads one node at a time, under traffic. No request may fail, and only a replica may be replaced.
- `upgrade-together` is for a build whose nodes cannot talk to today's. It stops all nodes, and starts the new ones.
- `record` saves a fixture, and ends there.

After an upgrade, an unchanged deploy may change nothing but a default that restarts no container, and the new build
must be able to use all data.

Usage: upgrade ACTION WORK-DIRECTORY OLD-BINARIES NEW-BINARIES|FIXTURE-DIRECTORY
"""
import contextlib
import json
import re
import sys
import time
import traceback
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from cluster import PATIENCE, WORK, Cluster, ctl, request
from data import KINDS, Kind
from hosts import NODES, Failure, until
from record import record
from traffic import Traffic

Step = tuple[str, Callable[[], object]]
# The component and start time of each container, by its ID.
Containers = dict[str, tuple[str, str]]

# These sleep, so their containers start again at every use.
SLEEPING = ('wiki-', 'vault-')
# The containers of jobs and functions come and go.
TRANSIENT = ('tick', 'hello-app', 'shop-migrate')
# A peer starts one in place of a reloading node's, and may then keep it instead of its own.
REPLICAS = ('farm-web',)
# Without a volume, a service moves to another node when its own stops.
MOVABLE = ('farm-web', 'farm-client', 'site-web')
# What a plan says about a service without `restart`, if the old build restarted it without end.
NEW_DEFAULT = 'restart limit: none -> auto'
SITES = 'shop safe bank vault wiki blog pr-1.blog moved site farm mailer'.split()

failures: list[str] = []


def say(text: str) -> None:
    print(f'{time.strftime("%T", time.gmtime())} {text}\n', end='')


def run(*sequences: Iterable[Step]) -> None:
    """Runs sequences of steps side by side. A failure is noted, and ends nothing."""
    def follow(steps: Iterable[Step]) -> None:
        for name, step in steps:
            try:
                step()
                say(f'ok      {name}')
            except Exception as error:
                failures.append(f'{name}: {error if isinstance(error, Failure) else traceback.format_exc()}')
                say(f'FAILED  {failures[-1]}')
    with ThreadPoolExecutor(len(sequences)) as pool:
        list(pool.map(follow, sequences))


def checks(owner: object) -> list[Step]:
    return [(f'{type(owner).__name__}: {name.removeprefix("check_").replace("_", " ")}', getattr(owner, name))
            for name in vars(type(owner)) if name.startswith('check_')]


def containers(cluster: Cluster, skipped: tuple[str, ...]) -> Containers:
    found = {it['Id'][:12]: (it['Config']['Labels'].get('maelstrom.component'), it['State']['StartedAt'], it['State']['Running'])
             for on_node in cluster.inspect('container').values() for it in on_node}
    return {key: (name, '' if name.startswith(SLEEPING) else started + ' and has stopped' * (not running))
            for key, (name, started, running) in found.items() if name and name not in skipped}


def compare(cluster: Cluster, before: Containers, may_restart: bool = False) -> None:
    now = containers(cluster, TRANSIENT)
    changes = [f'{name} {key}, started {started}, is now {now.get(key, "gone")}' for key, (name, started) in before.items()
               if key not in now or not (may_restart or now[key][1] == started)]
    if changes or not before:
        raise Failure('\n'.join(changes) or 'there were no containers')


def upgrade_rolling(cluster: Cluster) -> None:
    before = containers(cluster, TRANSIENT + REPLICAS)
    with Traffic() as traffic:
        traffic.wait_for_rounds()
        for name in NODES:
            say(f'reloading {name}')
            cluster.install(name, 'new')
            cluster.reload(name)
            cluster.wait_for_members()
            traffic.wait_for_rounds()
    say(f'the clients made {sum(traffic.rounds.values())} rounds')
    run([*checks(traffic), ('no other container than a replica has restarted', partial(compare, cluster, before))])


def upgrade_together(cluster: Cluster) -> None:
    def names_an_old_peer() -> bool:
        said = (WORK / 'n3.log').read_text() + ctl(f'{cluster.at("n3")} status', codes=(0, 10, 11))
        peers = '|'.join(rf'\b({name}|{re.escape(NODES[name])})\b' for name in ('n1', 'n2'))
        return any('upgrade' in line.lower() and re.search(peers, line) for line in said.splitlines())

    before = containers(cluster, TRANSIENT + MOVABLE)
    say('replacing n3 alone')
    cluster.end('n3')
    cluster.install('n3', 'new')
    cluster.boot('n3')
    run([('a new node says which peer to upgrade', partial(until, 'n3 says so', names_an_old_peer, PATIENCE))])

    say('replacing all nodes')
    for name in NODES:
        cluster.end(name)
    for name in NODES:
        cluster.install(name, 'new')
        cluster.boot(name)
    cluster.wait_for_members()
    # Which containers are replaced shows only once the services run.
    run(*([(f'{site} serves', partial(until, 'it answers', partial(request, site), PATIENCE))] for site in SITES))
    run([('no kept container is replaced', partial(compare, cluster, before, may_restart=True))])


def deploy_unchanged(project: str, flags: str) -> None:
    directory = f'projects/{project}'
    try:
        plan = json.loads(ctl(f'deploy --dry-run --build -o json {flags}', directory, codes=(0, 3)))
    finally:
        ctl(f'deploy --yes {flags}', directory)

    if unexpected := [change for change in plan['changes'] if change.get('fields') != [NEW_DEFAULT]]:
        raise Failure(f'the plan has changes: {unexpected}')
    if plan['changes']:
        ctl(f'deploy --dry-run --build {flags}', directory)


def check_status() -> None:
    status = until('the cluster is healthy', lambda: ctl('status'), PATIENCE)
    if 'newer version' in status + ''.join((WORK / f'{name}.log').read_text() for name in NODES):
        raise Failure(f'the status or a log blames a newer version: {status}')


def use(cluster: Cluster, kinds: list[Kind]) -> None:
    before = containers(cluster, TRANSIENT)
    run(*([(f'an unchanged deploy of {project} {flags}'.strip(), partial(deploy_unchanged, project, flags))
           for project, flags in kind.deploys] for kind in kinds))
    run([('the unchanged deploys have restarted nothing', partial(compare, cluster, before))])
    run(*map(checks, kinds))
    run([('the cluster is healthy', check_status)])


def main(action: str, work: str, old: str, directory: str) -> bool:
    with contextlib.ExitStack() as stack:
        builds = {'old': Path(old)} if action == 'record' else {'old': Path(old), 'new': Path(directory)}
        say('starting three nodes of the old build')
        cluster = Cluster(Path(work), stack, builds)
        kinds = [kind(cluster) for kind in KINDS]
        try:
            run(*([(f'{type(kind).__name__} is stored', kind.store)] for kind in kinds))
            if not failures:
                run([(f'{type(kind).__name__} has settled', kind.settle) for kind in kinds if 'settle' in vars(type(kind))])
            if failures:
                raise Failure('the old build has not stored everything')
            if action == 'record':
                record(cluster, Path(directory))
            else:
                cluster.install('workstation', 'new')
                {'upgrade': upgrade_rolling, 'upgrade-together': upgrade_together}[action](cluster)
                use(cluster, kinds)
        except Failure as failure:
            failures.append(f'cannot go on: {failure}')
        if failures:
            cluster.print_warnings()

    print('', *(failures or ['passed']), sep='\n')
    return bool(failures)


sys.exit(main(*sys.argv[1:]))
