# Container options, as the program sees them.
file compose.yaml <<'END'
services:
  app:
    image: parity:1
    user: "1000"
    group_add: ["44"]
    hostname: box
    working_dir: /www
    read_only: true
    tmpfs: ["/www:mode=1777"]
    command: serve 8000
    cap_drop: [ALL]
    ulimits: {nofile: {soft: 2000, hard: 3000}}
    sysctls: {net.core.somaxconn: 777}
    extra_hosts: ["mail:192.0.2.25"]
    oom_score_adj: 300
END
up
observe inside app 'id -G; hostname; pwd; grep mail /etc/hosts; cat /proc/sys/net/core/somaxconn /proc/1/oom_score_adj'
observe inside app 'grep -E "^(Uid|CapBnd)" /proc/1/status; grep "open files" /proc/1/limits'
attempt inside app 'touch /tmp/file'
