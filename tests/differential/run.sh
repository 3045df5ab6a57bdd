#!/usr/bin/env bash
# Runs one project shape in the current directory and prints its observations. tests/it/releases/compose_parity.rs runs each
# shape under both tools and compares the output.
#
# Usage: run.sh compose|maelstrom SHAPE
#
# HOSTS lists the addresses of the tool's hosts. OUTSIDE is the address and port of a server on another machine.
# SOCKET is the Docker socket of the first host, and MAELCTL the path of maelctl.
set -euo pipefail
tool="$1" shape="$2"

project() { basename "$PWD"; }

if [ "$tool" = compose ]; then
    # Recreating matches `maelctl deploy`, which also restarts services whose mounted files changed.
    up() { docker-compose up --detach --build --force-recreate --timeout 1 >&2; }
    inside() { docker-compose exec -T "$1" sh -ec "$2"; }
    up_changed() { docker-compose up --detach --timeout 1 >&2; }
    logs() { docker-compose logs "$1"; }
    control() { docker-compose "$1" >&2; }
    external_network() { docker network create "$1" >&2; }
else
    up() { "$MAELCTL" deploy --yes "$@" >&2; }
    inside() { "$MAELCTL" exec "$(project)-$1" -- sh -ec "$2"; }
    up_changed() { up "$@"; }
    logs() { "$MAELCTL" logs "$(project)-$1"; }
    control() { "$MAELCTL" "$1" "$(project)" >&2; }
    external_network() { :; }
fi

# Writes standard input to a file.
file() { mkdir -p "$(dirname "$1")" && cat >"$1"; }

# Deploys a new revision of the services that use $REVISION.
export REVISION=1
redeploy() { REVISION=$((REVISION + 1)) && up "$@"; }
# The same, but leaves the other services running.
update() { REVISION=$((REVISION + 1)) && up_changed "$@"; }

# Writes the services on standard input to compose.yaml. With `<<: *programs`, one runs the programs of the host.
programs() {
    echo "x-programs: &programs {image: 'parity:1', volumes: [/usr:/usr:ro, /lib:/lib:ro, /lib64:/lib64:ro]}" >compose.yaml
    { echo services: && cat; } >>compose.yaml
}

# Prints the output of a command that must eventually succeed: `docker compose up` does not wait for readiness.
observe() {
    local output deadline=$((SECONDS + 60))
    until output="$("$@")"; do
        [ $SECONDS -lt $deadline ] || { echo "never succeeded: $*" >&2 && exit 1; }
        sleep 0.3
    done
    echo "$*: $output"
}

# Prints whether a command succeeds.
attempt() { if "$@" >&2; then echo "$*: succeeds"; else echo "$*: fails"; fi; }

fetch() { inside "$1" "timeout 5 wget -qO- http://$2"; }
logged() { logs "$1" | grep -o "$2"; }

# Prints the response of each host that exposes a port to other machines.
web() {
    for host in $HOSTS; do curl -fs -m 2 "http://$host:$1$2" || true; done | grep .
}
port() { web "$1" /; }

# shellcheck source=/dev/null
. "$shape"
