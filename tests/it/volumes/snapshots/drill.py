"""Usage: drill.py web|migrate|worker. An order is an uploaded file, and then its row in Postgres."""
import json, os, sys, time
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import psycopg2

CODE = int(os.environ["CODE"])


def query(text, *values):
    with closing(psycopg2.connect(host="db", user="postgres")) as db, db:
        cursor = db.cursor()
        cursor.execute(text, values)
        return [value for value, in cursor] if cursor.description else None


def schema():
    return query("select max(version) from migrations")[0]


def await_database():
    for _ in range(600):
        try:
            return query("select 1")
        except psycopg2.OperationalError:
            time.sleep(0.1)


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.respond({"code": CODE, "schema": schema(), "schema_at_start": SCHEMA_AT_START,
                      "rows": query("select id from orders"), "files": os.listdir("/uploads")})

    def do_POST(self):
        order = self.rfile.read(int(self.headers["Content-Length"])).decode()
        with open(f"/uploads/{order}", "w") as file:
            file.write(order)
        self.respond(query("insert into orders values (%s)", order))

    def respond(self, value):
        body = json.dumps(value).encode()
        self.send_response(200)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)


if sys.argv[1] == "worker":
    time.sleep(86400)
await_database()
if sys.argv[1] == "migrate":
    # A service that does not wait for this sees the old schema.
    time.sleep(1)
    query("create table if not exists orders (id text); create table if not exists migrations (version int);"
          "insert into migrations values (%s)", CODE)
else:
    SCHEMA_AT_START = schema()
    ThreadingHTTPServer(("0.0.0.0", 8000), Handler).serve_forever()
