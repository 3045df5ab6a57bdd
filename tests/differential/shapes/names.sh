# Every kind of name, for a server that declares no port.
file compose.yaml <<'END'
services:
  client: {image: parity:1, links: ["api:linked"], environment: [TEXT=client]}
  api:
    image: parity:1
    command: serve 7001
    environment: [TEXT=api]
    container_name: names_custom
    networks: {default: {aliases: [api.internal]}}
END
up
for name in api linked names_custom api.internal api.names_default; do observe fetch client $name:7001; done
for name in client names-client-1 api:7001; do observe fetch api $name; done
attempt fetch client api:7002
attempt fetch client missing
