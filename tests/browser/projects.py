"""A part of page.py: the rows and the page of a project, and the four actions, by mouse and by keyboard."""
import asyncio
import json
import os
from pathlib import Path

from processes import Failure, until

# With those of page.py, enough for each project to be one row.
SMALL_PROJECTS = ['blog', 'chat', 'docs', 'feed']

# The project's job prints this. As markup, it would stop the project.
HOSTILE = "<img src=x onerror=fetch('actions/project/tasks/stop',{method:'POST'})><a href=#/p/tasks?stop>stop</a>"


class Projects:
    def __init__(self, play, app, patience):
        self.play, self.app, self.patience = play, app, patience
        self.page, self.cluster, self.shows = play.page, play.cluster, play.shows
        self.node = f'http://127.0.0.1:{self.cluster.api}'

    async def deploy(self, name, services, check=True):
        file = self.cluster.folder / f'{name}.yaml'
        file.write_text(json.dumps({'name': name, 'services': services}))
        await self.cluster.ctl('deploy', '-f', file, '--allow', 'host-process', check=check, cwd=file.parent)

    async def deploy_tasks(self, ms, migration='echo', check=True):
        """Deploys a site that waits for its migration. `ms` tells the versions apart."""
        await self.deploy('tasks', {
            'migrate': {'command': [migration, HOSTILE]},
            'web': {'command': self.app, 'environment': {'MS': str(ms)},
                    'depends_on': {'migrate': {'condition': 'service_completed_successfully'}},
                    'x-maelstrom': {'http': {'host': 'tasks.localhost'}}},
        }, check)

    async def expect(self, status, ms):
        """Asks a node, so that the page cannot just claim an effect."""
        project = json.loads(await self.cluster.ctl('project', 'show', 'tasks', '-o', 'json'))
        web = json.loads(await self.cluster.ctl('comp', 'show', 'tasks-web', '-o', 'json'))
        found = (project['status'] == 'stopped', web['definition']['env']['MS'])
        if found != (status == 'stopped', str(ms)):
            raise Failure(f'expected the project to be {status} with MS={ms}: {project["status"]}, {found[1]}')
        await self.shows(f'[data-status={status}]')

    async def tab_to(self, selector):
        await self.shows(selector)
        for _ in range(60):
            if await self.page.locator(selector).first.evaluate('it => it === document.activeElement'):
                return
            await self.page.keyboard.press('Tab')
        raise Failure(f'{selector}: not reached with the tab key')

    async def press(self, selector):
        await self.tab_to(selector)
        await self.page.keyboard.press('Enter')

    async def ask(self, push, label, *texts):
        await push(f'main button:text-is("{label}")')
        for text in texts:
            await self.shows(f'dialog[open]:has(.primary):has-text("{text}")')

    async def confirm(self, push, stage, text):
        await push('dialog[open] .primary')
        await self.shows('dialog[open] :is([data-stage=done], [data-stage=failed])')
        if not await self.page.locator(f'dialog[open]:has([data-stage={stage}]) pre:has-text("{text}")').count():
            raise Failure(f'expected "{stage}" and "{text}":\n{await self.page.inner_text("dialog[open]")}')
        await push('dialog[open] button:text-is("Close")')

    async def rows(self):
        job = {'command': ['true'], 'x-maelstrom': {'kind': 'job'}}
        await asyncio.gather(self.deploy_tasks(1), *(self.deploy(name, {'job': job}) for name in SMALL_PROJECTS))
        await self.play.open('/')
        await self.shows('.row[data-project=tasks] .pill.ready')
        await self.shows('.row[data-project=shop] small:text("release 3 failed")')
        rows = await self.page.locator('.row[data-project]').evaluate_all('all => all.map(row => row.dataset.project)')
        if rows[0] != 'shop' or sorted(rows) != sorted(['crm', 'shop', 'tasks', 'wiki', *SMALL_PROJECTS]):
            raise Failure(f'expected one row for each project, and the failed release first: {rows}')
        if await self.page.locator('[data-component=shop-web]').count():
            raise Failure('the services of a project have rows of their own')

    async def project_page(self):
        await self.press('.row[data-project=tasks] .name')
        for selector in ['[data-status=running]', '[data-service=tasks-migrate]:text-is("completed")',
                         '[data-service=tasks-web]:text-is("1 ready")', 'dt:text("Failover") + dd:text("off")',
                         '[data-release="1"] code:text-is("tasks-web: created")', f'.log :text("{HOSTILE}")']:
            await self.shows(selector)
        if await self.page.locator('.log :is(img, a)').count():
            raise Failure('a log line became markup')
        async with self.page.expect_popup() as opened:
            await self.page.click('.facts a.site')
        site = await opened.value
        await site.wait_for_url('http://tasks.localhost:*/')
        if await site.evaluate('document.referrer || Boolean(opener)'):
            raise Failure('an application can find the key of the dashboard')
        await self.another_site(site)
        await site.close()

    async def another_site(self, site):
        """Even a site that knows the key cannot act, and a link cannot open the question."""
        url = f'{self.play.url}actions/project/tasks/stop'
        async with site.expect_response(url) as sent:
            await site.evaluate("url => fetch(url, {method: 'POST', mode: 'no-cors'}).catch(() => {})", url)
        if (await sent.value).status != 403:
            raise Failure('another site could send an action')
        await self.expect('running', 1)

    async def stop_start_restart(self, push):
        await self.ask(push, 'Stop', 'Stop project tasks in context live?', 'stay stopped')
        # A second Enter must not confirm.
        await self.page.keyboard.press('Enter')
        await self.shows('body:not(:has(dialog[open]))')
        await self.expect('running', 1)
        await self.ask(push, 'Stop', 'Stop project tasks in context live?')
        await self.confirm(push, 'done', 'tasks-web: stopped')
        await self.expect('stopped', 1)
        await self.ask(push, 'Start', 'Start project tasks in context live?')
        await self.confirm(push, 'done', 'tasks-web: 1 ready')
        await self.expect('running', 1)
        before = await self.cluster.ready('tasks-web')
        await self.ask(push, 'Restart', 'Restart project tasks in context live?')
        await self.confirm(push, 'done', 'tasks-web')
        after = await self.cluster.ready('tasks-web')
        if not after or after.keys() & before.keys():
            raise Failure(f'the restart has not replaced {list(before)}: {list(after)}')

    async def roll_back(self):
        await self.deploy_tasks(2)
        await self.shows('[data-release="2"] code:has-text("env.MS")')
        await self.ask(self.page.click, 'Roll back', 'Roll back project tasks to release 1 in context live?',
                       'environment.MS')
        await self.deploy_tasks(3, migration='false', check=False)
        await self.confirm(self.page.click, 'failed', 'release 3 failed and was already rolled back')
        await self.expect('running', 2)
        await self.shows('.failure:has-text("Release 3"):has-text("was rolled back")')
        await self.press('main button:text-is("Roll back")')
        await self.shows('dialog[open]:not(:has(.primary)):has-text("release 3 failed and was already rolled back")')
        await self.press('dialog[open] button:text-is("Close")')
        await self.ask(self.press, 'Roll back to 1', 'to release 1 in')
        await self.confirm(self.press, 'done', 'release 4 is done')
        await self.expect('running', 1)
        await self.ask(self.page.click, 'Roll back to 2', 'to release 2 in')
        await self.confirm(self.page.click, 'done', 'release 5 is done')
        await self.expect('running', 2)

    async def image_and_long_line(self):
        await self.deploy('blog', {
            'job': {'command': ['sh', '-c', 'seq -s " " 6000'], 'x-maelstrom': {'kind': 'job'}},
            # Nothing runs it, so the nodes need no Docker.
            'export': {'image': 'localhost:1/blog:7', 'x-maelstrom': {'kind': 'job', 'run': False}},
        })
        await self.play.open('/p/blog')
        await self.shows('tr:has([data-service=blog-export]) code:text-is("localhost:1/blog:7")')
        await self.shows('tr:has([data-service=blog-job]) :text-is("host process")')
        for path in '/p/blog', '/c/blog-job', '/logs/blog':
            await self.play.open(path)
            await self.shows(f'footer code:has-text("ui {path}")')
            box = await self.page.locator('.log li:has-text("1 2 3 4")').first.bounding_box()
            if box['height'] > 200:
                raise Failure(f'{path}: one log line is {box["height"]} pixels tall')
            await self.play.picture(f'long-line-{path.split("/")[1]}')

    async def open_like_a_user(self, name, *flags):
        """Starts another `maelctl ui`, and opens what it passes to the browser."""
        folder = self.cluster.folder
        browser, opened = folder / f'{name}.sh', folder / f'{name}.opened'
        browser.write_text(f'#!/bin/sh\necho "$1" >{opened}\n')
        browser.chmod(0o755)
        await self.play.processes.start(name, folder / 'maelctl', '--node', self.node, 'ui', *flags, '/p/tasks',
                                        env=os.environ | {'BROWSER': str(browser), 'TMPDIR': str(folder)})
        file = await until(lambda: opened.exists() and opened.read_text().strip(), self.patience, 'a browser starts')
        await self.page.goto(Path(file).as_uri(), wait_until='commit')
        await self.shows('[data-release="1"]')

    async def opens_ready_to_use(self):
        await self.open_like_a_user('opened')
        await self.shows(f'footer code:text-is("maelctl --node {self.node} project show tasks")')
        await self.ask(self.page.click, 'Restart', f'Restart project tasks on {self.node}?')
        await self.play.picture('question')
        await self.confirm(self.page.click, 'done', 'tasks-web')

    async def read_only(self):
        await self.open_like_a_user('read-only', '--read-only')
        if await self.page.locator('main button:not(.plain)').count():
            raise Failure('--read-only shows actions')

    async def run(self):
        await self.rows()
        await self.project_page()
        for push in self.page.click, self.press:
            await self.stop_start_restart(push)
        await self.roll_back()
        await self.image_and_long_line()
        await self.opens_ready_to_use()
        await self.read_only()
