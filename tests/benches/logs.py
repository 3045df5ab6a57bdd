"""Measures the capture of a burst of output and a search in it, beside Docker.

Capture counts the CPU time of the node, and that of dockerd while it stores the same lines for a container that nobody
follows. A search counts the time until the command has ended. Figures are medians.

Needs root and a local Docker engine. Exits with 1 if a target is missed.
"""
import argparse
import os
import shutil
import sys
import time
from pathlib import Path
from statistics import median

from harness import run, until, workspace
from report import table, target
from wake import docker_node, seconds

FILE = 'services: {box: {build: ., init: true, command: /busybox sleep 9999}}'
PATTERNS = ['timeout|refused', r'10\.0\.12\.[0-9]+ .* 500 ', '^error']


def line(number):
    text = f'10.0.{number % 251}.{number % 241} GET /customers/{number * 7919 % 100_003} {200 if number % 97 else 500} in {number % 89} ms'
    return f'error: connection refused, line {number}' if number % 5000 == 0 else f'{text}, line {number}'


def dockerd_cpu():
    pid = int(run('pgrep', '--oldest', '--exact', 'dockerd'))
    return time.clock_gettime(~pid << 3 | 2)


def burst(container):
    run('docker', 'exec', container, '/busybox', 'sh', '-c', '/busybox cat /lines >/proc/1/fd/1')


def measure(stack, programs, options):
    node = docker_node(stack, programs)
    project = Path(f'logs-{node.http}-a')
    project.mkdir()
    shutil.copy(shutil.which('busybox'), project)
    (project / 'lines').write_text(''.join(f'{line(number)}\n' for number in range(1, options.lines + 1)))
    (project / 'Dockerfile').write_text('FROM scratch\nCOPY busybox lines /\n')
    (project / 'compose.yaml').write_text(FILE)
    node.ctl('deploy', '--yes', project)
    stack.callback(node.ctl, 'project', 'rm', project, '--yes')
    name = f'{project}-box'
    ours = run('docker', 'ps', '--quiet', '--filter', f'label=maelstrom.component={name}').strip()
    image = run('docker', 'inspect', '--format', '{{.Image}}', ours).strip()
    plain = run('docker', 'run', '--detach', '--init', image, '/busybox', 'sleep', '9999').strip()
    stack.callback(run, 'docker', 'rm', '--force', plain)

    last = f'line {options.lines}\n'
    before = dockerd_cpu()
    burst(plain)
    until('Docker has the last line', lambda: last in run('docker', 'logs', '--tail', 1, plain))
    theirs = dockerd_cpu() - before
    before = node.cpu()
    burst(ours)
    until('the node has the last line', lambda: last in node.ctl('logs', name, '-n', 1), seconds=300, interval=2)
    capture = [theirs * 1e6 / options.lines, (node.cpu() - before) / options.lines]

    searches = {}
    for pattern in PATTERNS:
        commands = [lambda: run('sh', '-c', 'docker logs "$0" | grep -E "$1"', plain, pattern),  # noqa: B023
                    lambda: node.ctl('logs', name, '--grep', pattern, '--raw', '-n', 'all')]  # noqa: B023
        if commands[0]() != commands[1]():
            sys.exit(f'the node does not find the same lines as grep for {pattern}')
        searches[pattern] = [median(seconds(command) for _ in range(options.rounds)) for command in commands]
    return capture, searches


def main():
    parser = argparse.ArgumentParser(prog='scripts/bench logs', description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument('--rounds', type=int, default=3, help='of each search; default: %(default)s')
    parser.add_argument('--lines', type=int, default=1_000_000, help='default: %(default)s')
    options = parser.parse_args()

    with workspace() as stack:
        capture, searches = measure(stack, Path(os.environ['MAEL_BIN']).resolve(), options)
    rows = {'Capture, CPU µs per line': capture} | {f'Search for `{pattern}`, seconds': it for pattern, it in searches.items()}
    table([f'{options.lines:,} lines', 'Docker', 'Maelstrom'], [[row, *(f'{it:.2f}' for it in both)] for row, both in rows.items()])
    print()
    met = [target('Capture, against Docker', capture[1] / capture[0], at_most=2)]
    met += [target(f'Speedup for {pattern}', theirs / ours, at_least=20) for pattern, (theirs, ours) in searches.items()]
    return not all(met)


if __name__ == '__main__':
    sys.exit(main())
