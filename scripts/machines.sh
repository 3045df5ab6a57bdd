# shellcheck shell=bash
# Debian machines with systemd, as containers of the local Docker engine. Source it after scripts/lib.sh.

has_image() { docker image inspect "$1" >/dev/null 2>&1; }

# Prints a root file system as a tar archive.
bootstrap_debian() { # bootstrap_debian MMDEBSTRAP-FLAG... SUITE
    # A private tmpfs is two to three times as fast as a disk.
    as_root unshare --mount sh -ec 'mount -t tmpfs none /tmp
        TMPDIR=/tmp mmdebstrap --quiet "$@" - http://deb.debian.org/debian' sh "$@"
}

debian_image() { # debian_image IMAGE VARIANT PACKAGE,...
    if has_image "$1"; then return; fi
    scripts/tools package
    bootstrap_debian --variant="$2" --include="systemd-sysv,dbus,$3" bookworm | docker import - "$1" >/dev/null ||
        { docker rmi "$1" >/dev/null && false; }
}

start_machine() { # start_machine CONTAINER IMAGE DOCKER-FLAG...
    # The machine can write only its own cgroups, and the sysctls of its own network namespace. Like a real
    # one, it has a new ID at every boot.
    docker run --detach --name "$1" "${@:3}" --tmpfs /run:exec --tmpfs /tmp:exec --cgroupns private \
        --env container=docker --cap-add SYS_ADMIN --cap-add SYS_PTRACE \
        --security-opt seccomp=unconfined --security-opt apparmor=unconfined "$2" sh -ec '
            umount --recursive /sys/fs/cgroup
            mount -t cgroup2 none /sys/fs/cgroup
            mount --bind /proc/sys/net /proc/sys/net
            mount -o remount,bind,rw /proc/sys/net
            cat /proc/sys/kernel/random/uuid >/run/boot_id
            mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
            mount --make-rshared /
            exec /lib/systemd/systemd' >/dev/null
    await_boot "$1"
}

await_boot() { # await_boot CONTAINER
    for _ in $(seq 240); do
        case "$(docker exec "$1" systemctl is-system-running 2>/dev/null || true)" in running | degraded) return ;; esac
        sleep 0.5
    done
    echo "error: systemd did not finish booting in the container $1" >&2 && false
}

# Copies a package with a higher version, to have something to upgrade to.
next_package() { # next_package FROM.deb TO.deb
    dpkg-deb --raw-extract "$1" "$2.files"
    sed -i 's/^Version: .*/&.1/' "$2.files/DEBIAN/control"
    dpkg-deb --root-owner-group -Zgzip -z1 --build "$2.files" "$2" >/dev/null
    rm -r "$2.files"
}
