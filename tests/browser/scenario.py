"""What happens to the cluster while an application is in use, and what must hold for its pages meanwhile."""
import asyncio
import collections
import os
import time
from dataclasses import dataclass

from playwright.async_api import Error as BrowserError

from browser import Browser
from clients import Crowd
from cluster import Cluster
from processes import Failure, Processes, until

TABS = 3
CLIENTS = 97
# Pages must work again within this time after anything.
LIMIT = 15
# Instances without requests and open pages stop after this time; people leave their pages open for longer.
IDLE = 20
NIGHT = 50
# Plays only some, while a fault is looked for: STEPS=deploy,idle
STEPS = os.environ.get('STEPS', '').split(',') if os.environ.get('STEPS') else []


@dataclass
class Result:
    """One row of the final table."""
    application: str
    step: str
    seconds: float | None
    faults: list

    def text(self):
        return '; '.join(self.faults) or 'ok'


class Play:
    """One application with its cluster, pages and clients."""

    def __init__(self, application, cluster, screenshots):
        self.application = application
        self.cluster = cluster
        self.screenshots = screenshots
        self.results = []

    def say(self, text):
        print(f'{time.strftime("%H:%M:%S")} {self.application.name}: {text}', flush=True)

    async def put(self, release, *how):
        await self.cluster.ctl('comp', 'put', self.application.name, *self.application.put(), '--idle', f'{IDLE}s',
                               '--env', f'RELEASE={release}', *how)

    async def run(self):
        application, cluster = self.application, self.cluster
        await application.prepare()
        await cluster.start()
        self.say(f'three nodes, and a balancer at port {cluster.port}')
        application.url = cluster.url(application.name)
        await self.put(1)
        await cluster.publish(application.name)
        async with Browser() as browser:
            self.tabs = [await browser.tab(n) for n in range(TABS)]
            try:
                for tab in self.tabs:
                    await application.enter(tab)
                    await tab.mark()
                hold = await application.hold(self.tabs[0])
                for tab in self.tabs:
                    await application.act(tab)
            except BrowserError as error:
                await self.photograph('start')
                raise Failure(f'the pages do not work at the start: {first_line(error)}') from error
            async with Crowd(CLIENTS, await self.tabs[0].context.cookies(), hold) as self.crowd:
                await until(lambda: not self.crowd.away(), 60, 'all clients have their connections')
                self.say(f'{TABS} pages and {CLIENTS} further clients are connected')
                for step in self.deploy, self.join, self.death, self.idle:
                    if not STEPS or step.__name__ in STEPS:
                        await self.step(step)

    async def step(self, step):
        """Uses all pages while the step goes on, and writes down the longest time for which one did not work."""
        name, faults = step.__name__, []
        self.say(step.__doc__)
        before = [await self.application.person(tab) for tab in self.tabs]
        self.crowd.start_step()
        over = asyncio.Event()
        uses = [asyncio.create_task(self.use(tab, over, step == self.idle)) for tab in self.tabs]
        try:
            try:
                faults += await step() or []
            except Failure as failure:
                faults.append(str(failure))
            over.set()
            waits = await asyncio.gather(*uses)
        finally:
            for use in uses:
                use.cancel()
        try:
            await until(lambda: not self.crowd.away(), LIMIT, 'all clients are connected again')
        except Failure:
            away = self.crowd.away()
            faults.append(f'{len(away)} clients are not connected: {away[0].why}')
        worst = max([*waits, self.crowd.longest()])
        self.say(f'{name}: pages {max(waits):.1f} s, clients {self.crowd.longest():.1f} s')
        if worst > LIMIT:
            faults.append(f'not within {LIMIT} s')
        for tab, person in zip(self.tabs, before):
            faults += await self.check_person(name, tab, person)
        await self.photograph(name)
        self.results.append(Result(self.application.name, name, worst, faults))
        if faults:
            self.say(f'{name} FAILED: {"; ".join(faults)}')
            print(await self.cluster.ctl('events', '--component', self.application.name, check=False), flush=True)

    async def check_person(self, step, tab, before):
        try:
            if not await tab.same_page():
                await tab.mark()
                return [f'page {tab.number} was loaded again']
            if step not in self.application.forgets and await self.application.person(tab) != before:
                return [f'page {tab.number} has lost its login or session']
        except BrowserError as error:
            return [f'page {tab.number}: {first_line(error)}']
        return []

    async def use(self, tab, over, rests):
        """Acts on the page again and again, at least once after the step is over, and returns the longest wait."""
        longest, last = 0.0, False
        if rests:
            await over.wait()
        while not last:
            last, begin = over.is_set(), time.monotonic()
            while True:
                try:
                    await self.application.act(tab)
                    break
                except BrowserError as error:
                    if time.monotonic() - begin > 4 * LIMIT:
                        self.say(f'page {tab.number} does not work: {first_line(error)}')
                        return time.monotonic() - begin
                    await asyncio.sleep(0.3)
            longest = max(longest, time.monotonic() - begin)
            if not last:
                await asyncio.sleep(1)
        return longest

    def connections_ended(self):
        return self.crowd.ended() + sum(tab.closed() for tab in self.tabs)

    async def photograph(self, step):
        if self.screenshots:
            for tab in self.tabs:
                try:
                    picture = f'{self.application.name}-{step}-{tab.number}.png'
                    await tab.page.screenshot(path=self.screenshots / picture)
                except BrowserError:
                    pass

    async def deploy(self):
        """a deploy with a changed environment variable"""
        old = await self.cluster.ready(self.application.name)
        await self.put(2, '--bake-time', '5s', '--wait', '--timeout', '90s')

        async def replaced():
            new = await self.cluster.instances(self.application.name)
            return new and not set(new) & set(old)
        await until(replaced, 60, 'the new version is alone')

    async def join(self):
        """a fourth node joins"""
        before = await self.in_use(), self.connections_ended()
        await self.cluster.start_node(3)
        await asyncio.sleep(20)
        return await self.unchanged(*before)

    async def death(self):
        """the node of the instance loses its power"""
        old = await until(lambda: self.cluster.ready(self.application.name), 10, 'an instance is ready')
        node = max(old.values(), key=lambda instance: instance['connections'])['node']
        await self.cluster.cut(node)

        async def elsewhere():
            new = await self.cluster.ready(self.application.name)
            return any(instance['node'] != node for instance in new.values())
        await until(elsewhere, 60, 'another node has an instance')
        await asyncio.sleep(5)

    async def idle(self):
        """a night in which nobody touches the open pages"""
        before = await self.in_use(), self.connections_ended()
        if self.application.sleeps:
            await self.sleep()
            return []
        await asyncio.sleep(NIGHT)
        return await self.unchanged(*before)

    async def sleep(self):
        """The machines of all people sleep, the instance stops, and their pages must work when they come back."""
        self.crowd.awake.clear()
        for tab in self.tabs:
            await tab.context.set_offline(True)

        async def stopped():
            return not await self.cluster.ready(self.application.name)
        try:
            await until(stopped, 2 * NIGHT, 'the unused instance stops')
        finally:
            for tab in self.tabs:
                await tab.context.set_offline(False)
            self.crowd.awake.set()

    async def in_use(self):
        instances = await self.cluster.ready(self.application.name)
        return {name for name, instance in instances.items() if instance['connections']}

    async def unchanged(self, instances, ended):
        faults = []
        if (ended := self.connections_ended() - ended) > 0:
            why = collections.Counter(client.why for client in self.crowd.clients if client.why).most_common(1)
            faults.append(f'{ended} connections ended' + (f' ({why[0][0]})' if why else ''))
        if instances - set(await self.cluster.ready(self.application.name)):
            faults.append('the instance that was in use has ended')
        return faults


def first_line(error):
    return str(error).strip().splitlines()[0]


async def play(create, folder, screenshots):
    """Plays one application with everything that it needs, and returns the rows for the table."""
    (folder / 'shared').mkdir()
    processes = Processes(folder)
    game = None
    try:
        application = create(processes)
        game = Play(application, Cluster(processes), screenshots)
        await game.run()
        return game.results
    except (Failure, BrowserError) as failure:
        game.say(f'FAILED: {failure}')
        step = 'after ' + game.results[-1].step if game.results else 'start'
        return [*game.results, Result(application.name, step, None, [first_line(failure)])]
    finally:
        await processes.stop()
