name: pg

x-postgres: &postgres
  build: .
  environment:
    POSTGRES_PASSWORD: ${DB_PASSWORD:?choose a database password}
    PGPASSWORD: ${DB_PASSWORD}
    PGDATA: /var/lib/postgresql/data/pg
    PGBACKREST_STANZA: db
    PGBACKREST_PG1_PATH: /var/lib/postgresql/data/pg
    PGBACKREST_REPO1_TYPE: s3
    PGBACKREST_REPO1_PATH: /pg
    PGBACKREST_REPO1_S3_BUCKET: ${S3_BUCKET:?name a bucket}
    PGBACKREST_REPO1_S3_ENDPOINT: ${S3_ENDPOINT:-s3.amazonaws.com}
    PGBACKREST_REPO1_S3_REGION: ${S3_REGION:-us-east-1}
    PGBACKREST_REPO1_S3_KEY: ${AWS_ACCESS_KEY_ID:?set the access key}
    PGBACKREST_REPO1_S3_KEY_SECRET: ${AWS_SECRET_ACCESS_KEY:?set the secret key}
    PGBACKREST_REPO1_RETENTION_FULL: 7
    PGBACKREST_REPO1_BUNDLE: "y"
    PGBACKREST_LOG_LEVEL_FILE: "off"

services:
  db:
    <<: *postgres
    entrypoint: [bash, /start.sh]
    healthcheck: {test: pg_isready --host 127.0.0.1, interval: 10s, start_period: 1h}
    volumes:
      - ./start.sh:/start.sh:ro
      - data:/var/lib/postgresql/data
      - socket:/var/run/postgresql

  # The base backups to which the archived WAL applies.
  backup:
    <<: *postgres
    user: postgres
    entrypoint: [sh, -c, pgbackrest stanza-create && pgbackrest backup --type=full --start-fast]
    volumes:
      - data:/var/lib/postgresql/data:ro
      - socket:/var/run/postgresql
    x-maelstrom: {kind: job, cron: {schedule: "0 3 * * *", overlap: forbid}}

  # A logical dump, in a volume that gets ordinary snapshots. A failed run keeps the previous dump.
  dump:
    <<: *postgres
    entrypoint: [sh, -c, pg_dump -h db -U postgres -Fc -f /dumps/next && mv /dumps/next /dumps/db.dump]
    volumes: ["dumps:/dumps"]
    x-maelstrom: {kind: job, cron: {schedule: "0 4 * * *", overlap: forbid}}

volumes:
  # A restored snapshot would be older than the archive, and Postgres would start from it.
  data: {x-maelstrom: {every: "off"}}
  socket: {x-maelstrom: {every: "off"}}
  dumps:
