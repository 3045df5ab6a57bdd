"""Times the transfer of a volume between two nodes at a round trip of 20 ms, beside rsync over TCP on the same link.

The link is a delay line in this process between two TUN devices, because not every kernel has netem. The volume's
service is stopped, so a move is a single transfer. Figures are medians. Needs root. Exits with 1 if the target is missed.
"""
import argparse
import fcntl
import os
import select
import shutil
import struct
import sys
import threading
import time
from collections import deque
from pathlib import Path
from statistics import median

from harness import Proxy, run, until, workspace
from images import Server
from report import table, target
from wake import seconds

ONE_WAY_SECONDS = 0.01
ADDRESSES = ['198.18.0.1', '198.18.0.2']
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
FILE = 'services: {db: {build: ., init: true, command: /busybox sleep 9999, volumes: ["data:/data"]}}\nvolumes: {data: {}}'
RSYNC = 'uid = root\ngid = root\nuse chroot = no\n[target]\npath = {}\nread only = no\n'


def attach(server, address):
    """Gives a server a TUN device, and returns its other end."""
    name = f'delay{os.getpid() % 100_000}'
    end = os.open('/dev/net/tun', os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(end, TUNSETIFF, struct.pack('16sH', name.encode(), IFF_TUN | IFF_NO_PI))
    run('ip', 'link', 'set', name, 'netns', server.name)
    run('ip', '-n', server.name, 'address', 'add', f'{address}/24', 'dev', name)
    run('ip', '-n', server.name, 'link', 'set', name, 'txqueuelen', 10_000, 'up')
    return end


def delay(ends):
    """Passes each packet to the other end, late."""
    other, packets = dict(zip(ends, reversed(ends), strict=True)), deque()
    while True:
        wait = max(0.001, packets[0][0] - time.monotonic()) if packets else None
        for end in select.select(ends, [], [], wait)[0]:
            due = time.monotonic() + ONE_WAY_SECONDS
            try:
                for _ in range(256):
                    packets.append((due, other[end], os.read(end, 2048)))
            except BlockingIOError:
                pass
            except OSError:  # The device has gone with its server.
                return

        now = time.monotonic()
        while packets and packets[0][0] <= now:
            os.write(*packets.popleft()[1:])


def measure(stack, programs, options):
    servers = [Server(stack, programs, name) for name in ('near', 'far')]
    ends = [attach(server, address) for server, address in zip(servers, ADDRESSES, strict=True)]
    threading.Thread(target=delay, args=[ends], daemon=True).start()

    first = servers[0].node('--name', 'n0', peer=ADDRESSES[0])
    Path('shop').mkdir()
    shutil.copy(shutil.which('busybox'), 'shop')
    Path('shop/Dockerfile').write_text('FROM scratch\nCOPY busybox /\n')
    Path('shop/compose.yaml').write_text(FILE)
    first.ctl('deploy', '--yes', 'shop')
    first.ctl('volume', 'set', 'shop_data', '--every', 'off')
    first.ctl('stop', 'shop', '--yes')

    token = run(programs / 'maelstromd', 'token', '--data-dir', Path(first.socket).parent).strip()
    servers[1].node('--name', 'n1', '--join', f'{ADDRESSES[0]}:{first.http + 3}', '--token', token, peer=ADDRESSES[1])
    until('the nodes have joined', lambda: first.ctl('node', 'ls').count('alive') == 2)
    Path('rsyncd.conf').write_text(RSYNC.format(os.getcwd()))
    servers[1].spawn(Proxy(), stack, 'rsync', '--daemon', '--no-detach', '--config', 'rsyncd.conf')

    with open('large', 'wb') as large:
        large.writelines(os.urandom(1_000_000) for _ in range(options.megabytes))
    shutil.copy('large', 'near/data/volumes/shop_data/_data')

    ours, theirs = [], []
    for number in range(options.rounds):
        ours.append(seconds(lambda: first.ctl('volume', 'move', 'shop_data', f'n{1 - number % 2}', '--yes')))  # noqa: B023
        # The next move would first save the copy that this one has left.
        first.ctl('volume', 'rm', 'shop_data', '--on', f'n{number % 2}', '--yes')
        theirs.append(seconds(lambda: run('nsenter', f'--net=/run/netns/{servers[0].name}', 'rsync', '--fsync', 'large',
                                          f'rsync://{ADDRESSES[1]}/target/copy')))
        os.remove('copy')
    return median(theirs), median(ours)


def main():
    parser = argparse.ArgumentParser(prog='scripts/bench distance', description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument('--rounds', type=int, default=3, help='default: %(default)s')
    parser.add_argument('--megabytes', type=int, default=500, help='default: %(default)s')
    options = parser.parse_args()

    with workspace() as stack:
        theirs, ours = measure(stack, Path(os.environ['MAEL_BIN']).resolve(), options)
    table(['Seconds', 'rsync', '`volume move`'], [[f'{options.megabytes} MB', f'{theirs:.1f}', f'{ours:.1f}']])
    print()
    return not target('A move, against rsync', ours / theirs, at_most=1.3)


if __name__ == '__main__':
    sys.exit(main())
