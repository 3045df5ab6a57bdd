"""The component of page.py: it answers after about MS milliseconds, and with 500 if BROKEN is set."""
import os
import random
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Handler(BaseHTTPRequestHandler):
    protocol_version = 'HTTP/1.1'

    def do_POST(self):
        self.rfile.read(int(self.headers.get('Content-Length', 0)))
        time.sleep(int(os.environ['MS']) / 1000 * random.lognormvariate(0, 0.4))
        broken = 'BROKEN' in os.environ
        if broken:
            print("KeyError: 'PAYMENT_KEY' in <module>", file=sys.stderr, flush=True)
        self.send_response(500 if broken else 200)
        self.send_header('Content-Length', '0')
        self.end_headers()

    do_GET = do_POST

    def log_message(self, *_):
        pass


ThreadingHTTPServer(('127.0.0.1', int(os.environ['PORT'])), Handler).serve_forever()
