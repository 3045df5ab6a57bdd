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
from evidence import Evidence
from processes import Failure, Processes, free_ports, run, until
from projects import Projects

# The machine may be slow and busy. Nothing waits this long unless it fails.
PATIENCE = 180

FAUXQS = """
import { buildApp } from 'fauxqs';
await buildApp({ logger: false }).listen({ port: Number(process.argv.at(-1)), host: '127.0.0.1' });
"""

# The HTTP services, by component: instances that always run, milliseconds for an answer, and requests a second.
SERVICES = {'crm-web': (1, 20, 0), 'shop-checkout': (2, 40, 8), 'shop-web': (2, 15, 12), 'wiki-web': (1, 10, 0),
            'thumbs': (3, 30, 5)}
# The node of each project. `thumbs` is outside a project, and runs on all nodes.
NODES = {'crm': 'node2', 'shop': 'node1', 'wiki': 'node0'}

CONTEXT = 'live'

APP = [sys.executable, '-S', str(Path(__file__).resolve().with_name('page_app.py'))]

MARKUP = '<img src=x onerror=alert(1)>'


class Play:
    def __init__(self, options, processes, http, page):
        self.options, self.processes, self.http, self.page = options, processes, http, page
        self.cluster = Cluster(processes)
        self.services = dict(SERVICES)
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
        os.environ['XDG_CONFIG_HOME'] = str(folder / 'config')
        await run(folder / 'maelctl', 'context', 'add', CONTEXT, f'http://127.0.0.1:{first + 1}')
        await self.processes.start('ui', folder / 'maelctl', '--context', CONTEXT, 'ui', '--no-open')
        self.url = (await until(lambda: re.search(r'(http\S+)#', (folder / 'ui.log').read_text()), PATIENCE, 'ui'))[1]
        self.cluster.api = first + 4

    async def populate(self):
        await asyncio.gather(self.deploy('crm'), self.deploy('shop'), self.deploy('wiki', '--idle', '10s'))
        count, ms, _ = self.services['thumbs']
        await self.cluster.ctl('comp', 'put', 'thumbs', '--command', ' '.join(APP), '--env', f'MS={ms}',
                               '--min', count, '--max', count)
        await self.cluster.ctl('es', 'put', 'thumbs', '--component', 'thumbs', '--http-host', host('thumbs'))
        await self.cluster.ctl('comp', 'put', 'mailer', '--command', ' '.join(APP), '--env', 'MS=500', '--max', 1)
        self.queue = (await until(lambda: self.call_sqs('CreateQueue', QueueName='mails'), PATIENCE, 'SQS'))['QueueUrl']
        await self.cluster.ctl('es', 'put', 'mails', '--component', 'mailer', '--sqs', 'mails', '--endpoint', self.sqs,
                               '--concurrency', 1, '--poll-wait', '1s')
        script = f'test ! -e {self.cluster.folder}/full || {{ echo "no space left for {MARKUP}" >&2; exit 1; }}'
        await self.cluster.ctl('comp', 'put', 'backup', '--kind', 'job', '--command', f"sh -c '{script}'")
        # Half a day away, so that only the test starts it.
        hour = (time.gmtime().tm_hour + 12) % 24
        await self.cluster.ctl('es', 'put', 'nightly', '--component', 'backup', '--cron', f'0 {hour} * * *')
        await self.cluster.ctl('es', 'run', 'nightly')

    async def first_screen(self):
        await self.shows(f'header .context:text-is("{CONTEXT}")')
        await self.shows('.side :text("last success")')
        await self.shows('[data-component=wiki-web] .rest:text-is("asleep")')
        for name, (count, _, _) in self.services.items():
            if name != 'wiki-web':
                await self.shows(f'[data-component={name}] .pill.ready >> nth={count - 1}')
        rows = await self.page.locator('[data-project], [data-component]').evaluate_all(
            'all => all.map(row => row.dataset.project ?? row.dataset.component)')
        if rows != ['crm', 'crm-web', 'shop', 'shop-checkout', 'shop-db', 'shop-web', 'wiki', 'wiki-web',
                    'backup', 'mailer', 'thumbs']:
            raise Failure(f'the rows are not grouped by project: {rows}')
        await self.shows('[data-component=shop-web] .flow')
        await self.shows('h2:has-text("Requests, last hour")')

    async def deploy(self, project, *flags, check=True):
        """Deploys the services of a project. The shop also has a database."""
        services, placement = {}, {'constraints': [f'node={NODES[project]}']}
        for name, (count, ms, _) in self.services.items():
            if name.startswith(f'{project}-'):
                services[name.removeprefix(f'{project}-')] = {
                    'command': APP,
                    'environment': {'MS': str(ms)} | ({'BROKEN': '1'} if name in self.broken else {}),
                    'x-maelstrom': {'http': {'host': host(name)}, 'instances': {'min': count, 'max': count},
                                    **placement},
                }
        if project == 'shop':
            services['db'] = {'command': ['sleep', 'infinity'], 'x-maelstrom': placement}
        file = self.cluster.folder / f'{project}.yaml'
        file.write_text(json.dumps({'name': project, 'services': services}))
        await self.cluster.ctl('deploy', '-f', file, '--allow', 'host-process', *flags, check=check, cwd=file.parent)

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
        self.services['shop-web'] = (2, 12, 12)
        await asyncio.gather(
            self.shows('[data-project=shop]:has-text("Release 2 is in progress") code:text("--wait")'),
            self.see('a release', '[data-project=shop][data-release="2"]', 'projects/shop',
                     lambda project: (project['number'], project['state']) == (2, 'done'), self.deploy('shop')))
        await self.shows('[data-component=shop-web] .pill.ready:not(.old) >> nth=1')
        await self.shows_at_a_glance(f'[data-project=shop] {command("project show shop")}')

    async def node_dies(self):
        def has_state(state):
            return lambda nodes: any(node['name'] == 'node2' and node['state'] == state for node in nodes['items'])

        self.processes.cut('node2')
        await self.see('a node dies', '[data-node=node2][data-state=down]', 'nodes', has_state('down'))
        await self.shows_at_a_glance(f'[data-problem="node/node2"] {command("help runbook node")}',
                                     '[data-component=crm-web].unavailable')
        await self.picture('dead-node')
        await self.see('the node returns', '[data-node=node2][data-state=alive]', 'nodes', has_state('alive'),
                       self.cluster.start_node(2))
        await self.shows('main:not(:has([data-problem="node/node2"]))')
        await self.shows('[data-component=crm-web]:not(.unavailable) .pill.ready')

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
                                     f'[data-project=shop] {command("logs shop-checkout --release shop/3")}')
        await self.shows('.side .entry:has-text("shop-checkout failed") code')
        await self.picture('problem', 'dark')
        await self.page.click('[data-component=shop-checkout] .name')
        await self.shows('.title:has-text("release 2 of project shop")')
        await self.shows('.entry[data-release="3"] .bad:text-is("failed")')
        await self.shows('.log li')
        await self.shows('.timeline .bars.bad[d^=M]')
        await self.shows('.strip:has-text("CPU") .most:has-text("cores")')
        await self.shows('[aria-label="Top failing paths"] .path:text-is("POST /orders/:id")')
        await self.peak_covers_the_present('Error rate')
        if self.options.screenshots:
            await self.open('/c/shop-checkout?range=15m')
        await self.picture('component', height=1000)
        await self.page.click('.past a:text-is("View logs")')
        await self.shows('.view:has(h1:text-is("Logs for shop-checkout")) .log :text("PAYMENT_KEY")')

    async def peak_covers_the_present(self, strip):
        text = await self.page.inner_text(f'.strip:has-text("{strip}")')
        present, peak = map(float, re.findall(r'[\d.]+', text))
        if present > peak:
            raise Failure(f'the present value is above the peak: {text}')

    async def project_numbers(self):
        await self.open('/p/shop')
        for strip, shape in ('Requests/s', '.line'), ('Error rate', '.bars'), ('Memory', '.line'):
            await self.shows(f'.strip:has-text("{strip}"):has(.most) {shape}[d^=M]')
        await self.shows('.marks a.bad:text-is("3")')
        await self.picture('project', height=1200)
        await self.picture('phone-project', width=390, height=1600)
        await self.page.click('.slider')
        await self.shows('.title:has-text("Slow and failed requests for shop"):has-text("up to")')

    async def phone(self):
        for width in 320, 390, 768:
            await self.page.set_viewport_size({'width': width, 'height': 800})
            for path, selector in ('/', '.map'), ('/p/shop', '.log li'), ('/c/shop-web', '.timeline'):
                await self.open(path)
                await self.shows(selector)
                too_wide = await self.page.locator('html, header, nav, nav a').evaluate_all(
                    'all => all.filter(it => it.scrollWidth > it.clientWidth).map(it => it.tagName)')
                if too_wide:
                    raise Failure(f'{path}: these do not fit into {width} pixels: {too_wide}')
        await self.page.set_viewport_size({'width': 1280, 'height': 800})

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

    async def incidents(self):
        await self.good_release()
        await self.picture('green', height=880)
        await self.picture('phone', width=390, height=800)
        for step in (self.node_dies, self.bad_release, self.project_numbers, self.phone, self.queue_fills,
                     self.backup_fails, self.other_views):
            await step()

    async def play(self):
        await self.start()
        await self.open('/')
        await self.shows('h1:has-text("No components are deployed yet")')
        await self.populate()
        visitors = [asyncio.create_task(self.visit(name, rate)) for name, (_, _, rate) in self.services.items()]
        try:
            await self.first_screen()
            if self.options.screenshots:
                print('the charts get some minutes of history', flush=True)
                await asyncio.sleep(self.options.minutes * 60)
                await self.open('/?range=15m')
            await self.incidents()
        finally:
            for visitor in visitors:
                visitor.cancel()


def command(words):
    """The selector of a command to copy, which must name the context."""
    return f'code:text-is("maelctl --context {CONTEXT} {words}")'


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
            evidence = Evidence(scenes, PATIENCE)
            await evidence.run()
            await Projects(scenes, APP, PATIENCE).run()
            await evidence.own_node_dies()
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
    parser.add_argument('--minutes', type=float, default=14, help='of history before the first picture')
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
