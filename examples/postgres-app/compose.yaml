services:
  web:
    build: .
    ports: ["8000:8000"]
    environment:
      PGHOST: db
      PGUSER: postgres
      PGPASSWORD: ${DB_PASSWORD:?choose a database password}
    depends_on:
      db: {condition: service_healthy}
  db:
    image: postgres:17
    environment:
      POSTGRES_PASSWORD: ${DB_PASSWORD}
    healthcheck: {test: pg_isready --host localhost, interval: 10s}
    volumes: ["data:/var/lib/postgresql/data"]
volumes:
  data:
