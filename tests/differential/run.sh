#!/usr/bin/env bash
# Runs one project shape in the current directory and prints its observations. tests/it/compose_parity.rs runs each
# shape under both tools and compares the output.
#
# Usage: run.sh compose|maelstrom SHAPE
#
# HOSTS lists the addresses of the tool's hosts. OUTSIDE is the address and port of a server on another machine.
# MAELCTL is the path of maelctl.
set -euo pipefail
tool="$1" shape="$2"

project() { basename "$PWD"; }

if [ "$tool" = compose ]; then
    # Recreating matches `maelctl apply`, which also restarts services whose mounted files changed.
    up() { docker-compose up --detach --build --force-recreate --timeout 1 >&2; }
    inside() { docker-compose exec -T "$1" sh -ec "$2"; }
    web() { curl -fsS -m 5 "http://$HOSTS:$1$2"; }
    logs() { docker-compose logs "$1"; }
    control() { docker-compose "$1" >&2; }
    external_network() { docker network create "$1" >&2; }
else
    up() { "$MAELCTL" apply --yes "$@" >&2; }
    inside() { "$MAELCTL" exec "$(project)-$1" -- sh -ec "$2"; }
    # The one intended difference: an HTTP port becomes a route on every node.
    web() { curl -fsS -m 5 -H "Host: $(project).localhost" "http://${HOSTS##* }:8080$2"; }
    logs() { "$MAELCTL" logs "$(project)-$1"; }
    control() { "$MAELCTL" "$1" "$(project)" >&2; }
    external_network() { :; }
fi

# Writes standard input to a file.
file() { mkdir -p "$(dirname "$1")" && cat >"$1"; }

# Deploys a new revision of the services that use $REVISION.
export REVISION=1
redeploy() { REVISION=$((REVISION + 1)) && up "$@"; }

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
port() {
    for host in $HOSTS; do curl -fs -m 2 "http://$host:$1/" || true; done | grep .
}

# shellcheck source=/dev/null
. "$shape"
