"""Usage: bank.py DATABASE MEGABYTES. Runs a database in /data behind an HTTP server.

/commit  Deposits money in random accounts. Responds with the total number of commits.
/check   Verifies the database. Responds with the total number of commits, or with status 422.

Checkpoints are frequent, because otherwise log replay would repair most inconsistent copies.
"""
import glob, os, random, signal, subprocess, sys, threading, time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

# Each account takes about 1 kB.
ACCOUNTS = int(sys.argv[2]) * 1000
IS_NEW = not os.listdir("/data")


def start_server(command, connect):
    server = subprocess.Popen(command.split())
    while server.poll() is None:
        try:
            return connect()
        except Exception:
            time.sleep(0.1)
    raise RuntimeError(f"the database exited with {server.returncode}")


class Sql:
    def query(self, text):
        cursor = self.connection.cursor()
        cursor.execute(text)
        return cursor.fetchall() if cursor.description else None

    def populate(self):
        self.query(f"create table accounts (id integer primary key, balance bigint, padding {self.BLOB})")
        self.query(f"insert into accounts {self.ROWS}")
        self.query("create table ledger (commits bigint, total bigint)")
        self.query("insert into ledger values (0, 0)")

    def commit(self, deposits):
        self.query("begin")
        for account, amount in deposits.items():
            self.query(f"update accounts set balance = balance + {amount} where id = {account}")
        self.query(f"update ledger set commits = commits + 1, total = total + {sum(deposits.values())}")
        self.query("commit")

    def ledger(self):
        (row,) = self.query("select commits, total from ledger")
        return row

    def audit(self):
        self.check_integrity()
        return self.query("select count(*), sum(balance) from accounts")[0]


class Postgres(Sql):
    BLOB = "bytea"
    ROWS = f"select id, 0, gen_random_bytes(950) from generate_series(1, {ACCOUNTS}) id"

    def __init__(self):
        import psycopg2

        run = "setpriv --reuid postgres --regid postgres --clear-groups " + max(glob.glob("/usr/lib/postgresql/*/bin"))
        # Like the entrypoint of the official image.
        subprocess.check_call("chown postgres /data && chmod 700 /data", shell=True)
        if IS_NEW:
            subprocess.check_call(f"{run}/initdb --no-sync --data-checksums -A trust --wal-segsize 1 /data".split())
        # The server is not PID 1, so its previous PID may belong to another process now.
        subprocess.check_call(["rm", "-f", "/data/postmaster.pid"])
        self.connection = start_server(
            f"{run}/postgres -D /data -h 127.0.0.1 -k /dev/shm -c shared_buffers=16MB -c max_wal_size=32MB "
            "-c min_wal_size=2MB -c log_checkpoints=off -c checkpoint_warning=0 -c jit=off",
            lambda: psycopg2.connect(host="127.0.0.1", user="postgres"),
        )
        self.connection.autocommit = True
        if IS_NEW:
            self.query("create extension pgcrypto; create extension amcheck")

    def checkpoint(self):
        self.query("checkpoint")

    def check_integrity(self):
        self.query("select bt_index_check('accounts_pkey', true)")


class Mariadb(Sql):
    BLOB = "blob"
    ROWS = f"select seq, 0, random_bytes(950) from seq_1_to_{ACCOUNTS}"

    def __init__(self):
        import pymysql

        flags = (
            "--no-defaults --user=root --datadir=/data --innodb-log-file-size=8M --innodb-buffer-pool-size=16M "
            "--skip-name-resolve"
        )
        if IS_NEW:
            subprocess.check_call(f"mariadb-install-db {flags}".split(), stdout=subprocess.DEVNULL)
        self.connection = start_server(
            f"/usr/sbin/mariadbd {flags} --skip-networking --skip-grant-tables --socket=/tmp/db --pid-file=/tmp/pid",
            lambda: pymysql.connect(unix_socket="/tmp/db", database="test", autocommit=True),
        )

    def checkpoint(self):
        self.query("flush tables accounts, ledger for export")
        self.query("unlock tables")

    def check_integrity(self):
        report = self.query("check table accounts")
        assert report[-1][-1] == "OK", report


class Sqlite(Sql):
    BLOB = "blob"
    ROWS = f"""with recursive ids(id) as (values (1) union all select id + 1 from ids where id < {ACCOUNTS})
               select id, 0, randomblob(950) from ids"""

    def __init__(self):
        import sqlite3

        self.connection = sqlite3.connect("/data/db", isolation_level=None, check_same_thread=False)
        for pragma in "journal_mode = wal", "synchronous = off", "wal_autocheckpoint = 1":
            self.query(f"pragma {pragma}")

    def checkpoint(self):
        self.query("pragma wal_checkpoint(truncate)")

    def check_integrity(self):
        report = self.query("pragma integrity_check(1)")
        assert report == [("ok",)], report


class Redis:
    def __init__(self):
        import redis

        self.client = redis.Redis("127.0.0.1")
        self.next_rewrite = 0
        command = "redis-server --dir /data --appendonly yes --appendfsync always --rdbcompression no"
        start_server(command + " --loglevel warning --auto-aof-rewrite-percentage 0", self.client.dbsize)
        self.client.config_set("save", "")

    def populate(self):
        for first in range(1, ACCOUNTS, 1000):
            self.client.hset("accounts", mapping=dict.fromkeys(range(first, first + 1000), 0))
            self.client.rpush("padding", os.urandom(1_000_000))
        self.client.mset({"commits": 0, "total": 0})

    def commit(self, deposits):
        transaction = self.client.pipeline()
        for account, amount in deposits.items():
            transaction.hincrby("accounts", account, amount)
        transaction.incr("commits").incr("total", sum(deposits.values())).execute()

    def checkpoint(self):
        if time.monotonic() > self.next_rewrite and not self.client.info()["aof_rewrite_in_progress"]:
            self.client.bgrewriteaof()
            # Every 8 seconds at 300 MB.
            self.next_rewrite = time.monotonic() + 0.5 + ACCOUNTS / 40_000

    def ledger(self):
        return [int(value) for value in self.client.mget("commits", "total")]

    def audit(self):
        assert self.client.llen("padding") == ACCOUNTS // 1000, "padding is missing"
        balances = self.client.hvals("accounts")
        return len(balances), sum(map(int, balances))


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        try:
            with lock:
                status, body = 200, self.execute()
        except Exception as error:
            status, body = 422, repr(error)
        self.send_response(status)
        self.end_headers()
        self.wfile.write(str(body).encode())

    def execute(self):
        if isinstance(database, Exception):
            raise database
        if self.path == "/commit":
            for _ in range(5):
                database.commit({random.randint(1, ACCOUNTS): random.randint(1, 999) for _ in range(3)})
                # The CPU is shared with other tests.
                time.sleep(0.002 if isinstance(database, Sqlite) else 0.01)
            database.checkpoint()
        commits, total = database.ledger()
        if self.path == "/check":
            found = database.audit()
            assert found == (ACCOUNTS, total), f"accounts and their sum are {found}, not {(ACCOUNTS, total)}"
        return commits

    def log_message(self, *_):
        pass


signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
lock = threading.Lock()
try:
    database = globals()[sys.argv[1].title()]()
    if IS_NEW:
        database.populate()
except Exception as error:
    # A database that cannot start must fail the check instead of causing a restart loop.
    database = error
ThreadingHTTPServer(("0.0.0.0", int(os.environ["PORT"])), Handler).serve_forever()
