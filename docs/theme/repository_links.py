"""An mdBook preprocessor that makes repository-relative links work on the site.

Pages that SUMMARY.md lists from outside docs/ are published under project/. Links to other files outside docs/ become
plain text, because the site does not contain those files.
"""
import json
import re
import sys
from posixpath import dirname, join, normpath, relpath

RELATIVE_LINK = re.compile(r'\[([^\]]*)\]\(([^):#\s]+)(#[^)]*)?\)')


def chapters(items):
    for item in items:
        if 'Chapter' in item:
            yield item['Chapter']
            yield from chapters(item['Chapter']['sub_items'])


def rewrite_links(source, pages):
    page = pages[source]

    def rewrite(link):
        text, file, anchor = link.groups('')
        target = normpath(join(dirname(source), file))
        if target in pages:
            path = pages[target]['path']
        elif target.startswith('docs/'):
            path = target.removeprefix('docs/')
        else:
            return text
        return f"[{text}]({relpath(path, dirname(page['path']) or '.')}{anchor})"

    page['content'] = RELATIVE_LINK.sub(rewrite, page['content'])


def main():
    _, book = json.load(sys.stdin)
    pages = {normpath(join('docs', page['source_path'])): page for page in chapters(book['items'])}
    for page in pages.values():
        for key in ('path', 'source_path'):
            page[key] = page[key].replace('../', 'project/')
    for source in pages:
        rewrite_links(source, pages)
    json.dump(book, sys.stdout)


# mdBook first runs `supports RENDERER`, and exit code 0 means yes.
if sys.argv[1:2] != ['supports']:
    main()
