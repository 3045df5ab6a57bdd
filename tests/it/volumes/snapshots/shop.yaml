# The containers run the host's programs, so that the test needs no image registry.
name: shop
x-common: &common
  image: maelstrom-chaos:1
  x-maelstrom: {pull: never}
  stop_signal: SIGINT
  restart: always
x-mounts:
  - &usr /usr:/usr:ro
  - &bin /bin:/bin:ro
  - &lib /lib:/lib:ro
  - &lib64 /lib64:/lib64:ro
  - &app ./shop.py:/shop.py:ro
services:
  web:
    <<: *common
    entrypoint: [python3, /shop.py, web]
    expose: [8000]
    depends_on: [db, cache, media]
    environment: {DB_HOST: db, REDIS_HOST: cache, MEDIA_URL: "http://media:8000"}
    deploy: {replicas: 3}
    volumes: [*usr, *bin, *lib, *lib64, *app]
    x-maelstrom:
      pull: never
      http: {host: shop}
  media:
    <<: *common
    entrypoint: [python3, /shop.py, media]
    expose: [8000]
    deploy: {replicas: 2}
    volumes: [*usr, *bin, *lib, *lib64, *app, "uploads:/uploads"]
  cache:
    <<: *common
    entrypoint: redis-server --dir /data --appendonly yes --appendfsync always --protected-mode no
    expose: [6379]
    volumes: [*usr, *bin, *lib, *lib64, "redis:/data"]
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
          echo "create table orders (id text)" | $$run/postgres --single -D /data postgres
        fi
        exec $$run/postgres -D /data -h 0.0.0.0 -k "" -c shared_buffers=8MB
    expose: [5432]
    volumes: [*usr, *bin, *lib, *lib64, "/etc/passwd:/etc/passwd:ro", "/etc/group:/etc/group:ro", "postgres:/data"]
volumes:
  postgres:
  redis:
  uploads:
