# A writable file that two services share, and a configuration file without `:ro`.
file compose.yaml <<'END'
services:
  app:
    image: parity:1
    volumes: ["./db.sqlite:/db.sqlite", "./app.conf:/etc/app.conf"]
    environment: [REVISION]
  reader: {image: parity:1, volumes: ["./db.sqlite:/copy:ro"]}
END
file db.sqlite <<<initial
file app.conf <<<first
up
inside app 'echo row >>/db.sqlite'
observe inside reader 'cat /copy'
file app.conf <<<second
redeploy
inside app 'echo another row >>/db.sqlite'
observe inside app 'cat /db.sqlite /etc/app.conf'
observe inside reader 'cat /copy'
