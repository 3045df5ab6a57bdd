"""Real pages in headless Chromium, and a record of the long connections that they make."""
import base64
import shutil
from dataclasses import dataclass, field

from playwright.async_api import async_playwright


@dataclass
class Socket:
    """One WebSocket of a page, as the browser opened it."""
    url: str
    headers: dict = field(default_factory=dict)
    # What the page sent first, each with the number of frames that it had received before.
    sent: list = field(default_factory=list)
    received: int = 0
    open: bool = True


class Tab:
    """A page of a person who has a browser, and so cookies, of their own. It is never loaded again by the test."""

    def __init__(self, number, context, page):
        self.number = number
        self.context = context
        self.page = page
        self.sockets = {}

    async def watch(self):
        devtools = await self.context.new_cdp_session(self.page)
        sockets = self.sockets

        def created(event):
            sockets[event['requestId']] = Socket(event['url'])

        def handshake(event):
            sockets[event['requestId']].headers = event['request']['headers']

        def sent(event):
            frame, record = event['response'], sockets[event['requestId']]
            if len(record.sent) < 20:
                text = frame['payloadData']
                record.sent.append((record.received, text if frame['opcode'] == 1 else base64.b64decode(text)))

        def received(event):
            sockets[event['requestId']].received += 1

        def closed(event):
            sockets[event['requestId']].open = False

        devtools.on('Network.webSocketCreated', created)
        devtools.on('Network.webSocketWillSendHandshakeRequest', handshake)
        devtools.on('Network.webSocketFrameSent', sent)
        devtools.on('Network.webSocketFrameReceived', received)
        devtools.on('Network.webSocketClosed', closed)
        await devtools.send('Network.enable')

    async def visit(self, url):
        """Loads the page once; `same_page` tells later whether it was loaded again."""
        await self.page.goto(url, wait_until='domcontentloaded', timeout=90_000)

    async def mark(self):
        await self.page.evaluate('window.openedByTest = true')

    async def same_page(self):
        return await self.page.evaluate('window.openedByTest === true')

    def closed(self):
        """How many of its WebSockets have ended so far."""
        return sum(not socket.open for socket in self.sockets.values())


class Browser:
    """Chromium with one window for each person."""

    async def __aenter__(self):
        self.playwright = await async_playwright().start()
        # The test ends the browser itself: on Ctrl-C Playwright would not wait for what still has to be done.
        self.chromium = await self.playwright.chromium.launch(
            executable_path=shutil.which('chromium'), handle_sigint=False, handle_sigterm=False, handle_sighup=False,
            args=['--disable-gpu', '--disable-quic', '--no-first-run', '--disable-component-update', '--disable-sync'])
        return self

    async def __aexit__(self, *error):
        await self.chromium.close()
        await self.playwright.stop()

    async def tab(self, number):
        context = await self.chromium.new_context(viewport={'width': 1100, 'height': 800}, locale='en-US',
                                                  ignore_https_errors=True)
        context.set_default_timeout(3_000)
        tab = Tab(number, context, await context.new_page())
        await tab.watch()
        return tab
