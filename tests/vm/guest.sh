#!/usr/bin/env bash
# The checks of scripts/vm-test, which systemd runs as root inside the virtual machine.
#   guest.sh first_boot | second_boot
set -Eeuo pipefail
export HOME=/root
cd
exec >/dev/ttyS0 2>&1
trap 'echo "line $LINENO failed: $BASH_COMMAND"' ERR
trap '[ $? = 0 ] || journalctl --no-pager --boot --unit maelstrom --lines 50' EXIT

say() { echo "$*" >/dev/ttyS1; }

prints() { # prints PATTERN COMMAND...
    local text
    text="$("${@:2}")" && grep -qE -- "$1" <<<"$text" || { echo "expected '$1' from ${*:2}, got: $text" && false; }
}

eventually() {
    local deadline=$((SECONDS + 120))
    until "$@" &>/dev/null || [ $SECONDS -gt $deadline ]; do sleep 2; done
    "$@"
}

get() { curl -fsS --max-time 60 -H 'Host: shop.test' "$@" http://127.0.0.1:8008/; }
write() { maelctl exec shop-web -- sh -c "echo $1 >/data/index.html" && prints "^$1$" get; }
container() { docker ps --quiet --filter label=maelstrom.component=shop-web | grep .; }
process() { docker inspect --format '{{.State.Pid}}' "$(container)"; }
daemon() { systemctl show --property MainPID --value maelstrom; }

first_boot() {
    prints '^systemd$' cat /proc/1/comm
    prints '^cgroup2fs$' stat --file-system --format %T /sys/fs/cgroup
    prints '^systemd 2 .*apparmor' docker info --format '{{.CgroupDriver}} {{.CgroupVersion}} {{.SecurityOptions}}'
    say "Debian $(cat /etc/debian_version) runs Docker $(docker version --format '{{.Server.Version}}') with systemd and cgroup v2"

    dpkg --install /mnt/1.0.deb
    systemctl is-active maelstrom
    say "the package is installed, and its unit is active"

    mkdir shop
    cp /bin/busybox shop
    cat >shop/Dockerfile <<'END'
FROM scratch
COPY busybox /bin/
RUN ["/bin/busybox", "--install", "-s", "/bin"]
CMD ["httpd", "-f", "-p", "8000", "-h", "/data"]
END
    cat >shop/compose.yaml <<'END'
services:
  web: {build: ., init: true, ports: ["8000:8000"], volumes: ["data:/data"], mem_limit: 32m}
volumes: {data: {}}
END
    maelctl deploy shop --host shop.test
    write first
    prints '^docker-default \(enforce\)$' cat "/proc/$(process)/attr/current"
    say "deployed: the service answers from its volume, confined by AppArmor"

    prints "^$((32 << 20))$" cat "/sys/fs/cgroup$(cut -d : -f 3 "/proc/$(process)/cgroup")/memory.max"
    maelctl exec shop-web -- tail /dev/zero || true
    eventually prints 'shop-web.*ran out of memory' maelctl events
    eventually prints '^first$' get
    say "memory.max is set, and an OOM kill is reported"

    maelctl volume snapshot shop_data
    write second
    say "a snapshot is taken, and the data is changed"

    maelctl volume restore shop_data --yes
    eventually prints '^first$' get
    say "restored: the old data is back"

    local old_daemon old_process load
    old_daemon="$(daemon)" old_process="$(process)"
    until [ -e enough ]; do get -o /dev/null -w '%{http_code}\n' 2>&1 || true; done >answers &
    load=$!
    dpkg --install /mnt/next.deb
    eventually test ! -e "/proc/$old_daemon"
    touch enough
    wait "$load"
    systemctl is-active maelstrom
    [ "$(sort -u answers)" = 200 ] || { sort answers | uniq -c && false; }
    [ "$(process)" = "$old_process" ]
    say "upgraded: $(wc -l <answers) requests were answered meanwhile, the container is the same"

    write third
}

second_boot() {
    eventually prints '^third$' get
    say "rebooted: the service and its data are back"

    prints br-maelstrom iptables -t mangle --list-rules
    dpkg --purge maelstrom
    [ -z "$(docker ps --all --quiet)$(docker network ls --quiet --filter type=custom)" ]
    [[ "$(iptables -t mangle --list-rules)" != *br-maelstrom* ]]
    docker volume inspect shop_data >/dev/null
    say "purged: containers, networks and firewall rules are gone, and the volume is kept"
}

"$1"
if journalctl --dmesg | grep 'apparmor="DENIED"'; then exit 1; fi
say "$1 passed"
