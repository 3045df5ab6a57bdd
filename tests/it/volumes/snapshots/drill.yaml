# The containers run the host's programs, so that the test needs no image registry.
name: shop
x-common: &common
  image: maelstrom-chaos:1
  x-maelstrom: {pull: never}
  stop_signal: SIGINT
x-mounts:
  - &usr /usr:/usr:ro
  - &bin /bin:/bin:ro
  - &lib /lib:/lib:ro
  - &lib64 /lib64:/lib64:ro
  - &app ./drill.py:/drill.py:ro
services:
  web:
    <<: *common
    entrypoint: [python3, /drill.py, web]
    environment: &code {CODE: "${CODE}"}
    expose: [8000]
    depends_on: &migrated
      migrate: {condition: service_completed_successfully}
    volumes: [*usr, *bin, *lib, *lib64, *app, "uploads:/uploads"]
    x-maelstrom:
      pull: never
      http: {host: shop}
  worker:
    <<: *common
    entrypoint: [python3, /drill.py, worker]
    environment: *code
    depends_on: *migrated
    volumes: [*usr, *bin, *lib, *lib64, *app]
  migrate:
    <<: *common
    entrypoint: [python3, /drill.py, migrate]
    environment: *code
    depends_on: [db]
    volumes: [*usr, *bin, *lib, *lib64, *app]
  db:
    <<: *common
    entrypoint:
      - sh
      - -ec
      - |
        run="setpriv --reuid postgres --regid postgres --clear-groups $$(ls -d /usr/lib/postgresql/*/bin | tail -n 1)"
        if [ ! -e /data/PG_VERSION ]; then
          chown postgres /data
          $$run/initdb --no-sync -A trust --wal-segsize 1 /data
          echo "host all all all trust" >>/data/pg_hba.conf
        fi
        rm -f /data/postmaster.pid
        exec $$run/postgres -D /data -h 0.0.0.0 -k "" -c shared_buffers=8MB
    expose: [5432]
    volumes: [*usr, *bin, *lib, *lib64, "/etc/passwd:/etc/passwd:ro", "/etc/group:/etc/group:ro", "postgres:/data"]
volumes:
  postgres:
  uploads:
