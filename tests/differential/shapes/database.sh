# A web application, a migration and a database with a named volume.
file compose.yaml <<'END'
services:
  web:
    image: parity:1
    ports: ["8101:80"]
    environment: {TEXT: "revision $REVISION"}
    depends_on: {migrate: {condition: service_completed_successfully}}
  migrate:
    image: parity:1
    command: wget -qO- http://db:5432
    depends_on: {db: {condition: service_healthy}}
  db:
    image: parity:1
    command: sh -c 'touch /data/index.html; serve 5432 /data'
    environment: [REVISION]
    volumes: [data:/data]
    healthcheck: {test: wget -qO- http://127.0.0.1:5432, interval: 1s, retries: 30}
volumes: {data: }
END
up
observe web 8101 /
inside db 'echo first >>/data/index.html; touch /tmp/ephemeral'
redeploy
observe web 8101 /
observe fetch web db:5432
attempt inside db 'ls /tmp/ephemeral'
attempt port 5432
control stop
attempt web 8101 /
control start
observe fetch web db:5432
