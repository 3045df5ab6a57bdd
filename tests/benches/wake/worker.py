import signal
import sys
import time

from web import cache

signal.signal(signal.SIGTERM, lambda *_: sys.exit())
while True:
    _, job = cache.blpop('jobs')
    time.sleep(0.05)
    cache.rpush('done', job)
