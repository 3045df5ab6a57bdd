name: pg

# With one name for the image, each node loads it only once.
x-image: &image
  build: .
  image: postgres-ha

x-service: &service
  <<: *image
  restart: always
  init: true

x-etcd: &etcd
  <<: *service
  command: [sh, /etc/postgres-ha/etcd.sh]
  expose: [2380, 2379]
  healthcheck: {test: [CMD, sh, /etc/postgres-ha/etcd-health.sh], interval: 10s, start_period: 1m}

x-postgres: &postgres
  <<: *service
  command: [sh, /etc/postgres-ha/patroni.sh]
  expose: [8008, 5432]
  shm_size: 256m
  stop_grace_period: 1m
  # The start period allows for copying the database to a new member.
  healthcheck: {test: "curl -fsS http://127.0.0.1:8008/readiness", interval: 10s, start_period: 1h}

x-settings: &settings
  PATRONI_SCOPE: ${COMPOSE_PROJECT_NAME}
  PATRONI_SUPERUSER_PASSWORD: ${DB_PASSWORD:?choose a database password}
  PATRONI_REPLICATION_PASSWORD: ${CLUSTER_PASSWORD:?choose a password for replication}
  PATRONI_RESTAPI_PASSWORD: ${CLUSTER_PASSWORD}
  PGBACKREST_STANZA: db
  PGBACKREST_PG1_PATH: /data/pg
  PGBACKREST_PG1_SOCKET_PATH: /tmp
  PGBACKREST_REPO1_TYPE: s3
  PGBACKREST_REPO1_PATH: /${COMPOSE_PROJECT_NAME}
  PGBACKREST_REPO1_S3_BUCKET: ${S3_BUCKET:?name a bucket}
  PGBACKREST_REPO1_S3_ENDPOINT: ${S3_ENDPOINT:-s3.amazonaws.com}
  PGBACKREST_REPO1_S3_REGION: ${S3_REGION:-us-east-1}
  PGBACKREST_REPO1_S3_KEY: ${AWS_ACCESS_KEY_ID:?set the access key}
  PGBACKREST_REPO1_S3_KEY_SECRET: ${AWS_SECRET_ACCESS_KEY:?set the secret key}
  PGBACKREST_REPO1_RETENTION_FULL: 7
  PGBACKREST_REPO1_BUNDLE: "y"
  PGBACKREST_LOG_LEVEL_FILE: "off"
  RESTORE_FROM: ${RESTORE_FROM:-}
  RESTORE_TO: ${RESTORE_TO:-}

# Each member waits for the one before it, so a release replaces them in turn.
services:
  etcd1:
    <<: *etcd
    environment: {ETCD_NAME: etcd1}
    volumes: ["etcd1:/data"]
    x-maelstrom: {constraints: ["node=${NODE1:-n1}"]}
  etcd2:
    <<: *etcd
    environment: {ETCD_NAME: etcd2}
    volumes: ["etcd2:/data"]
    x-maelstrom: {constraints: ["node=${NODE2:-n2}"]}
    depends_on: {etcd1: {condition: service_healthy}}
  etcd3:
    <<: *etcd
    environment: {ETCD_NAME: etcd3}
    volumes: ["etcd3:/data"]
    x-maelstrom: {constraints: ["node=${NODE3:-n3}"]}
    depends_on: {etcd2: {condition: service_healthy}}

  db1:
    <<: *postgres
    environment: {<<: *settings, PATRONI_NAME: db1}
    volumes: ["db1:/data"]
    x-maelstrom: {constraints: ["node=${NODE1:-n1}"]}
    depends_on: {etcd3: {condition: service_healthy}}
  db2:
    <<: *postgres
    environment: {<<: *settings, PATRONI_NAME: db2}
    volumes: ["db2:/data"]
    x-maelstrom: {constraints: ["node=${NODE2:-n2}"]}
    depends_on: {db1: {condition: service_healthy}}
  db3:
    <<: *postgres
    environment: {<<: *settings, PATRONI_NAME: db3}
    volumes: ["db3:/data"]
    x-maelstrom: {constraints: ["node=${NODE3:-n3}"]}
    depends_on: {db2: {condition: service_healthy}}

  # The one name of the primary, and the only service that applications can reach.
  db:
    <<: *service
    command: [haproxy, -f, /etc/postgres-ha/haproxy.cfg]
    expose: [5432]
    # For `maelctl exec db -- psql`.
    environment: {PGHOST: 127.0.0.1, PGPASSWORD: "${DB_PASSWORD}"}
    networks: [default, clients]
    deploy: {mode: global}
    healthcheck: {test: "curl -fsS http://127.0.0.1:8404/", interval: 10s, retries: 6, start_period: 1h}

  # The base backups to which the archived log applies. The primary runs the command, wherever it is.
  backup:
    <<: *image
    command: [psql, --command, "COPY (SELECT WHERE false) TO PROGRAM 'pgbackrest backup --type=full --start-fast'"]
    environment: {PGHOST: db, PGPASSWORD: "${DB_PASSWORD}"}
    x-maelstrom: {kind: job, cron: {schedule: "0 3 * * *", overlap: forbid}}

networks:
  clients: {name: "${COMPOSE_PROJECT_NAME}"}

# A snapshot could freeze a member for longer than the primary's lease, and a restored etcd member would forget its votes.
volumes:
  etcd1: &replicated {x-maelstrom: {every: "off"}}
  etcd2: *replicated
  etcd3: *replicated
  db1: *replicated
  db2: *replicated
  db3: *replicated
