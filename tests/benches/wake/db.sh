#!/bin/sh
# Starts Postgres, and counts in /data/crashes the starts that need crash recovery.
if [ ! -e /data/PG_VERSION ]; then
    initdb -A trust --no-sync --wal-segsize 1 >/dev/null
    echo 'host all all all trust' >>/data/pg_hba.conf
    : >/data/crashes
fi
pg_controldata | grep -q 'state: *shut down$' || echo >>/data/crashes
exec postgres -h '*' -k /tmp
