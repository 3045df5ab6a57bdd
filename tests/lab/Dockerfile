# The machines of scripts/lab.
FROM maelstrom-lab-debian:1 AS base
ARG DEBIAN_FRONTEND=noninteractive
# Downloaded but not installed: installing them is part of what is tested.
RUN echo force-unsafe-io >/etc/dpkg/dpkg.cfg.d/lab && apt-get update && \
    apt-get install -y --no-install-recommends libpam-systemd && \
    apt-get install -y --download-only --no-install-recommends docker.io restic apparmor
# One SSH key for all logins, and one certificate for all the services that the workstation stands in for.
RUN mkdir /lab && cd /lab && ssh-keygen -q -t ed25519 -N '' -f id_ed25519 && \
    new='openssl req -x509 -days 3650 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes' && \
    $new -subj /CN=lab -keyout ca.key -out /usr/local/share/ca-certificates/lab.crt && \
    $new -subj /CN=internet -keyout tls.key -out tls.crt -CAkey ca.key -CA /usr/local/share/ca-certificates/lab.crt \
        -addext basicConstraints=CA:false -addext \
        'subjectAltName=DNS:*.api.letsencrypt.org,DNS:*.docker.io,DNS:public.ecr.aws,DNS:ntfy.sh,DNS:*.example.com,DNS:*.s3.amazonaws.com,DNS:localhost' && \
    update-ca-certificates && \
    install -D -m 600 id_ed25519.pub /etc/skel/.ssh/authorized_keys && \
    echo 'StrictHostKeyChecking accept-new' >/etc/ssh/ssh_config.d/lab.conf && \
    echo '%sudo ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/lab && \
    rm /etc/ssh/ssh_host_* && : >/etc/machine-id && rm -f /var/lib/dbus/machine-id
# These would act on the shared kernel, or take the apt lock at a random time.
RUN systemctl mask systemd-sysctl systemd-binfmt proc-sys-fs-binfmt_misc.automount systemd-modules-load apparmor \
    fstrim.timer e2scrub_all.timer e2scrub_reap apt-daily.timer apt-daily-upgrade.timer getty.target
STOPSIGNAL SIGRTMIN+3

FROM base AS server
RUN useradd --create-home --shell /bin/bash --groups sudo admin && install -D -m 600 -t /root/.ssh /lab/id_ed25519
COPY rc.local /etc/

FROM base AS workstation
ARG DEBIAN_FRONTEND=noninteractive
RUN apt-get install -y --no-install-recommends docker.io docker-registry nginx-light dnsmasq-base pebble git jq \
        busybox-static python3-pip postgresql-15 bind9 bind9-dnsutils && \
    apt-get clean && systemctl disable postgresql named && \
    useradd --create-home --shell /bin/bash --groups sudo,docker dev && \
    install -m 600 -o dev -t /home/dev/.ssh /lab/id_ed25519 && \
    useradd --create-home restic && install -d -o restic /srv/backup
COPY python /usr/local/lib/python3.11/dist-packages
COPY push-images debian.tar /lab/
RUN /lab/push-images
COPY nginx.conf /etc/nginx/sites-available/default
COPY minio* named.conf /lab/
COPY rc.local /etc/
