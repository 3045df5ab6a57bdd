"""A part of page.py: links from failures, paging and searches, a scoped token, and lost connections."""
import asyncio
import os
import re

from processes import Failure, until


class Evidence:
    def __init__(self, play, patience):
        self.play, self.patience = play, patience
        self.page, self.cluster, self.shows = play.page, play.cluster, play.shows

    async def texts(self, selector='.log li:not(.system) .text'):
        return await self.page.locator(selector).all_text_contents()

    async def expect_lines(self, what, is_right):
        await self.shows('.sticky ~ .log li')
        if not is_right(lines := await self.texts()):
            raise Failure(f'{what}: the lines are {lines}')

    async def failed_release(self):
        await self.play.open('/p/shop')
        await self.page.click('[data-release="3"] a:text-is("View logs")')
        await self.shows('.sticky ~ .log :text("PAYMENT_KEY")')
        titles = await self.page.locator('.log li:has(.origin:text-is("checkout"))').evaluate_all('all => all.map(it => it.title)')
        if not titles or {title.split()[0] for title in titles} & (await self.cluster.ready('shop-checkout')).keys():
            raise Failure(f'expected only the instances of release 3: {set(titles)}')

    async def failed_run(self):
        await self.play.open('/schedules')
        await self.page.click('.runs .failed')
        await self.shows('.log :text("no space left")')
        if 'code 0' in await self.page.inner_text('.log'):
            raise Failure('the log of a failed run has the lines of another')

    async def crash(self):
        """Only the first instance crashes."""
        mark = self.cluster.folder / 'crashed'
        script = f'mkdir {mark} 2>/dev/null && {{ echo last words; exit 3; }}; echo fine; sleep 999'
        await self.cluster.ctl('comp', 'put', 'flaky', '--kind', 'worker', '--min', 1, '--command', f"sh -c '{script}'")
        await until(lambda: self.cluster.ready('flaky'), self.patience, 'the second instance runs')
        await self.play.open('/events/flaky')
        await self.page.click('.entries .entry:has(.kind.bad) a:text-is("View logs")')
        await self.expect_lines('a crash', lambda lines: lines == ['last words'])

    async def failed_requests(self):
        await self.play.open('/c/shop-checkout')
        await self.page.click('.requests h2 a')
        await self.expect_lines('failed requests', lambda lines: any(
            re.fullmatch(r'500 \w+ POST /orders/:id route=\S+ instance=shop-checkout-\w+ node=node1', it) for it in lines))

    async def paging(self):
        await self.cluster.ctl('comp', 'put', 'count', '--kind', 'job', '--command',
                               "sh -c 'for n in 0 1 2 3 4; do seq ${n}001 ${n}450; sleep 0.1; done'")
        await self.cluster.ctl('run', 'count')
        await self.play.open('/logs/count')
        await self.shows('.log :text-is("4450")')
        while older := await self.page.query_selector('a:text-is("Load older entries")'):
            before = len(await self.texts('.log li'))
            await older.click()
            await self.shows(f'.log li >> nth={before}')
        expected = [str(1000 * block + n) for block in range(5) for n in range(1, 451)]
        await self.expect_lines('all pages', lambda lines: lines == expected)

    async def searches(self):
        await self.play.open('/logs/shop?grep=keyerror: \'payment')
        await self.expect_lines('text in any case', lambda lines: any('KeyError' in line for line in lines))
        await self.play.open('/logs/count?grep=[2]100')
        await self.shows('.note:text-is("No logs found.")')
        await self.page.click('a:text-is("Regex")')
        await self.expect_lines('a pattern with context', lambda lines: lines == [str(n) for n in range(2097, 2104)])
        await self.play.open('/events?grep=node2 down')
        await self.shows('.entries .entry:has(.kind:text-is("down"))')

    async def wake(self):
        await self.play.open('/p/wiki')
        await self.shows('[data-status=asleep]')
        url = f'http://127.0.0.1:{self.cluster.first + 3}/'
        async with self.play.http.get(url, headers={'Host': 'wiki.example.com'}) as answer:
            await answer.read()
        await self.shows('tr:has([data-service=wiki-web]) [data-title=Memory]:has-text("MiB")')
        await self.play.open('/c/wiki-web?range=15m')
        await self.shows('.strip:has-text("Cold starts") .most')

    async def embedded_queue(self):
        await self.cluster.ctl('es', 'put', 'later', '--component', 'thumbs', '--http-host', 'later.localhost', '--async')
        await self.play.open('/queues')
        await self.shows('[data-waiting="thumbs.async"]')

    async def double_click(self):
        sent = []
        self.page.on('request', lambda request: request.method == 'POST' and sent.append(request.url))
        await self.play.open('/c/crm-web')
        for delay in 0, 120:
            await self.page.click('main button:text-is("Restart")')
            await self.page.dblclick('dialog[open] .primary', delay=delay)
            await self.shows('dialog[open] [data-stage=done]')
            await self.page.click('dialog[open] button:text-is("Close")')
        if len(sent) != 2:
            raise Failure(f'two double clicks have sent {sent}')

    async def scoped_token(self):
        folder = self.cluster.folder
        token = await self.cluster.ctl('token', 'create', 'support', '--role', 'view', '--only', 'shop',
                                       stderr=asyncio.subprocess.DEVNULL)
        await self.play.processes.start('scoped', folder / 'maelctl', '--node', f'http://127.0.0.1:{self.cluster.api}', 'ui',
                                        '--no-open', env=os.environ | {'MAEL_TOKEN': token.strip()})
        url = (await until(lambda: re.search(r'(http\S+)#', (folder / 'scoped.log').read_text()), self.patience, 'ui'))[1]
        for path, selector in [('/', '[data-project=shop]'), ('/schedules', '.empty'), ('/queues', '.empty'),
                               ('/events', '.entries .entry'), ('/logs', '.log :text("PAYMENT_KEY")'), ('/nodes', 'td'),
                               ('/volumes', ':text("No volumes yet")'), ('/logs/shop?release=shop/3', '.log :text("PAYMENT_KEY")'),
                               ('/logs?stream=requests', '.log .bad')]:
            await self.page.goto(f'{url}#{path}')
            await self.shows(f'main {selector}')
            if re.search('Failed to load|crm|thumbs', text := await self.page.inner_text('main')):
                raise Failure(f'{path} with a scoped token:\n{text}')
        await self.cluster.ctl('token', 'rm', 'support', '--yes')
        await self.shows('.problem:has(h1:has-text("access denied")):has-text("token")')

    async def own_node_dies(self):
        await self.play.open('/c/crm-web')
        await self.page.click('main button:text-is("Restart")')
        async with self.page.expect_response(re.compile('/actions/')):
            await self.page.click('dialog[open] .primary')
        self.play.processes.cut('node0')
        await self.shows('dialog[open] [data-stage=unknown]')
        await self.shows('h1:has-text("Health unknown: no response from node0")')

        await self.page.reload()
        await self.shows('h1:has-text("no node has served the dashboard")')
        await self.cluster.start_node(0)
        await self.shows('.title:has-text("crm-web")')

    async def run(self):
        for step in (self.failed_release, self.failed_run, self.crash, self.failed_requests, self.paging, self.searches,
                     self.wake, self.embedded_queue, self.double_click, self.scoped_token):
            await step()
