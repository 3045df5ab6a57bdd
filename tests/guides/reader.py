"""A reader at a terminal, who edits compose.yaml, runs commands, and looks at the site after each step."""
import contextlib
import os
import pty
import re
import select
import subprocess
import textwrap
import threading
import time

import yaml
from hosts import NODES, Failure, sh, until

SITE = 'https://shop.example.com/'
COMMAND_TIMEOUT = 300
# Exit codes of `maelctl status`.
HAS_PROBLEMS, HEALTH_UNKNOWN = 10, 11
# The keys that a YAML block is below, by its indentation.
PARENTS = {0: [], 2: ['services'], 4: ['services', 'web']}


def expect(condition, problem):
    if not condition:
        raise Failure(problem)


def request(url, *options, node='n1'):
    """Returns the status, which is 0 without a response, and the body."""
    command = ['curl', '-sS', '--max-time', '60', '--connect-to', f'::{NODES[node]}:', '--write-out', '\n%{http_code}']
    done = subprocess.run([*command, *options, url], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    body, _, status = done.stdout.rpartition('\n')
    return int(status), body.strip()


def merge(file, snippet):
    """Like an editor, this adds routes to those that exist, and lets `build` and `image` replace each other."""
    for key, value in snippet.items():
        if key == 'http':
            file.setdefault(key, []).extend(value if isinstance(value, list) else [value])
        elif isinstance(value, dict) and isinstance(file.get(key, {}), dict):
            merge(file.setdefault(key, {}), value)
        else:
            file.pop({'build': 'image', 'image': 'build'}.get(key), None)
            file[key] = value


def in_terminal(command, directory, typed):
    """Runs a command, agrees to all but opening further ports, and returns its exit code and output."""
    ours, theirs = pty.openpty()
    child = subprocess.Popen(['bash', '-eo', 'pipefail', '-c', command], cwd=directory, stdin=theirs, stdout=theirs, stderr=theirs)
    os.close(theirs)
    os.write(ours, typed.encode())

    output, deadline = b'', time.monotonic() + COMMAND_TIMEOUT
    # A read fails once the command has closed the terminal.
    with contextlib.suppress(OSError):
        while select.select([ours], [], [], max(0, deadline - time.monotonic()))[0]:
            output += os.read(ours, 65536)
            if output.endswith(b'[y/N] '):
                os.write(ours, b'n\n' if output.endswith(b'ports open? [y/N] ') else b'y\n')
        child.kill()
    os.close(ours)
    return child.wait(), output.decode(errors='replace').replace('\r\n', '\n')


class Reader:
    def __init__(self, home, hosts):
        self.home, self.hosts = home, hosts
        self.project = home / 'shop'
        self.file = self.project / 'compose.yaml'
        self.nodes = list(NODES)
        # The rows that the site's database must have.
        self.visits = 0
        self.deployed = ''

    def follow(self, section, script):
        """Lets the script follow the section, and then takes the steps that it has left."""
        self.section, self.blocks, self.directory = section, list(section.blocks), self.project
        if script:
            script(self)
        self.rest()

    # ---- steps ----

    def next(self, **options):
        """Follows the next block or command, and returns the output. The options are those of `run`."""
        block = self.take()
        if block.language == 'sh':
            return self.run(block.text, **options)

        if block.language == 'yaml':
            self.merge(block.text)
        elif block.language == 'dockerfile':
            self.write('Dockerfile', block.text)
        else:
            raise Failure(f'cannot follow a `{block.language}` block: handle it in sections.py, or mark it as not run')

        # The page may have more to edit, or deploy by itself.
        if not any(later.language == 'dockerfile' or later.text.startswith('maelctl deploy') for later in self.blocks):
            return self.deploy(**options)
        return ''

    def take(self):
        expect(self.blocks, 'the section has fewer steps than sections.py expects')
        return self.blocks.pop(0)

    def rest(self):
        return ''.join(self.next() for _ in list(self.blocks))

    def run(self, command, *, replace=None, code=0, site=200, problem=None, repairs=False, typed=''):
        """Takes a step.

        `site` is the status with which the site must answer afterwards, or None if it is stopped. `problem` is what
        `maelctl status` must come to report. If the step `repairs` one, it must come to report none.
        """
        for old, new in (replace or {}).items():
            expect(old in command, f'`{command}` no longer has `{old}`')
            command = command.replace(old, new)

        print(f'$ {command}')
        started = time.monotonic()
        exit_code, output = in_terminal(command, self.directory, typed)
        print(textwrap.indent(f'{output.rstrip()}\n({time.monotonic() - started:.1f} s)', '    '))
        expect(exit_code == code, f'`{command}` exited with {exit_code} instead of {code}')
        if code == 0 and command.startswith('maelctl deploy'):
            self.deployed = self.file.read_text()

        if problem:
            self.await_problem(problem)
        elif repairs:
            self.await_health()
        else:
            self.check_health()
        if site:
            self.check_site(site)
        return output

    def run_quoted(self, start, **options):
        return self.run(self.section.quoted(start), **options)

    def deploy(self, flags='', **options):
        return self.run(f'maelctl deploy {flags}'.strip(), **options)

    def ask(self, command):
        """Runs a command that changes nothing."""
        return sh(f'cd {self.directory}; {command}')

    # ---- files ----

    def write(self, path, text):
        (self.directory / path).parent.mkdir(parents=True, exist_ok=True)
        (self.directory / path).write_text(text)

    @contextlib.contextmanager
    def editing(self):
        file = yaml.safe_load(self.file.read_text()) or {}
        yield file
        self.file.write_text(yaml.safe_dump(file, sort_keys=False))

    def merge(self, text, service=None):
        print(textwrap.indent(text.rstrip(), '+ '))
        parents = ['services', service] if service else PARENTS.get(len(text) - len(text.lstrip(' ')))
        expect(parents is not None, 'the indentation does not say where the block goes')

        snippet = yaml.safe_load(text)
        for key in reversed(parents):
            snippet = {key: snippet}
        with self.editing() as file:
            merge(file, snippet)

    def remove(self, *paths):
        """Removes keys such as `services.web.cpus` from the file, if it has them."""
        with self.editing() as file:
            for path in paths:
                *parents, last = path.split('.')
                node = file
                for key in parents:
                    node = node.get(key, {})
                node.pop(last, None)

    # ---- checks ----

    def check_health(self):
        # On a busy machine, a node can miss the half second that it has to answer. That is no verdict.
        def verdict():
            status = subprocess.run(['maelctl', 'status'], capture_output=True, text=True, check=False)
            return status.returncode != HEALTH_UNKNOWN and status

        status = until('every node answers `maelctl status`', verdict)
        expect(status.returncode == 0, f'`maelctl status` says: {status.stdout}{status.stderr}')

    def await_health(self):
        until('the cluster is healthy', lambda: sh('maelctl status'), 120)

    def await_problem(self, text):
        until(f'`maelctl status` reports "{text}"', lambda: text in sh(f'maelctl status && exit 1; [ $? = {HAS_PROBLEMS} ]'), 120)

    def check_site(self, expected=200):
        for node in self.nodes:
            status, body = request(SITE, node=node)
            expect(status == expected, f'the site answers {status} instead of {expected} on {node}: {body}')
            if status == 200:
                visits = re.search(r': (\d+)$', body)
                expect(visits and int(visits[1]) >= self.visits, f'the site had {self.visits} visits, and now says: {body}')

    def visit(self):
        """Writes a row, which all later steps must keep."""
        status, body = request(SITE, '-X', 'POST', node=self.nodes[0])
        expect(status == 200, f'a write failed with {status}: {body}')
        self.visits = int(body.split()[-1])

    def expect_page(self, url, text, *options, status=200):
        response = request(url, *options)
        expect(response[0] == status and text in response[1], f'{url} answers {response} instead of {status} with "{text}"')

    def await_log(self, service, text):
        until(f'{service} has logged "{text}"', lambda: text in self.ask(f'maelctl logs {service}'))

    @contextlib.contextmanager
    def without_downtime(self):
        """Sends requests through every node meanwhile. They may wait, but none may fail."""
        done, failed = threading.Event(), []

        def browse(node):
            while not done.wait(0.3):
                if (response := request(SITE, node=node))[0] != 200:
                    failed.append(response)

        clients = [threading.Thread(target=browse, args=[node]) for node in self.nodes]
        for client in clients:
            client.start()
        try:
            yield
        finally:
            done.set()
            for client in clients:
                client.join()
        expect(not failed, f'{len(failed)} requests failed meanwhile, such as {failed[:1]}')
