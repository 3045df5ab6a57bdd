# A loop that waits for a port, a UDP packet, and a container's own address.
programs <<'END'
  slow: {image: parity:1, command: "sh -c 'until test -e /tmp/go; do sleep 0.2; done; serve 5672'"}
  client: {<<: *programs, command: "sh -c 'until nc slow 5672 -e true; do sleep 0.2; done; touch /tmp/connected; serve 80'"}
  statsd:
    <<: *programs
    command: [/usr/bin/python3, -uc, "from socket import *; s = socket(type=SOCK_DGRAM); s.bind(('', 8125))\nwhile 1: print(s.recv(99))"]
END
up --allow host-paths
send() { inside client '/usr/bin/bash -c "echo hits:1 >/dev/udp/statsd/8125"' && logged statsd hits:1 | sed -n 1p; }
observe send
attempt inside client 'ls /tmp/connected'
inside slow 'touch /tmp/go'
observe inside client 'ls /tmp/connected'
fetch client "$(inside slow 'hostname -i'):5672"
