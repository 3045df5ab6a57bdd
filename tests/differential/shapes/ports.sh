# Published, loopback, exposed and idle ports.
file compose.yaml <<'END'
services:
  sftp: {image: parity:1, command: serve 2022, ports: ["2221:2021", "2222:2022"], environment: [TEXT=sftp]}
  admin: {image: parity:1, ports: ["127.0.0.1:8102:80"], environment: [TEXT=admin]}
  metrics: {image: parity:1, command: serve 9100, expose: [9100]}
END
up
observe port 2222
observe fetch sftp admin
observe fetch sftp metrics:9100
for number in 2221 2022 8102 9100; do attempt port $number; done
