"""WordPress with Apache's PHP module and MariaDB: logins and posts are in the database, pages ask again and again.

WordPress has no long connection. Its pages send a heartbeat instead, which also tells them whether they are logged in.
"""
import asyncio
import os
import time
import uuid
from pathlib import Path

from applications import Base
from processes import Failure, free_ports, until

SOURCES = Path('/usr/share/wordpress')

CONFIG = '''<?php
define('DB_NAME', 'wordpress');
define('DB_USER', 'wordpress');
define('DB_PASSWORD', '{password}');
define('DB_HOST', '127.0.0.1:{port}');
define('WP_HTTP_BLOCK_EXTERNAL', true);
define('DISABLE_WP_CRON', true);
// As in the wp-config.php of Debian and of the Docker image.
if (($_SERVER['HTTP_X_FORWARDED_PROTO'] ?? '') == 'https') $_SERVER['HTTPS'] = 'on';
define('ABSPATH', __DIR__ . '/');
$table_prefix = 'wp_';
require_once ABSPATH . 'wp-settings.php';
'''

APACHE = '''
ServerRoot {folder}
ServerName wordpress.localhost
Listen 127.0.0.1:${{PORT}}
PidFile ${{PIDFILE}}
Mutex sem
ErrorLog /dev/stderr
{modules}
TypesConfig /etc/mime.types
{user}
DocumentRoot {folder}
DirectoryIndex index.php
<Directory {folder}>
    Require all granted
</Directory>
<FilesMatch "\\.php$">
    SetHandler application/x-httpd-php
</FilesMatch>
'''

# Seconds between the heartbeats of a page in which somebody writes.
HEARTBEAT = 15


class Application(Base):
    name = 'wordpress'
    forgets = ()
    sleeps = True

    async def prepare(self):
        password, port = uuid.uuid4().hex, free_ports(1)
        self.site = self.folder / 'site'
        await self.run('cp', '-rL', SOURCES, self.site)
        (self.site / 'wp-config.php').write_text(CONFIG.format(password=password, port=port))
        modules = Path('/usr/lib/apache2/modules')
        php = next(modules.glob('libphp*.so'), None)
        if php is None:
            raise Failure('Apache has no module for PHP')
        names = 'mpm_prefork', 'authz_core', 'dir', 'mime'
        wanted = [(f'{name}_module', modules / f'mod_{name}.so') for name in names]
        (self.site / 'apache.conf').write_text(APACHE.format(
            folder=self.site, user='User www-data\nGroup www-data' if os.geteuid() == 0 else '',
            modules='\n'.join(f'LoadModule {name} {file}' for name, file in [*wanted, ('php_module', php)])))
        await self.database(password, port)

    async def database(self, password, port):
        data = self.processes.folder / 'database'
        data.mkdir()
        user = ['--user=root'] if os.geteuid() == 0 else []
        await self.run('mariadb-install-db', '--no-defaults', f'--datadir={data}', '--skip-test-db', *user)
        first = self.processes.folder / 'database.sql'
        first.write_text('CREATE DATABASE wordpress;\n'
                         f"CREATE USER wordpress@'127.0.0.1' IDENTIFIED BY '{password}';\n"
                         "GRANT ALL ON wordpress.* TO wordpress@'127.0.0.1';\n")
        await self.processes.start(
            'mariadb', self.program('mariadbd'), '--no-defaults', f'--datadir={data}', f'--socket={data}/socket',
            f'--pid-file={data}/pid', '--bind-address=127.0.0.1', f'--port={port}', '--skip-name-resolve',
            f'--init-file={first}', '--innodb-flush-log-at-trx-commit=0', *user)
        log = self.processes.folder / 'mariadb.log'
        await until(lambda: 'ready for connections' in log.read_text(errors='replace'), 60, 'MariaDB starts')

    def put(self):
        return ['--command', f'{self.program("apache2")} -DFOREGROUND -f {self.site}/apache.conf']

    async def enter(self, tab):
        """The first visitor installs the site; each one logs in and begins to write a post."""
        page = tab.page
        if tab.number == 0:
            await tab.visit(f'{self.url}/wp-admin/install.php')
            await page.fill('#weblog_title', 'Test')
            await page.fill('#user_login', 'editor')
            await page.fill('#pass1', 'correct horse battery staple')
            await page.fill('#admin_email', 'editor@example.com')
            await page.click('#submit')
            await page.get_by_text('WordPress has been installed').wait_for(timeout=60_000)
        await tab.visit(f'{self.url}/wp-login.php')
        # The page moves the cursor there by itself, a moment after it was loaded.
        await page.wait_for_function("document.activeElement.id === 'user_login'")
        await page.fill('#user_login', 'editor')
        await page.fill('#user_pass', 'correct horse battery staple')
        await page.click('#wp-submit')
        await page.locator('#wpadminbar').wait_for(timeout=30_000)
        await tab.visit(f'{self.url}/wp-admin/post-new.php')
        await page.locator('.editor-post-title__input').wait_for(timeout=60_000)
        await page.evaluate("wp.data.dispatch('core/preferences').set('core/edit-post', 'welcomeGuide', false)")

    async def act(self, tab):
        """Changes the title of the post and saves it."""
        await tab.page.locator('.editor-post-title__input').fill(f'Post {uuid.uuid4().hex}')
        await tab.page.get_by_role('button', name='Save draft').click()
        await tab.page.locator('.editor-post-saved-state.is-saved').wait_for()

    async def person(self, tab):
        """WordPress sends whoever is not logged in to the login."""
        return await tab.page.evaluate("fetch('/wp-admin/profile.php').then(answer => answer.url)")

    async def hold(self, tab):
        """Sends the heartbeat of the page as often as it does."""
        async with tab.page.expect_request(lambda r: 'action=heartbeat' in (r.post_data or ''), timeout=30_000) as seen:
            await tab.page.evaluate('wp.heartbeat.connectNow()')
        request = await seen.value
        headers = {'content-type': request.headers['content-type'], 'x-requested-with': 'XMLHttpRequest'}

        async def hold(client):
            while True:
                await client.awake.wait()
                begin = time.monotonic()
                async with client.http.post(request.url, data=request.post_data, headers=headers) as answer:
                    text = await answer.text()
                    if answer.status != 200 or '"wp-auth-check":true' not in text:
                        return f'heartbeat: {answer.status} {text[:200]}'
                client.up()
                client.waited(time.monotonic() - begin)
                await asyncio.sleep(HEARTBEAT)
        return hold
