"""Child processes of a test run: each writes its output to a file, and all are ended by their process ids.

Ports are taken below the range from which the kernel gives out its own.
"""
import asyncio
import os
import random
import signal
import socket
from pathlib import Path


class Failure(Exception):
    """Something did not happen that the test needs or checks. Its text is for the person who reads the output."""


def free_ports(count):
    """The first of `count` ports in a row that are free for TCP and UDP."""
    for _ in range(200):
        first = random.randrange(20000, 32000 - count)
        if all(_free(first + n) for n in range(count)):
            return first
    raise Failure(f'found no {count} free ports in a row')


def _free(port):
    for kind in socket.SOCK_STREAM, socket.SOCK_DGRAM:
        with socket.socket(socket.AF_INET, kind) as probe:
            try:
                probe.bind(('127.0.0.1', port))
            except OSError:
                return False
    return True


def family(pid):
    """The process and all that descend from it, parents first."""
    found = [pid]
    for parent in found:
        try:
            for thread in Path(f'/proc/{parent}/task').iterdir():
                found += map(int, (thread / 'children').read_text().split())
        except OSError:
            pass  # it ended meanwhile
    return found


def alive(pid):
    try:
        return Path(f'/proc/{pid}/stat').read_text().rpartition(')')[2].split()[0] != 'Z'
    except OSError:
        return False


def kill(pids, how=signal.SIGKILL):
    for pid in pids:
        try:
            os.kill(pid, how)
        except ProcessLookupError:
            pass


async def until(check, seconds, what):
    """Waits until `check()` gives something true, and returns it."""
    end = asyncio.get_running_loop().time() + seconds
    while True:
        found = check()
        if asyncio.iscoroutine(found):
            found = await found
        if found:
            return found
        if asyncio.get_running_loop().time() > end:
            raise Failure(f'{what}: not after {seconds:.0f} s')
        await asyncio.sleep(0.2)


async def run(*command, check=True, stderr=asyncio.subprocess.STDOUT, **options):
    """Runs a command to its end and returns what it printed."""
    child = await asyncio.create_subprocess_exec(
        *map(str, command), stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.PIPE,
        stderr=stderr, start_new_session=True, **options)
    try:
        output = (await child.communicate())[0].decode(errors='replace')
    except asyncio.CancelledError:
        kill(family(child.pid))
        raise
    if check and child.returncode:
        raise Failure(f'{Path(str(command[0])).name} {command[1] if len(command) > 1 else ""} ended with '
                      f'{child.returncode}: {output.strip()[-2000:]}')
    return output


class Processes:
    """All long-running children of one application's test, in the order of their start."""

    def __init__(self, folder):
        self.folder = folder
        self.children = {}

    async def start(self, name, *command, **options):
        """Starts a child in a session of its own, so that Ctrl-C reaches this program alone, which ends it in order."""
        with open(self.folder / f'{name}.log', 'ab') as log:  # noqa: ASYNC230
            child = await asyncio.create_subprocess_exec(
                *map(str, command), stdin=asyncio.subprocess.DEVNULL, stdout=log, stderr=log,
                start_new_session=True, **options)
        self.children[name] = child
        return child

    def cut(self, name):
        """Kills a child and everything below it at once, as a power cut does."""
        child = self.children.pop(name)
        pids = family(child.pid)
        kill(pids)
        return pids

    async def stop(self):
        """Ends what was started last first. What has not ended after 20 s is killed with all that descends from it."""
        for name in reversed(list(self.children)):
            child = self.children.pop(name)
            pids = family(child.pid)
            kill([child.pid], signal.SIGTERM)
            try:
                await asyncio.wait_for(child.wait(), 20)
            except TimeoutError:
                print(f'{name} did not end when it was asked to', flush=True)
            kill(pid for pid in pids if alive(pid))
