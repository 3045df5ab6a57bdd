"""Usage: shop.py web|media. An order is a row in Postgres, a set member in Redis and an uploaded file."""
import json, os, sys
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.request import urlopen


def web(order):
    import psycopg2, redis

    cache = redis.Redis(os.environ["REDIS_HOST"])
    try:
        with closing(psycopg2.connect(host=os.environ["DB_HOST"], user="postgres")) as db:
            db.autocommit = True
            cursor = db.cursor()
            if order:
                cursor.execute("insert into orders values (%s)", [order.decode()])
                cache.sadd("orders", order)
                return json.load(urlopen(os.environ["MEDIA_URL"], order))
            cursor.execute("select id from orders")
            return {
                "postgres": [id for id, in cursor],
                "redis": [id.decode() for id in cache.smembers("orders")],
                "uploads": json.load(urlopen(os.environ["MEDIA_URL"])),
            }
    finally:
        cache.connection_pool.disconnect()


def media(order):
    if order:
        with open(b"/uploads/" + order, "wb") as file:
            return file.write(order)
    return [open(entry).read() for entry in os.scandir("/uploads")]


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        order = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        try:
            status, body = 200, json.dumps(globals()[sys.argv[1]](order))
        except Exception as error:
            status, body = 500, repr(error)
        self.send_response(status)
        self.send_header("Content-Length", len(body.encode()))
        self.end_headers()
        self.wfile.write(body.encode())

    do_POST = do_GET


ThreadingHTTPServer(("0.0.0.0", 8000), Handler).serve_forever()
