# A proxy serves the uploads that the application writes below its own mount.
file compose.yaml <<'END'
services:
  app: {image: parity:1, volumes: ["./backend:/app"], environment: [REVISION]}
  proxy:
    image: parity:1
    command: serve 80 /media
    ports: ["8104:80"]
    volumes: ["./backend/media:/media:ro"]
    environment: [REVISION]
END
file backend/main.py <<<first
file backend/media/logo <<<logo
up
inside app 'echo upload >/app/media/photo'
observe web 8104 /photo
attempt inside proxy 'touch /media/new'
file backend/main.py <<<second
redeploy
observe web 8104 /photo
observe web 8104 /logo
observe inside app 'cat /app/main.py'
