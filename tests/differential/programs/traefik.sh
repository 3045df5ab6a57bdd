# A project's own Traefik finds a service by its labels, on the second of its networks.
file compose.yaml <<'END'
x-here: &here {image: "parity:1", deploy: {placement: {constraints: [node.hostname == n0]}}}
services:
  traefik:
    <<: *here
    command: /traefik --providers.docker --providers.docker.exposedbydefault=false --entrypoints.web.address=:80
    ports: ["8202:80"]
    networks: [edge]
    volumes: [/usr:/usr:ro, /lib:/lib:ro, /lib64:/lib64:ro, "$TRAEFIK:/traefik:ro", "$SOCKET:/var/run/docker.sock"]
  app:
    <<: *here
    command: serve 8000
    expose: [8000]
    networks: [default, edge]
    labels:
      traefik.enable: "true"
      traefik.docker.network: edge
      traefik.http.routers.app.rule: PathPrefix(`/index`)
networks: {edge: {name: edge}}
END
TRAEFIK="$(realpath "$(command -v traefik)")" && export TRAEFIK
up --allow all
observe web 8202 /index.html
attempt web 8202 /
