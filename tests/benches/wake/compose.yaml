# An ordinary project: Django with open database connections, a worker that blocks on Redis, Postgres and Redis.
x-needs: &needs {db: {condition: service_healthy}, cache: {condition: service_healthy}}
services:
  web:
    image: maelstrom-wake
    command: python3 -m gunicorn -w 2 -b 0.0.0.0:8000 web:application
    ports: ["8000:8000"]
    depends_on: *needs
  worker:
    image: maelstrom-wake
    command: python3 worker.py
    depends_on: *needs
  db:
    image: maelstrom-wake
    user: postgres
    command: sh db.sh
    stop_signal: SIGINT
    expose: [5432]
    volumes: [data:/data]
    healthcheck: {test: pg_isready -h 127.0.0.1, interval: 10s}
  cache:
    image: maelstrom-wake
    command: redis-server --protected-mode no --save 60 1 --dir /data
    expose: [6379]
    volumes: [cache:/data]
    healthcheck: {test: redis-cli ping, interval: 10s}
volumes: {data: {}, cache: {}}
