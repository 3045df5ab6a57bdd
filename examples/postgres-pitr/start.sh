#!/bin/bash
# Starts Postgres with WAL archiving. An empty volume is first restored from the bucket.
set -euo pipefail

as_postgres() { setpriv --reuid postgres --regid postgres --clear-groups "$@"; }

# pgBackRest writes this file last, so an interrupted restore is repeated.
if [ ! -e "$PGDATA/global/pg_control" ]; then
    install -d -o postgres -g postgres -m 700 "$PGDATA"
    info=$(as_postgres pgbackrest info)
    case "$info" in
    *"status: ok"*) as_postgres pgbackrest restore --delta ;;
    *"missing stanza path"*) echo "the bucket has no backups: creating a new database" ;;
    # An unreachable bucket must not be taken for an empty one.
    *) echo "$info" && exit 1 ;;
    esac
fi
exec docker-entrypoint.sh postgres -c archive_mode=on -c archive_timeout=60 \
    -c archive_command='pgbackrest archive-push %p'
