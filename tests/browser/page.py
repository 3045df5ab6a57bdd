"""Things go wrong in a cluster of three nodes, and the page of another node must show them: see scripts/browser-test.

The page is that of node0, through `maelctl ui`. Changes go to node1, and node2 dies. The delay is the time from when
the admin API of node1 first shows a thing until the page does.
"""
import argparse
import asyncio
import json
import math
import os
import random
import re
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path

import aiohttp
from playwright.async_api import Error as BrowserError

from browser import Browser
from cluster import Cluster
from processes import Failure, Processes, free_ports, run, until
from projects import Projects

# The machine may be slow and busy. Nothing waits this long unless it fails.
PATIENCE = 180

FAUXQS = """
import { buildApp } from 'fauxqs';
await buildApp({ logger: false }).listen({ port: Number(process.argv.at(-1)), host: '127.0.0.1' });
"""

# The HTTP services, by component: instances that always run, milliseconds for an answer, and requests a second.
SERVICES = {'shop-checkout': (2, 40, 8), 'shop-web': (3, 15, 12), 'wiki-web': (0, 10, 0)}
MORE_FOR_PICTURES = {'shop-search': (2, 30, 5), 'wiki-web': (1, 10, 3)}

APP = [sys.executable, '-S', str(Path(__file__).resolve().with_name('page_app.py'))]

MARKUP = '<img src=x onerror=alert(1)>'


