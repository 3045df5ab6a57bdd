"""Stores the path of each POST in Postgres, and lists them for a GET. Like most applications, it pools connections."""

import signal
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import psycopg2

idle = []


def query(statement, *parameters):
    try:
        connection = idle.pop()
    except IndexError:
        connection = psycopg2.connect(connect_timeout=3)
    try:
        with connection, connection.cursor() as cursor:
            cursor.execute(statement, parameters)
            rows = cursor.fetchall()
    except psycopg2.Error:
        idle.clear()
        raise
    idle.append(connection)
    return "".join(f"{row[0]}\n" for row in rows)


class Handler(BaseHTTPRequestHandler):
    def respond(self, *arguments):
        try:
            status, body = 200, query(*arguments)
        except psycopg2.Error as error:
            status, body = 500, str(error)
        self.send_response(status)
        self.send_header("Content-Length", str(len(body.encode())))
        self.end_headers()
        self.wfile.write(body.encode())

    def do_POST(self):
        self.respond("INSERT INTO writes VALUES (%s) RETURNING id", self.path[1:])

    def do_GET(self):
        self.respond("SELECT id FROM writes" if self.path == "/all" else "SELECT 1")

    def log_message(self, *_):
        pass


ThreadingHTTPServer.request_queue_size = 128
server = ThreadingHTTPServer(("", 8000), Handler)
signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=server.shutdown).start())
server.serve_forever()
