"""Times the commands of an ordinary day with maelctl and with Docker Compose, on one engine.

The project has a web service and a worker from one Dockerfile, and a database with a volume. The tools take turns, and
figures are medians. images.py adds the CPU time that images cost.

Needs root and a local Docker engine. Exits with 1 if a target is missed.
"""
import argparse
import os
import shutil
import sys
from collections import defaultdict
from pathlib import Path
from statistics import median

import images
from harness import free_ports, run, workspace
from report import table, target
from wake import docker_node, seconds

DOCKERFILE = 'FROM scratch\nCOPY busybox /\nCOPY index.html /www/\nENTRYPOINT ["/busybox"]\nCMD ["httpd", "-f", "-p", "8080", "-h", "/www"]\n'
FILE = """services:
  web: {{build: ., init: true, ports: ["{port}:8080"], environment: {{MODE: "${{MODE:-0}}"}}, depends_on: [db]}}
  worker: {{build: ., init: true, command: sleep 9999, depends_on: [db]}}
  db: {{image: {name}-db, init: true, expose: [8080], volumes: ["data:/data"]}}
volumes: {{data: {{}}}}
"""

UP, DEPLOY = 'up -d --build --wait', 'deploy --yes --host everyday.localhost'
# Each step has a file to write first, and the arguments for Compose and for maelctl.
DEPLOYS = {
    'First deploy': ({}, UP, DEPLOY),
    'Deploy a changed setting': ({'.env': 'MODE=1'}, UP, DEPLOY),
    'Deploy changed code': ({'index.html': 'new'}, UP, DEPLOY),
}
STARTING_NOTHING = {
    'Deploy without a change': ({}, UP, DEPLOY),
    '`ps`': ({}, 'ps', 'ps'),
    '`logs`': ({}, 'logs web', 'logs web'),
    '`exec`': ({}, 'exec -T web /busybox echo', 'exec -T web /busybox echo'),
}
OTHERS = {
    '`run`': ({}, 'run --rm -T --no-deps worker echo', 'run --rm -T --no-deps worker echo'),
    '`restart`': ({}, 'restart', 'restart --yes'),
    '`stop`': ({}, 'stop', 'stop --yes'),
    '`start`': ({}, 'start', 'start'),
    'Remove': ({}, 'down', 'project rm --yes'),
}
STEPS = DEPLOYS | STARTING_NOTHING | OTHERS


def play(name, tool, column, times):
    """Takes a new project through all steps."""
    Path(name).mkdir()
    os.chdir(name)
    shutil.copy(shutil.which('busybox'), '.')
    for file, text in {'Dockerfile': DOCKERFILE, 'index.html': name, 'compose.yaml': FILE.format(name=name, port=free_ports(1))}.items():
        Path(file).write_text(text)
    run('docker', 'build', '--tag', f'{name}-db', '.')

    for step, (files, *arguments) in STEPS.items():
        for file, text in files.items():
            Path(file).write_text(f'{text}-{name}')
        times[step, column].append(seconds(lambda: tool(*arguments[column].split())))  # noqa: B023
    run('docker', 'rmi', '--force', *(f'{name}-{service}' for service in ['web', 'worker', 'db']))
    os.chdir('..')


def commands(stack, programs, rounds):
    """Prints the results, and returns whether each target is met."""
    times = defaultdict(list)
    node = docker_node(stack, programs)
    tools = [lambda *words: run('docker-compose', *words), node.ctl]
    for number in range(rounds):
        for column, tool in enumerate(tools):
            play(f'day{number}{column}-{node.http}', tool, column, times)

    medians = {step: [median(times[step, column]) for column in (0, 1)] for step in STEPS}
    table(['Seconds', 'Docker Compose', 'Maelstrom'], [[step, *(f'{it:.2f}' for it in both)] for step, both in medians.items()])
    print()
    longer = {step: ours - theirs for step, (theirs, ours) in medians.items()}
    met = [target(f'{step}, seconds longer', longer[step], at_most=5) for step in DEPLOYS]
    met += [target(f'{step}, seconds longer', longer[step], at_most=5) for step in ['`restart`', '`start`']]
    met += [target(f'{step}, seconds longer', longer[step], at_most=0) for step in [*STARTING_NOTHING, '`stop`', 'Remove']]
    return met


PARTS = {'commands': commands, 'images': images.measure}


def main():
    parser = argparse.ArgumentParser(prog='scripts/bench everyday', description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument('--rounds', type=int, default=5, help='default: %(default)s')
    parser.add_argument('--only', choices=PARTS)
    options = parser.parse_args()

    met = []
    for name, measure in PARTS.items():
        if options.only in (None, name):
            with workspace() as stack:
                met += measure(stack, Path(os.environ['MAEL_BIN']).resolve(), options.rounds)
    return not all(met)


if __name__ == '__main__':
    sys.exit(main())
