"""Follows the guides in order on one running project, as a reader would. Run it with scripts/guides-test.

The reader merges each YAML block into compose.yaml and deploys it, and runs each command of an `sh` block in a
terminal. After every step, `maelctl status` must be healthy, and the site must answer on every node with all its data.

- A YAML block goes where its indentation puts it: at the top, under `services`, or under the service `web`.
- `<!-- not run: REASON -->` skips the blocks up to the next heading. If the reason starts with a `command`, it skips
  only that. Any other block that the reader cannot follow is a failure.
- sections.py has what a section expects the reader to have or do, and checks what it promises. Only there can a step
  stop or protect the site.

Usage: guides WORK-DIRECTORY [PAGE]...
"""
import contextlib
import sys
import time
from pathlib import Path

import pages
from hosts import Failure, Hosts
from reader import Reader
from sections import SECTIONS, prepare


def select(sections, names):
    """The sections of the named pages, after the one that deploys the project."""
    if unknown := set(names) - {section.page for section in sections}:
        sys.exit(f'error: no such page: {", ".join(unknown)}')
    first = next(section for section in sections if section.blocks)
    return [section for section in sections if section is first or not names or section.page in names]


def follow(reader, sections):
    """Returns the failures. It goes on after one, with the file that was last deployed."""
    failures, started = [], time.monotonic()
    for section in sections:
        if not section.blocks and section.title not in SECTIONS:
            continue
        print(f'\n==== {time.monotonic() - started:.0f} s  {section.title}')
        try:
            reader.follow(section, SECTIONS.get(section.title))
        except Failure as failure:
            print(f'FAILED: {failure}')
            failures.append(f'{section.title}: {failure}')
            reader.file.write_text(reader.deployed)
    return failures


def main(work, *names):
    sections = pages.read()
    if missing := SECTIONS.keys() - {section.title for section in sections}:
        sys.exit(f'error: sections.py names headings that are gone: {missing}')
    sections = select(sections, names)

    with contextlib.ExitStack() as stack:
        hosts = Hosts(Path(work), stack)
        reader = Reader(Path(work) / 'home', hosts)
        prepare(reader)
        failures = follow(reader, sections)
        if failures:
            hosts.print_warnings()

    print('', *(failures or ['passed']), sep='\n')
    return bool(failures)


sys.exit(main(*sys.argv[1:]))
