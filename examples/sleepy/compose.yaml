# Without `image` or `build`, a service is a process on the node, so the demo runs it without Docker.
services:
  web:
    command: python3 app.py
    environment: {GREETING: "${GREETING:-Hello}"}
    x-maelstrom: {code: ., http: [/]}
