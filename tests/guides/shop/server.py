"""Every service of the reader but `web`. It logs each request, and responds with that line.

Usage: server.py [PORT | --worker]
"""
import os
import signal
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

failed = set()


class Handler(BaseHTTPRequestHandler):
    def respond(self):
        body = self.rfile.read(int(self.headers.get('Content-Length', 0))).decode()
        line = f'{os.environ.get("VERSION", "built")} {self.command} {self.path} {body}'.strip()
        print(line, flush=True)

        status = 200
        if self.path == '/fails-once' and body not in failed:
            failed.add(body)
            status = 500
        elif 'authz' in self.path and 'Cookie' not in self.headers:
            status = 401
        self.send_response(status)
        self.send_header('Content-Length', str(len(line)))
        self.end_headers()
        self.wfile.write(line.encode())

    do_GET = do_POST = respond


signal.signal(signal.SIGTERM, lambda *_: sys.exit())
argument = sys.argv[1] if sys.argv[1:] else '8000'
if argument == '--worker':
    signal.pause()
ThreadingHTTPServer(('', int(argument)), Handler).serve_forever()