class Play:
    def __init__(self, options, processes, http, page):
        self.options, self.processes, self.http, self.page = options, processes, http, page
        self.cluster = Cluster(processes)
        self.services = SERVICES | (MORE_FOR_PICTURES if options.screenshots else {})
        self.sqs = f'http://127.0.0.1:{free_ports(1)}'
        self.broken = set()
        self.delays = {}
        self.url = None

    async def start(self):
        os.environ.update(AWS_ACCESS_KEY_ID='test', AWS_SECRET_ACCESS_KEY='test', AWS_REGION='us-east-1',
                          AWS_EC2_METADATA_DISABLED='true')
        fauxqs = self.options.queues / 'fauxqs'
        await self.processes.start('sqs', fauxqs / 'node', '--no-warnings', '--input-type=module', '--eval', FAUXQS,
                                   self.sqs.rpartition(':')[2], cwd=fauxqs)
        await self.cluster.start()
        folder, first = self.cluster.folder, self.cluster.first
        node0 = f'http://127.0.0.1:{first + 1}'
        await self.processes.start('ui', folder / 'maelctl', '--node', node0, 'ui', '--no-open')
        self.url = (await until(lambda: re.search(r'(http\S+)#', (folder / 'ui.log').read_text()), PATIENCE, 'ui'))[1]
        self.cluster.api = first + 4
        await self.open('/')
        await self.shows('h1:has-text("No components are deployed yet")')
        await asyncio.gather(self.deploy('shop'), self.deploy('wiki'))
        await self.cluster.ctl('comp', 'put', 'mailer', '--command', ' '.join(APP), '--env', 'MS=500', '--max', 1)
        self.queue = (await until(lambda: self.call_sqs('CreateQueue', QueueName='mails'), PATIENCE, 'SQS'))['QueueUrl']
        await self.cluster.ctl('es', 'put', 'mails', '--component', 'mailer', '--sqs', 'mails', '--endpoint', self.sqs,
                               '--concurrency', 1, '--poll-wait', '1s')
        script = f'test ! -e {folder}/full || {{ echo "no space left for {MARKUP}" >&2; exit 1; }}'
        await self.cluster.ctl('comp', 'put', 'backup', '--kind', 'job', '--command', f"sh -c '{script}'")
        # Half a day away, so that only the test starts it.
        hour = (time.gmtime().tm_hour + 12) % 24
        await self.cluster.ctl('es', 'put', 'nightly', '--component', 'backup', '--cron', f'0 {hour} * * *')
        await self.cluster.ctl('es', 'run', 'nightly')
        await self.shows('.side :text("last success")')
        for name, (count, _, _) in self.services.items():
            if count:
                await self.shows(f'[data-component={name}] .pill.ready >> nth={count - 1}')
        rows = await self.page.locator('[data-project], [data-component]').evaluate_all(
            'all => all.map(row => row.dataset.project ?? row.dataset.component)')
        if rows != [*sorted(['shop', 'shop-db', 'wiki', *self.services]), 'backup', 'mailer']:
            raise Failure(f'the rows are not grouped by project: {rows}')

    async def deploy(self, project, check=True):
        """Deploys the services of a project. The shop also has a database, which only node2 can run."""
        services = {}
        for name, (count, ms, _) in self.services.items():
            if name.startswith(f'{project}-'):
                services[name.removeprefix(f'{project}-')] = {
                    'command': APP,
                    'environment': {'MS': str(ms)} | ({'BROKEN': '1'} if name in self.broken else {}),
                    'x-maelstrom': {'http': {'host': host(name)}, 'instances': {'min': count, 'max': max(count, 1)}},
                }
        if project == 'shop':
            services['db'] = {'command': ['sleep', 'infinity'], 'x-maelstrom': {'constraints': ['node=node2']}}
        file = self.cluster.folder / f'{project}.yaml'
        file.write_text(json.dumps({'name': project, 'services': services}))
        await self.cluster.ctl('deploy', '-f', file, '--allow', 'host-process', check=check, cwd=file.parent)

    async def call_sqs(self, action, **arguments):
        headers = {'X-Amz-Target': f'AmazonSQS.{action}', 'Content-Type': 'application/x-amz-json-1.0'}
        try:
            async with self.http.post(self.sqs, data=json.dumps(arguments), headers=headers) as answer:
                return await answer.json(content_type=None)
        except aiohttp.ClientError:
            return None

    async def visit(self, name, per_second):
        """Sends POSTs to node1. A GET that a new release fails would be answered by the old one."""
        url, headers = f'http://127.0.0.1:{self.cluster.first + 3}/orders/7', {'Host': host(name)}
        while per_second:
            try:
                async with self.http.post(url, headers=headers) as answer:
                    await answer.read()
            except (TimeoutError, aiohttp.ClientError):
                pass  # a node dies meanwhile
            await asyncio.sleep(random.expovariate(per_second * (1.3 + 0.4 * math.sin(time.monotonic() / 50))))

    async def open(self, path):
        await self.page.goto(f'{self.url}#{path}')

    async def shows(self, selector):
        await self.page.locator(selector).first.wait_for(state='attached')

    async def shows_at_a_glance(self, *selectors):
        """Waits for each element, which must be on the first screen, above the footer."""
        for selector in selectors:
            box = await self.page.locator(selector).first.bounding_box()
            if box['y'] + box['height'] > (await self.page.locator('footer').bounding_box())['y']:
                raise Failure(f'{selector}: not seen without scrolling')

    async def see(self, what, selector, path, is_there, cause=None):
        """Waits until the page has `selector`, and until `is_there` holds for the answer of node1 to `path`."""
        async def in_api():
            while True:
                async with self.http.get(f'http://127.0.0.1:{self.cluster.api}/v1/{path}') as answer:
                    if answer.ok and is_there(await answer.json()):
                        return time.monotonic()
                await asyncio.sleep(0.1)

        async def on_page():
            # Playwright's own waiting looks only twice a second.
            while not await self.page.locator(selector).count():
                await asyncio.sleep(0.05)
            return time.monotonic()

        waiting = asyncio.gather(in_api(), on_page(), cause or asyncio.sleep(0))
        try:
            known, shown, _ = await asyncio.wait_for(waiting, PATIENCE)
        except TimeoutError:
            raise Failure(f'{what}: not seen. The page says:\n{await self.page.inner_text("body")}') from None
        self.delays[what] = shown - known
        print(f'{shown - known:+6.2f} s  {what}', flush=True)

    async def picture(self, name, scheme='light', width=1280, height=800):
        if not self.options.screenshots:
            return
        await self.page.emulate_media(color_scheme=scheme)
        await self.page.set_viewport_size({'width': width, 'height': height})
        await asyncio.sleep(1)
        file = self.options.screenshots / f'{name}.png'
        await self.page.screenshot(path=file)
        if shutil.which('pngquant'):
            await run('pngquant', '--force', '--strip', '--nofs', '--output', file, '128', file)
        await self.page.set_viewport_size({'width': 1280, 'height': 800})

    async def good_release(self):
        self.services['shop-web'] = (3, 12, 12)
        await asyncio.gather(
            self.shows('[data-project=shop]:has-text("Release 2 is in progress") code:text("--wait")'),
            self.see('a release', '[data-project=shop][data-release="2"]', 'projects/shop',
                     lambda project: (project['number'], project['state']) == (2, 'done'), self.deploy('shop')))
        await self.shows('[data-component=shop-web] .pill.ready:not(.old) >> nth=2')
        await self.shows_at_a_glance('[data-project=shop] code:text-is("maelctl project show shop")')

    async def node_dies(self):
        def has_state(state):
            return lambda nodes: any(node['name'] == 'node2' and node['state'] == state for node in nodes['items'])

        self.processes.cut('node2')
        await self.see('a node dies', '[data-node=node2][data-state=down]', 'nodes', has_state('down'))
        await self.shows_at_a_glance('[data-problem="node/node2"] code:text-is("maelctl help runbook node")',
                                     '[data-component=shop-db].unavailable')
        await self.picture('dead-node')
        await self.see('the node returns', '[data-node=node2][data-state=alive]', 'nodes', has_state('alive'),
                       self.cluster.start_node(2))
        await self.shows('main:not(:has([data-problem="node/node2"]))')
        await self.shows('[data-component=shop-db]:not(.unavailable) .pill.ready')

    async def bad_release(self):
        self.broken.add('shop-checkout')
        failing = self.see('an error spike', '[data-component=shop-checkout] .number.bad', 'overview',
                           lambda overview: error_share(overview, 'shop-checkout') >= 0.01)
        going_back = self.see('its rollback', '[data-project=shop][data-release="2"] .bad:has-text("was rolled back")',
                              'projects/shop', lambda project: project['state'] == 'failed')
        # The spike is over before a problem opens, so only the rate can take the tick away.
        no_tick = self.see('no tick beside the errors', '.checks li:has-text("% errors") .icon:not(.good)', 'overview',
                           lambda overview: error_share(overview, 'shop-checkout') >= 0.01)
        await asyncio.gather(failing, no_tick, going_back, self.deploy('shop', check=False))
        await self.shows_at_a_glance('[data-project=shop] .bad:has-text("Release 3")',
                                     '[data-project=shop] code:text-is("maelctl logs shop-checkout")')
        await self.shows('.side .entry:has-text("shop-checkout failed") code')
        await self.picture('problem', 'dark')
        await self.page.click('[data-component=shop-checkout] .name')
        await self.shows('.title:has-text("release 2 of project shop")')
        await self.shows('.entry[data-release="3"] .bad:text-is("failed")')
        await self.shows('.log li')
        await self.shows('.timeline .bars.bad[d^=M]')
        await self.shows('.strip:has-text("CPU") .most:has-text("cores")')
        await self.shows('[aria-label="Top failing paths"] .path:text-is("POST /orders/:id")')
        await self.picture('component', height=1000)

    async def queue_fills(self):
        async def send():
            for _ in range(50):
                entries = [{'Id': str(n), 'MessageBody': 'mail'} for n in range(10)]
                await self.call_sqs('SendMessageBatch', QueueUrl=self.queue, Entries=entries)

        await self.page.keyboard.press('3')
        await self.see('a queue fills', '[data-waiting=mails]:text-matches("[0-9]{3}")', 'overview',
                       lambda overview: overview['queues'].get('mails', {}).get('waiting', 0) >= 100, send())
        await self.call_sqs('PurgeQueue', QueueUrl=self.queue)

    async def backup_fails(self):
        await self.open('/')
        (self.cluster.folder / 'full').touch()
        await self.see('a backup fails', '[data-problem="failed-run/nightly"]', 'sources/nightly/runs',
                       lambda runs: any(run['status'] == 'failed' for run in runs['items']),
                       self.cluster.ctl('es', 'run', 'nightly', check=False))

    async def other_views(self):
        for path, selector in [('/schedules', 'td .bad'), ('/nodes', 'td :text("current node")'),
                               ('/volumes', ':text("No volumes yet")'),
                               ('/events/shop-checkout', '.entry :text("rolled back")'),
                               ('/?range=2d', 'h2:has-text("Requests, last 2 days")'),
                               ('/c/mailer', '.entry[data-release="1"]'),
                               ('/logs?grep=space', f'.log :text("{MARKUP}")'),
                               ('/c/backup?at=0m', 'td .bad'), (f'/c/{MARKUP}', f'h1:text("{MARKUP}")')]:
            await self.open(path)
            await self.shows(selector)
            if await self.page.locator('main img').count():
                raise Failure(f'{path}: a text became markup')

    async def own_node_dies(self):
        await self.open('/')
        await self.shows('.map')
        self.processes.cut('node0')
        await self.shows('h1:has-text("Health unknown: no response from node0")')

    async def play(self):
        await self.start()
        visitors = [asyncio.create_task(self.visit(name, rate)) for name, (_, _, rate) in self.services.items()]
        try:
            await self.shows('[data-component=shop-web] .flow')
            await self.shows('h2:has-text("Requests, last hour")')
            if self.options.screenshots:
                print('the charts get some minutes of history', flush=True)
                await asyncio.sleep(self.options.minutes * 60)
                await self.open('/?range=15m')
            await self.good_release()
            await self.picture('green')
            await self.picture('phone', width=390, height=800)
            for step in self.node_dies, self.bad_release, self.queue_fills, self.backup_fails, self.other_views:
                await step()
        finally:
            for visitor in visitors:
                visitor.cancel()


