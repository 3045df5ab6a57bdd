# A service that runs once, a shell that a terminal keeps alive, and a service that is restarted.
file compose.yaml <<'END'
services:
  certbot: {image: parity:1, command: "sh -c 'echo run >>/shared/runs; echo renewed'", volumes: [shared:/shared]}
  shell: {image: parity:1, command: sh, tty: true, stdin_open: true, volumes: [shared:/shared]}
  worker:
    image: parity:1
    command: sh -c 'echo start >>/shared/starts; until rm /shared/exit 2>&-; do sleep 0.3; done'
    restart: always
    volumes: [shared:/shared]
volumes: {shared: }
END
up
observe logged certbot renewed
observe inside shell 'readlink /proc/1/fd/0'
inside shell 'touch /shared/exit'
observe inside shell 'sed -n 2p /shared/starts | grep start'
observe inside shell 'cat /shared/runs'
