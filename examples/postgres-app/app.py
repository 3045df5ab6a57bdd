"""Records a visit for each POST, and responds with the number of visits."""

from contextlib import closing, suppress
from wsgiref.simple_server import WSGIServer, make_server

import psycopg2


def app(request, start_response):
    # The connection settings come from the PG* environment variables.
    with closing(psycopg2.connect("")) as db, db, db.cursor() as cursor:
        cursor.execute("CREATE TABLE IF NOT EXISTS visits (at timestamptz)")
        if request["REQUEST_METHOD"] == "POST":
            cursor.execute("INSERT INTO visits VALUES (now())")
        cursor.execute("SELECT count(*) FROM visits")
        (count,) = cursor.fetchone()
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [f"Visits: {count}\n".encode()]


# The default listen backlog of 5 drops connections under load.
WSGIServer.request_queue_size = 1024

if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        make_server("", 8000, app).serve_forever()