def host(component):
    return f'{component.removesuffix("-web").rpartition("-")[2]}.example.com'


def error_share(overview, name):
    rates = overview['rates'].get(name)
    return rates['errors'] / rates['requests'] if rates and rates['requests'] else 0


async def play(options, processes):
    async with Browser() as browser, aiohttp.ClientSession() as http:
        # Without a graphics card, animations would take a whole processor.
        page = await browser.chromium.new_page(viewport={'width': 1280, 'height': 800}, reduced_motion='reduce')
        page.set_default_timeout(PATIENCE * 1000)
        faults = []
        page.on('pageerror', lambda error: faults.append(error.stack))
        # The policy also forbids requests to other hosts.
        page.on('console', lambda message: 'Content Security' in message.text and faults.append(message.text))
        scenes = Play(options, processes, http, page)
        try:
            await scenes.play()
            await Projects(scenes, APP, PATIENCE).run()
            await scenes.own_node_dies()
        except BrowserError as error:
            faults.append(f'{error.message}\nThe page says:\n{await page.inner_text("body")}')
    late = [what for what, delay in scenes.delays.items() if delay > options.within]
    faults += [f'{what}: later than {options.within} s' for what in late]
    if faults:
        raise Failure('\n'.join(dict.fromkeys(faults)))


async def main():
    parser = argparse.ArgumentParser(prog='scripts/browser-test page')
    parser.add_argument('--queues', type=Path, required=True, help='where scripts/tools has installed fauxqs')
    parser.add_argument('--within', type=float, default=float('inf'), metavar='SECONDS', help='fail at a longer delay')
    parser.add_argument('--screenshots', type=Path, metavar='FOLDER', help='write the pictures of the docs there')
    parser.add_argument('--minutes', type=float, default=10, help='of history before the first picture')
    options = parser.parse_args()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    processes, begin = Processes(Path(tempfile.mkdtemp(prefix='maelstrom-page-'))), time.monotonic()
    try:
        await play(options, processes)
    finally:
        await processes.stop()
        if os.environ.get('KEEP'):
            print(f'kept {processes.folder}')
        else:
            shutil.rmtree(processes.folder, ignore_errors=True)
    print(f'\n{time.monotonic() - begin:.0f} s')


if __name__ == '__main__':
    try:
        asyncio.run(main())
    except Failure as failure:
        sys.exit(str(failure))
    except (KeyboardInterrupt, asyncio.CancelledError):
        sys.exit(130)
