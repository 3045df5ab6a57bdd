# An agent on the host network, with an additional capability.
file compose.yaml <<'END'
services:
  agent: {image: parity:1, command: serve 9101, cap_add: [NET_ADMIN], network_mode: host, environment: [TEXT=agent]}
END
up --allow all
observe port 9101
observe inside agent 'grep CapEff /proc/1/status'
