# Two services that share an absolute path outside the project.
export DATA="$PWD-data"
file compose.yaml <<'END'
services:
  writer: {image: parity:1, volumes: ["$DATA:/data"], environment: [REVISION]}
  web: {image: parity:1, command: serve 80 /data, volumes: ["$DATA:/data:ro"], ports: ["8105:80"]}
END
up --allow host-paths
inside writer 'echo kept >/data/file'
redeploy --allow host-paths
observe web 8105 /file
