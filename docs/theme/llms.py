"""Adds llms.txt (https://llmstxt.org) to the built site: SUMMARY.md, with links to copies of the Markdown sources.

Usage, from the repository root: llms.py SITE
"""
import re
import shutil
import sys
from pathlib import Path
from posixpath import join, normpath

# The copies keep their paths in the repository, so that the links between them resolve.
SOURCES = 'markdown'


def main(site):
    # The first paragraph after the README's title.
    summary = ' '.join(Path('README.md').read_text(encoding='utf-8').split('\n\n')[1].split())
    lines = ['# Maelstrom', '', f'> {summary}']
    for line in Path('docs/SUMMARY.md').read_text(encoding='utf-8').splitlines():
        if link := re.search(r'\[(.+)\]\((.+)\)', line):
            source = normpath(join('docs', link[2]))
            copy = site / SOURCES / source
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(source, copy)
            lines.append(f'- [{link[1]}]({SOURCES}/{source})')
        elif line.startswith('# '):
            lines += ['', f'#{line}'.replace('Summary', 'Introduction'), '']
    (site / 'llms.txt').write_text('\n'.join(lines) + '\n', encoding='utf-8')


main(Path(sys.argv[1]))
