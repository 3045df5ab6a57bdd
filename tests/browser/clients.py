"""Further open pages without a browser: each holds the long connection that the real page was seen to make.

It connects again when that ends, waiting a little longer each time, as pages do.
"""
import asyncio
import random
import socket

import aiohttp
from aiohttp.abc import AbstractResolver
from yarl import URL

# What aiohttp or the kernel makes itself in a handshake.
OWN_HEADERS = ('host', 'connection', 'upgrade', 'cookie', 'sec-websocket-key', 'sec-websocket-version',
               'sec-websocket-extensions', 'sec-websocket-protocol')


class Loopback(AbstractResolver):
    """Browsers know that NAME.localhost is this machine; the C library does not everywhere."""

    async def resolve(self, host, port=0, family=socket.AF_INET):
        return [{'hostname': host, 'host': '127.0.0.1', 'port': port, 'family': socket.AF_INET, 'proto': 0, 'flags': 0}]

    async def close(self):
        pass


class Client:
    """One open page: `hold` makes its connection and returns when that has ended."""

    def __init__(self, number, connector, cookies, hold, awake):
        self.number = number
        self.http = aiohttp.ClientSession(connector=connector, connector_owner=False,
                                          cookie_jar=aiohttp.CookieJar(unsafe=True, quote_cookie=False))
        for cookie in cookies:
            site = URL.build(scheme='http', host=cookie['domain'].lstrip('.'))
            self.http.cookie_jar.update_cookies({cookie['name']: cookie['value']}, site)
        self.hold = hold
        # Not set while the machine of this person sleeps.
        self.awake = awake
        self.ended = 0
        self.down_since = asyncio.get_running_loop().time()
        self.longest = 0.0
        self.why = ''

    def up(self):
        """Called by `hold` when the server has answered on the connection."""
        if self.down_since is not None:
            self.longest = max(self.longest, asyncio.get_running_loop().time() - self.down_since)
            self.down_since = None
            self.wait = 0.5

    def waited(self, seconds):
        """Called by `hold` when it had to wait for an answer that pages get at once."""
        self.longest = max(self.longest, seconds)

    async def run(self):
        self.wait = 0.5
        while True:
            try:
                self.why = await self.hold(self) or 'closed by the server'
            # Also an answer that `hold` does not understand: a client that ended here would count as connected.
            except Exception as error:
                self.why = f'{type(error).__name__} {error}'.strip()
            if self.down_since is None:
                self.ended += 1
                self.down_since = asyncio.get_running_loop().time()
            await asyncio.sleep(self.wait * random.uniform(0.7, 1.3))
            self.wait = min(self.wait * 2, 4)


def replay(recorded):
    """Holds a WebSocket like the recorded one: same address, headers and first frames.

    Each frame is sent when as many have been received as the page had received then.
    """
    seen = {name.lower(): value for name, value in recorded.headers.items()}
    headers = {name: value for name, value in seen.items() if name not in OWN_HEADERS}
    protocols = seen.get('sec-websocket-protocol', '')
    first = list(recorded.sent)

    async def hold(client):
        async with client.http.ws_connect(
                recorded.url, headers=headers, protocols=[p.strip() for p in protocols.split(',') if p], max_msg_size=0,
                timeout=aiohttp.ClientWSTimeout(ws_close=2)) as connection:
            received, left = 0, list(first)

            async def answer():
                while left and left[0][0] <= received:
                    frame = left.pop(0)[1]
                    await (connection.send_str if isinstance(frame, str) else connection.send_bytes)(frame)

            await answer()
            if not recorded.received:
                client.up()
            async for _ in connection:
                received += 1
                client.up()
                await answer()
            return f'closed with code {connection.close_code}'
    return hold


class Crowd:
    """All clients of one application."""

    def __init__(self, count, cookies, hold):
        self.connector = aiohttp.TCPConnector(limit=0, resolver=Loopback(), ssl=False)
        self.awake = asyncio.Event()
        self.awake.set()
        self.clients = [Client(n, self.connector, cookies, hold, self.awake) for n in range(count)]

    async def __aenter__(self):
        self.tasks = [asyncio.create_task(client.run()) for client in self.clients]
        return self

    async def __aexit__(self, *error):
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)
        for client in self.clients:
            await client.http.close()
        await self.connector.close()

    def away(self):
        return [client for client in self.clients if client.down_since is not None]

    def ended(self):
        return sum(client.ended for client in self.clients)

    def start_step(self):
        for client in self.clients:
            client.longest, client.why = 0.0, ''

    def longest(self):
        """The longest time in this step for which one of them was without its connection."""
        now = asyncio.get_running_loop().time()
        return max(max(c.longest, now - c.down_since if c.down_since is not None else 0) for c in self.clients)
