name: shop
services:
  web:
    image: python:3.13-slim
    command: [python3, /app.py]
    init: true
    restart: always
    ports: ["8000:8000"]
    volumes: ["./app.py:/app.py:ro"]
    environment: {PGHOST: db, PGUSER: shop, PGPASSWORD: shop}
    networks: [default, pg]
    deploy: {replicas: 3}
networks:
  pg: {external: true}
