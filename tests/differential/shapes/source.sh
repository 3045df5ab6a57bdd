# A development set-up: the image lacks the code, and an anonymous volume keeps its dependencies visible.
file Dockerfile <<'END'
FROM parity:1
RUN mkdir -p /app/node_modules && echo installed >/app/node_modules/module
END
file compose.yaml <<'END'
services:
  web:
    build: .
    command: serve 80 /app
    ports: ["8103:80"]
    volumes: [".:/app", /app/node_modules]
END
file .gitignore <<<vendor
file .dockerignore <<<vendor
file vendor/library <<<vendored
file index.html <<<first
file obsolete <<<obsolete
up
for path in / /vendor/library /node_modules/module /obsolete; do observe web 8103 $path; done
inside web 'echo generated >/app/cache'
file index.html <<<second
rm obsolete
up
observe web 8103 /
observe web 8103 /cache
attempt web 8103 /obsolete
