"""Writes five times a second until the file `enough` exists, and prints `SENT ANSWERED ID ok|ERROR` for each write."""

import os
import ssl
import sys
import threading
import time
import urllib.error
import urllib.request
import uuid

INTERVAL = 0.2
WRITES_MAX = 50_000
TLS = ssl.create_default_context()


def write():
    key = uuid.uuid4().hex
    sent = time.time()
    try:
        urllib.request.urlopen(f"{sys.argv[1]}/{key}", data=b"", timeout=10, context=TLS).close()
        result = "ok"
    except urllib.error.HTTPError as error:
        result = f"{error.code} {' '.join(error.read(200).decode().split())}"
    except OSError as error:
        result = str(error)
    print(f"{sent:.1f} {time.time():.1f} {key} {result}\n", end="", flush=True)


for _ in range(WRITES_MAX):
    if os.path.exists("enough"):
        break
    threading.Thread(target=write).start()
    time.sleep(INTERVAL)
